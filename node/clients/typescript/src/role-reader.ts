/** Reads an ordinary role: confirms what the program has handled, and hands back the rest. */

import type { Call } from "./call.js";
import type { Caller } from "./caller.js";
import type { Duration } from "./durations.js";
import { hasType } from "./errors.js";
import { type Arrival, EventReader, type Source } from "./event-reader.js";
import { isMessage } from "./events.js";
import { conditionsOf, type MessageHeaders } from "./headers.js";
import type { OptionTypes } from "./options.js";
import { Retry } from "./retry.js";
import { rolePath } from "./sending.js";
import { type Abortable, sleep } from "./time.js";

/** The options of `listen` and `events`. */
export interface ListenOptions extends Abortable {
  /** Receives only the multicasts with these headers, but any request. A value may end in `*`. */
  where?: MessageHeaders | undefined;
  /**
   * What happens when the program is too slow: it misses messages (`skip`, the default), or their
   * senders wait. With `wait`, a message is acknowledged when the program asks for the next one.
   */
  slow?: "skip" | "wait" | undefined;
  /** Releases the role as soon as the connection ends, instead of holding it for another 30 s. */
  release?: boolean | undefined;
  /** Watches the role's multicasts without holding the role, and so gets no requests. */
  observe?: boolean | undefined;
  /** Receives messages only while this program is the role's one owner, and waits for its turn. */
  unique?: boolean | undefined;
  /** With `unique`: the length of the lease; 2 s by default. */
  lease?: Duration | undefined;
}

/** The names of the options of `listen` and `events`. */
export const LISTEN_OPTIONS: OptionTypes<ListenOptions> = {
  where: "other",
  slow: "string",
  release: "boolean",
  observe: "boolean",
  unique: "boolean",
  lease: "other",
  signal: "other",
};

/** The key of an option for this package's adapters: a program's name that no other reader has. */
export const SOLE_PROGRAM = Symbol.for("rolecast.soleProgram");

/** The key of another such option: with `release`, the node waits for 3 s for a cut reader to resume. */
export const LINGERS = Symbol.for("rolecast.lingers");

const HAND_BACK_WITHIN_MS = 1000;

/** The events of a role or a pattern. */
export class RoleReader implements Source {
  readonly confirms: boolean;
  readonly #caller: Caller;
  readonly #path: string;
  readonly #reader: EventReader;
  readonly #handsBack: boolean;
  readonly #hasNoSuccessor: boolean;
  #taken: Arrival | undefined;
  /** The last event after which the program has asked for another. */
  #handledId = "";
  #confirmedId = "";
  #isConfirming = false;

  constructor(caller: Caller, role: string, options: ListenOptions) {
    const { slow, release, observe } = options;
    const where = conditionsOf(options.where);
    const soleProgram: string | undefined = Reflect.get(options, SOLE_PROGRAM);
    const lingers: boolean = Reflect.get(options, LINGERS) ?? false;
    const query = {
      where,
      slow,
      release: release || undefined,
      observe: observe || undefined,
      program: observe ? undefined : (soleProgram ?? caller.program),
    };
    this.#caller = caller;
    this.#path = rolePath(caller, role);
    this.#reader = new EventReader(
      caller,
      `${this.#path}/messages`,
      query,
      caller.streamPatienceMs,
      lingers ? { headers: { "rolecast-linger": "true" } } : {},
    );
    this.confirms = slow === "wait";
    this.#handsBack = this.confirms || !release || lingers;
    this.#hasNoSuccessor = soleProgram !== undefined || lingers;
  }

  get isHeldForEvent(): boolean {
    const taken = this.#taken;
    // The node delivers an unconfirmed message again, but it never repeats a request.
    const isRepeatable = taken !== undefined && isMessage(taken) && taken.data.kind !== "request";
    return this.confirms && isRepeatable;
  }

  get isStopped(): boolean {
    return this.#reader.isStopped;
  }

  async open(signal?: AbortSignal): Promise<void> {
    await this.#reader.open(signal);
    const first = this.#reader.peek();
    // A program that closes without reading hands back everything after the greeting.
    if (first?.name === "holding") this.#taken = first;
  }

  take(): Arrival | undefined {
    this.#noteHandled();
    const arrival = this.#reader.take();
    this.#taken = arrival ?? this.#taken;
    return arrival;
  }

  ready(signal?: AbortSignal): Promise<void> {
    this.#noteHandled();
    return this.#reader.ready(signal);
  }

  async close(isHandled: boolean): Promise<void> {
    this.#reader.stop();
    await this.#handBack(isHandled);
    this.#reader.disconnect();
  }

  #noteHandled(): void {
    if (this.#reader.isStopped) return;
    this.#handledId = this.#taken?.id ?? "";
    if (this.confirms && !this.#isConfirming) void this.#confirm();
  }

  async #handBack(isHandled: boolean): Promise<void> {
    const comesAgain = !isHandled && this.isHeldForEvent;
    const { arrivalId, link } = this.#reader;
    let after = comesAgain ? this.#handledId : this.#taken?.id;
    // A program that has read nothing at its new node hands back everything after the greeting.
    if (arrivalId && this.#taken?.link !== link) after = arrivalId;
    if (!after || !this.#handsBack) return;
    const call: Call = {
      method: "DELETE",
      path: `${this.#path}/messages`,
      query: { after, release: this.#hasNoSuccessor || undefined },
      timeoutMs: HAND_BACK_WITHIN_MS,
      patienceMs: 0,
      kind: "unlimited",
      via: link,
    };
    // A node that is away has lost the events anyway.
    await this.#caller.call(call).catch(() => {});
  }

  /** Confirms the handled events. Those that are handled meanwhile share the next call. */
  async #confirm(): Promise<void> {
    const signal = this.#reader.closed;
    const retry = new Retry(Infinity);
    this.#isConfirming = true;
    while (this.#confirmedId !== this.#handledId && !signal.aborted) {
      const upto = this.#handledId;
      const path = `${this.#path}/ack`;
      try {
        await this.#caller.call({
          method: "POST",
          path,
          query: { upto },
          kind: "unlimited",
          via: this.#reader.link,
          signal,
        });
        this.#confirmedId = upto;
      } catch (error) {
        if (hasType(error, "gone")) this.#confirmedId = upto;
        else await this.#pauseAfter(error, retry);
      }
    }
    this.#isConfirming = false;
  }

  async #pauseAfter(error: unknown, retry: Retry): Promise<void> {
    try {
      await sleep(retry.pauseAfter(error), this.#reader.closed);
    } catch (lasting) {
      this.#reader.fail(lasting);
    }
  }
}
