/** Reads an ordinary role: confirms what the program has handled, and hands back the rest. */

import type { Call } from "./call.js";
import type { Caller } from "./caller.js";
import type { Duration } from "./durations.js";
import { type Arrival, EventReader, type Source } from "./event-reader.js";
import { isMessage } from "./events.js";
import { conditionsOf, type MessageHeaders } from "./headers.js";
import type { OptionTypes } from "./options.js";
import { rolePath } from "./sending.js";
import type { Abortable } from "./time.js";

/** The options of `listen` and `events`. */
export interface ListenOptions extends Abortable {
  /** Receives only the multicasts with these headers, but any request. A value may end in `*`. */
  where?: MessageHeaders | undefined;
  /**
   * What happens when the program is slow: the senders wait (`wait`, the default), or it misses
   * messages once it lags by 16 MiB, and acknowledges none (`skip`).
   */
  slow?: "skip" | "wait" | undefined;
  /** Releases the role as soon as the connection ends, so it neither resumes nor hands over. */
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

/** The key of an option for this package's adapters: the reader does not hand over, even with `program`. */
export const HAS_NO_SUCCESSOR = Symbol.for("rolecast.hasNoSuccessor");

/** The key of another such option: with `release`, the node waits for 3 s for a cut reader to resume. */
export const LINGERS = Symbol.for("rolecast.lingers");

const HAND_BACK_WITHIN_MS = 1000;

/** The events of a role or a pattern. */
export class RoleReader implements Source {
  readonly confirms: boolean;
  readonly #caller: Caller;
  readonly #path: string;
  readonly #reader: EventReader;
  readonly #observes: boolean;
  #taken: Arrival | undefined;
  /** The last event after which the program has asked for another. */
  #handledId = "";

  constructor(caller: Caller, role: string, options: ListenOptions) {
    const { slow, release, observe = false } = options;
    const where = conditionsOf(options.where);
    const handsOver = !(release || observe || Reflect.get(options, HAS_NO_SUCCESSOR));
    const program = handsOver ? caller.program : undefined;
    const query = { where, slow, release: release || undefined, observe: observe || undefined };
    this.#caller = caller;
    this.#path = rolePath(caller, role);
    this.#reader = new EventReader(
      caller,
      `${this.#path}/messages`,
      query,
      caller.streamPatienceMs,
      {
        headers: Reflect.get(options, LINGERS) ? { "rolecast-linger": "true" } : {},
        holderQuery: observe ? {} : { slow: slow ?? "wait", program },
      },
    );
    this.confirms = slow !== "skip" && program !== undefined;
    this.#observes = observe;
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

  open(signal?: AbortSignal): Promise<void> {
    return this.#reader.open(signal);
  }

  take(): Arrival | undefined {
    this.#noteHandled();
    const arrival = this.#reader.take();
    if (arrival === undefined) return undefined;
    this.#taken = arrival;
    if (!this.confirms && !this.#observes && isMessage(arrival)) this.#reader.confirm(arrival);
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
    if (!this.confirms || this.#reader.isStopped || this.#taken === undefined) return;
    this.#handledId = this.#taken.id;
    this.#reader.confirm(this.#taken);
  }

  async #handBack(isHandled: boolean): Promise<void> {
    const reader = this.#reader;
    const last = !isHandled && this.isHeldForEvent ? this.#handledId : this.#taken?.id;
    // A program that has read nothing at its present node hands back everything after the greeting.
    const after = last && reader.isOfPresentNode(last) ? last : reader.greetingId;
    if (!after) return;
    const call: Call = {
      method: "DELETE",
      path: `${this.#path}/messages`,
      query: { after, observe: this.#observes || undefined },
      timeoutMs: HAND_BACK_WITHIN_MS,
      patienceMs: 0,
      kind: "unlimited",
      via: reader.link,
    };
    // A node that is away has lost the events anyway.
    await this.#caller.call(call).catch(() => {});
  }
}
