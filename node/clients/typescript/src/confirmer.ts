/** Tells the node how far the program has read a role. */

import type { Query } from "./call.js";
import type { Caller } from "./caller.js";
import { hasType } from "./errors.js";
import type { Link } from "./link.js";
import { Retry } from "./retry.js";
import { afterIfAlive, sleep } from "./time.js";

/** The stream whose events are confirmed. */
interface Confirmed {
  readonly link: Link | undefined;
  readonly closed: AbortSignal;
  readonly isStopped: boolean;
  fail(error: unknown): void;
}

/** How long confirmations are collected during a backlog, and if no sender waits. These are guesses. */
const CONFIRMED_WITHIN_MS = 20;
const FREED_WITHIN_MS = 500;

/** The confirmations of one stream. Each covers all earlier events. */
export class Confirmer {
  readonly #caller: Caller;
  readonly #stream: Confirmed;
  readonly #path: string;
  /** Whether senders wait for them. Otherwise they only let the node forget the events. */
  readonly #isAwaited: boolean;
  #handledId = "";
  #sentId = "";
  #isPlanned = false;
  #isSending = false;
  #isFlushDue = false;

  constructor(caller: Caller, stream: Confirmed, path: string, isAwaited: boolean) {
    this.#caller = caller;
    this.#stream = stream;
    this.#path = path;
    this.#isAwaited = isAwaited;
  }

  /** Confirms an event soon, or at once if it `isUrgent` and a sender may be waiting. */
  note(id: string, isUrgent: boolean): void {
    if (id === this.#handledId) return;
    this.#handledId = id;
    if (isUrgent && this.#isAwaited) {
      this.flush();
    } else if (!this.#isPlanned) {
      this.#isPlanned = true;
      afterIfAlive(this.#isAwaited ? CONFIRMED_WITHIN_MS : FREED_WITHIN_MS, () => {
        this.#isPlanned = false;
        this.flush();
      });
    }
  }

  /** Confirms what has been noted. The flushes during one call share the next. */
  flush(): void {
    this.#isFlushDue = true;
    if (!this.#isSending) void this.#sendDue();
  }

  /** Keeps the next confirmation from acknowledging a payload that the program does not get. */
  async reportUnread(id: string): Promise<void> {
    if (this.#isAwaited) await this.#send({ unread: id });
  }

  async #sendDue(): Promise<void> {
    this.#isSending = true;
    while (this.#isFlushDue && this.#sentId !== this.#handledId) {
      this.#isFlushDue = false;
      this.#sentId = this.#handledId;
      await this.#send({ upto: this.#sentId });
    }
    this.#isSending = false;
  }

  /** Makes a call, and repeats it if a sender may be waiting. It never rejects. */
  async #send(query: Query): Promise<void> {
    const stream = this.#stream;
    const signal = stream.closed;
    let retry: Retry | undefined;
    while (!stream.isStopped && !signal.aborted && !stream.link?.isVisitor) {
      try {
        await this.#caller.call({
          method: "POST",
          path: this.#path,
          query,
          patienceMs: 0,
          kind: "unlimited",
          via: stream.link,
          isUnhurried: () => true,
          signal,
        });
        return;
      } catch (error) {
        if (hasType(error, "gone") || !this.#isAwaited) return;
        retry ??= new Retry(Infinity);
        await this.#pauseAfter(error, retry);
      }
    }
  }

  async #pauseAfter(error: unknown, retry: Retry): Promise<void> {
    try {
      await sleep(retry.pauseAfter(error), this.#stream.closed);
    } catch (lasting) {
      this.#stream.fail(lasting);
    }
  }
}
