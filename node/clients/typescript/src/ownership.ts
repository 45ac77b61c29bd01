/** Locks and leader election: the wait for a unique role, and the ownership that follows. */

import type { Caller } from "./caller.js";
import { CLAIM_AGAIN_AFTER_MS, Claim, type Grant } from "./claim.js";
import { NotSent } from "./errors.js";
import { type Message, messageOf } from "./events.js";
import type { Closable } from "./stream.js";
import { type Abortable, type Duration, now, onAbort, sleep, toMs } from "./time.js";

/** The options of `own`. Their signal ends the wait, or releases the role later. */
export interface OwnOptions extends Abortable {
  /** The length of the lease; 2 s by default. Choose more than the event loop is ever blocked. */
  lease?: Duration | undefined;
  /** Rejects with `NotSent` if the role is not free within this time. 0 tries once. */
  timeout?: Duration | undefined;
}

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
  readonly #entry: Closable;

  constructor(caller: Caller, claim: Claim, grant: Grant, entry: Closable) {
    this.role = claim.role;
    this.fence = grant.fence;
    this.signal = grant.lease.signal;
    this.#caller = caller;
    this.#claim = claim;
    this.#entry = entry;
  }

  /**
   * Whether the program has to stop acting as the owner, by the clock at this moment.
   *
   * It is true before another program can own the role, and then stays true.
   */
  get lost(): boolean {
    return this.#claim.checkOver();
  }

  /** Sleeps until the role is lost, or for this long, and returns `lost`. */
  async wait(duration?: Duration): Promise<boolean> {
    await sleep(toMs(duration) ?? Infinity, this.signal);
    return this.lost;
  }

  /** Yields the messages to the role until it is lost. Before the first call, 1,024 are buffered. */
  messages(): AsyncGenerator<Message, void> {
    this.#claim.noteReader();
    return this.#messages();
  }

  /** Makes `lost` true at once, and resolves when the role is free for its next owner. */
  close(): Promise<void> {
    return this.#entry.close();
  }

  /** Releases the role, as `close` does. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async *#messages(): AsyncGenerator<Message, void> {
    const claim = this.#claim;
    while (!this.lost) {
      const arrival = claim.take();
      const message = arrival && messageOf(this.#caller, this.role, arrival);
      if (message) yield message;
      else await claim.changed.until(() => claim.hasEvent || this.lost);
    }
  }
}

/** Waits for a role. The wait and then the ownership are in `registry` until they are closed. */
export async function acquire(
  caller: Caller,
  role: string,
  options: OwnOptions,
  registry: Set<Closable>,
): Promise<Ownership> {
  const { signal, lease } = options;
  const timeoutMs = toMs(options.timeout) ?? Infinity;
  const began = now();
  signal?.throwIfAborted();
  let claim = new Claim(caller, role, { lease }, Infinity);
  let unsubscribe = () => {};
  const closing = new AbortController();
  const entry = {
    async close() {
      closing.abort(signal?.reason);
      unsubscribe();
      await claim.release();
      registry.delete(entry);
    },
  };
  registry.add(entry);
  unsubscribe = onAbort(signal, () => void entry.close());
  try {
    for (;;) {
      await awaitVerdict(claim, began, timeoutMs, closing.signal);
      if (claim.failure) throw claim.failure.error;
      if (claim.grant && !claim.checkOver()) {
        return new Ownership(caller, claim, claim.grant, entry);
      }
      const isLate = now() - began >= Math.max(timeoutMs, VERDICT_WITHIN_MS);
      if (isLate || !claim.checkOver()) throw tooLate(claim, timeoutMs);
      await claim.release();
      await sleep(CLAIM_AGAIN_AFTER_MS, closing.signal);
      closing.signal.throwIfAborted();
      claim = new Claim(caller, role, { lease }, Infinity);
    }
  } catch (error) {
    await entry.close();
    throw error;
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
  let why = "no majority of the electors responds; `rolecast node --elector 1/1` starts one";
  if (claim.verdict === "taken") why = "another program owns it";
  else if (claim.number === undefined) why = "no node with electors responds";
  const message = `this program did not get the role ${claim.role} within ${timeoutMs} ms: ${why}`;
  return new NotSent(message, { type: "timeout" });
}
