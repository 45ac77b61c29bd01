/** Locks and leader election: the wait for a unique role, and the ownership that follows. */

import type { Caller } from "./caller.js";
import { CLAIM_AGAIN_AFTER_MS, Claim, type Grant } from "./claim.js";
import { type Duration, toMs } from "./durations.js";
import { MayHaveArrived, NotSent } from "./errors.js";
import { type Message, messageOf } from "./events.js";
import type { Lease } from "./lease.js";
import { checkOptions, type OptionTypes } from "./options.js";
import type { Closable } from "./stream.js";
import { type Abortable, now, onAbort, sleep } from "./time.js";
import { duePause, noteBusy } from "./turns.js";

/** The options of `own`. Their signal ends the wait, and later the ownership. */
export interface OwnOptions extends Abortable {
  /** The length of the lease; 2 s by default. Choose more than the event loop is ever blocked. */
  lease?: Duration | undefined;
  /** Rejects with `NotSent` if the role is not free within this time. 0 tries once. */
  timeout?: Duration | undefined;
}

/** What a program does while it owns a role. */
type Lead = (owner: Ownership) => unknown;

/** A claim that has won. */
interface Won {
  claim: Claim;
  grant: Grant;
}

const OPTIONS: OptionTypes<OwnOptions> = {
  lease: "other",
  timeout: "other",
  signal: "other",
};

/** Even `timeout: 0` waits this long for the electors to say whether the role is free. */
const VERDICT_WITHIN_MS = 5000;

/** A unique role that this program owns, until it is `lost`. It keeps the process alive. */
export class Ownership implements AsyncDisposable {
  /** The name of the role. */
  readonly role: string;
  /** The fencing token, which is larger than that of every earlier owner. Pass it with each write. */
  readonly fence: number;
  /** Aborts when the role is lost. `aborted` and `throwIfAborted` check the clock, as `lost` does. */
  readonly signal: AbortSignal;
  readonly #caller: Caller;
  readonly #claim: Claim;
  readonly #lease: Lease;
  readonly #entry: Closable;

  constructor(caller: Caller, claim: Claim, grant: Grant, entry: Closable) {
    this.role = claim.role;
    this.fence = grant.fence;
    this.signal = grant.lease.signal;
    this.#caller = caller;
    this.#claim = claim;
    this.#lease = grant.lease;
    this.#entry = entry;
  }

  /**
   * Whether the program has to stop acting as the owner, by the clock at this moment.
   *
   * It is true before another program can own the role, and then stays true. `Mesh.close` also
   * makes it true. A program that has seen it true gets no error when it releases the role.
   */
  get lost(): boolean {
    const isLost = this.signal.aborted;
    // Unlike the signal, it also counts in a listener, because only the program reads it.
    this.#lease.isNoticed ||= isLost;
    return isLost;
  }

  /** Sleeps until the role is lost, or for this long, and returns `lost`. */
  async wait(duration?: Duration): Promise<boolean> {
    await sleep(toMs(duration) ?? Infinity, this.signal);
    return this.lost;
  }

  /** Yields the messages to the role until it is lost. Until it is called, their senders wait. */
  messages(): AsyncGenerator<Message, void> {
    this.#claim.noteReader();
    return this.#messages();
  }

