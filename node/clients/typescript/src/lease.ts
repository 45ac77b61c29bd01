/**
 * How long a program may act as the owner of a role or the worker of a job.
 *
 * The validity of a lease counts from when its renewal was sent. However long the response
 * was delayed, the lease therefore ends here before it ends at the node (Gray and Cheriton,
 * "Leases", SOSP 1989).
 */

import { after, elapsedMs, type Instant } from "./time.js";

/** Timers stand still while the machine is suspended, so the clocks are read this often. */
const CHECK_EVERY_MS = 250;

/** A right that expires unless it is extended. Once it is lost, it stays lost. */
export class Lease {
  /** Whether the signal has told the program to stop, by `aborted` or by `throwIfAborted`. */
  isNoticed = false;
  readonly #what: string;
  readonly #onLost: (reason: string) => void;
  #since: Instant;
  #validMs: number;
  #reason: string | undefined;
  #controller: AbortController | undefined;
  #isDispatching = false;
  #stopTimer: (() => void) | undefined;

  /** `what` names the right in the signal's reason. */
  constructor(what: string, since: Instant, validMs: number, onLost: (reason: string) => void) {
    this.#what = what;
    this.#since = since;
    this.#validMs = validMs;
    this.#onLost = onLost;
  }

  /** Keeps comparing the lease with the clocks, so that it ends even if the program never asks. */
  watch(): void {
    if (this.checkLost()) return;
    this.#stopTimer = after(Math.min(this.#leftMs(), CHECK_EVERY_MS), () => this.watch());
  }

  /** Compares the lease with the clocks, and ends it if it has expired. */
  checkLost(): boolean {
    if (this.#reason === undefined && this.#leftMs() <= 0) this.end("expired");
    return this.#reason !== undefined;
  }

  /** Aborts when the lease is lost. Reading its state checks the clocks, as `checkLost` does. */
  get signal(): AbortSignal {
    if (this.#controller === undefined) {
      this.#controller = new AbortController();
      this.#checkOnRead(this.#controller.signal);
      if (this.#reason !== undefined) this.#abort();
    }
    return this.#controller.signal;
  }

  /** Takes a confirmed renewal, unless it comes too late. */
  extend(since: Instant, validMs: number): void {
    if (this.checkLost() || validMs - elapsedMs(since) <= this.#leftMs()) return;
    this.#since = since;
    this.#validMs = validMs;
  }

  /** Ends the lease, unless it has ended for another reason. */
  end(reason: string): void {
    if (this.#reason !== undefined) return;
    this.#reason = reason;
    this.#stopTimer?.();
    this.#onLost(reason);
    this.#abort();
  }

  /** Aborts the signal, if it has been read, so that the program stops, although the lease is still valid. */
  interrupt(reason: unknown): void {
    this.checkLost();
    this.#dispatch(reason);
  }

  /** Stops the clock of a right that was used up in time, and so is never lost. */
  settle(): void {
    this.#validMs = Infinity;
    this.#stopTimer?.();
  }

  #leftMs(): number {
    return this.#validMs - elapsedMs(this.#since);
  }

  #abort(): void {
    const message = `${this.#what} is lost: ${this.#reason}`;
    this.#dispatch(new DOMException(message, "AbortError"));
  }

  #dispatch(reason: unknown): void {
    this.#isDispatching = true;
    this.#controller?.abort(reason);
    this.#isDispatching = false;
  }

  /** Code that has blocked the event loop reads the signal before any timer can abort it. */
  #checkOnRead(signal: AbortSignal): void {
    const read = (name: keyof AbortSignal) => {
      this.checkLost();
      return Reflect.get(AbortSignal.prototype, name, signal);
    };
    const isAborted = () => {
      const aborted = read("aborted");
      // A listener may have been left behind by work that has long ended, as that of `fetch` is.
      if (aborted && !this.#isDispatching) this.isNoticed = true;
      return aborted;
    };
    const throwIfAborted = () => {
      if (isAborted()) throw read("reason");
    };
    Object.defineProperties(signal, {
      aborted: { get: isAborted },
      reason: { get: () => read("reason") },
      throwIfAborted: { value: throwIfAborted },
    });
  }
}