  /**
   * Makes `lost` true at once, and resolves when the role is free for its next owner.
   *
   * It rejects with the type `lock-lost` if the role was lost, unnoticed by the program.
   */
  async close(): Promise<void> {
    const error = reportLoss(this.#claim, this.#lease);
    await this.#entry.close();
    if (error) throw error;
  }

  /** Releases the role, as `close` does. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async *#messages(): AsyncGenerator<Message, void> {
    const claim = this.#claim;
    while (!this.lost) {
      const pause = duePause();
      if (pause) {
        await pause;
        continue;
      }
      noteBusy();
      const arrival = claim.take();
      const message = arrival && messageOf(this.#caller, this.role, arrival);
      if (message) yield message;
      else await claim.changed.until(() => claim.hasEvent || this.lost);
    }
  }
}

/** The unique roles of one client, and its waits for them. */
export class Owners {
  readonly #caller: Caller;
  readonly #closed: AbortSignal;
  /** The waits, and the functions that run as owners. Both end soon after `closed` aborts. */
  readonly #calls = new Set<Promise<unknown>>();
  /** The ownerships that have no function, and that the program has not closed. */
  readonly #held = new Set<Closable>();

  constructor(caller: Caller, closed: AbortSignal) {
    this.#caller = caller;
    this.#closed = closed;
  }

  /** Waits for a role. With a function, it returns that function's result instead of the owner. */
  async own(role: string, options: OwnOptions, lead?: Lead): Promise<unknown> {
    checkOptions("own", options, OPTIONS);
    const stopping = new AbortController();
    const cleanups = [options.signal, this.#closed].map((signal) =>
      onAbort(signal, () => stopping.abort(signal?.reason)),
    );
    const call = acquire(this.#caller, role, options, stopping.signal).then((won) =>
      lead ? this.#lead(won, lead, stopping.signal) : this.#hold(won, options.signal),
    );
    this.#calls.add(call);
    try {
      return await call;
    } finally {
      this.#calls.delete(call);
      for (const cleanup of cleanups) cleanup();
    }
  }

  /** Waits until the waits have ended, and the functions have returned and released their roles. */
  async settle(): Promise<void> {
    await Promise.allSettled(this.#calls);
  }

  /** Releases the roles that have no function. */
  async release(): Promise<void> {
    await Promise.all([...this.#held].map((entry) => entry.close()));
  }

  /** A function may ignore its signal, so the claim is renewed until the function has ended. */
  async #lead({ claim, grant }: Won, lead: Lead, stopping: AbortSignal): Promise<unknown> {
    onAbort(stopping, () => {
      grant.lease.interrupt(stopping.reason);
      claim.changed.notify();
    });
    try {
      stopping.throwIfAborted();
      const entry = { close: () => claim.release() };
      const owner = new Ownership(this.#caller, claim, grant, entry);
      const result = await lead(owner);
      await owner.close();
      return result;
    } finally {
      await claim.release();
    }
  }

  #hold({ claim, grant }: Won, signal: AbortSignal | undefined): Ownership {
    let unsubscribe = () => {};
    const entry = {
      close: async () => {
        unsubscribe();
        await claim.release();
        this.#held.delete(entry);
      },
    };
    this.#held.add(entry);
    unsubscribe = onAbort(signal, () => void entry.close());
    return new Ownership(this.#caller, claim, grant, entry);
  }
}

/** Makes the error for a program that has not noticed the loss of its role, which it gets once. */
function reportLoss(claim: Claim, lease: Lease): MayHaveArrived | undefined {
  if (lease.isNoticed || !claim.checkOver() || claim.endReason === "released") return undefined;
  lease.isNoticed = true;
  const error = new MayHaveArrived(
    `role ${claim.role} was lost (${claim.endReason}) before the program released it, so another ` +
      "program may have owned it meanwhile; check owner.lost while you work",
    { type: "lock-lost", cause: claim.failure?.error },
  );
  // Work that heeds the signal fails with this name too, so one check covers every loss.
  error.name = "AbortError";
  return error;
}

/** Claims a role until a claim wins. It releases the claim if it fails or the signal aborts. */
async function acquire(
  caller: Caller,
  role: string,
  options: OwnOptions,
  signal: AbortSignal,
): Promise<Won> {
  const timeoutMs = toMs(options.timeout) ?? Infinity;
  const began = now();
  for (;;) {
    signal.throwIfAborted();
    const claim = new Claim(caller, role, { lease: options.lease }, Infinity);
    try {
      await awaitVerdict(claim, began, timeoutMs, signal);
      if (claim.failure) throw claim.failure.error;
      if (claim.grant && !claim.checkOver()) return { claim, grant: claim.grant };
      const isLate = now() - began >= Math.max(timeoutMs, VERDICT_WITHIN_MS);
      if (isLate || !claim.checkOver()) throw tooLate(claim, timeoutMs);
    } catch (error) {
      await claim.release();
      throw error;
    }
    await claim.release();
    await sleep(CLAIM_AGAIN_AFTER_MS, signal);
  }
}

/** Waits until a claim has won or is over, or until the time is up. */
async function awaitVerdict(
  claim: Claim,
  began: number,
  timeoutMs: number,
  signal: AbortSignal,
): Promise<void> {
  const isDecided = () => claim.grant !== undefined || claim.checkOver();
  const isAnswered = () => isDecided() || claim.verdict === "taken";
  await claim.changed.until(isDecided, signal, began + timeoutMs - now());
  await claim.changed.until(isAnswered, signal, began + VERDICT_WITHIN_MS - now());
}

function tooLate(claim: Claim, timeoutMs: number): NotSent {
  let why = "no majority of the electors responds; `rolecast doctor` says why";
  if (claim.verdict === "taken") why = "another program owns it";
  else if (claim.number === undefined) why = "no node with electors responds";
  const message = `this program did not get the role ${claim.role} within ${timeoutMs} ms: ${why}`;
  return new NotSent(message, { type: "timeout" });
}
