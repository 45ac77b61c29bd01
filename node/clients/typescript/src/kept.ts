/** Inspects and cleans up the kept messages of a role. */

import { type Query, segment } from "./call.js";
import type { Caller } from "./caller.js";
import {
  type BackOff,
  type Duration,
  type Moment,
  toMoment,
  toRange,
  toSeconds,
} from "./durations.js";
import { hasType } from "./errors.js";
import { conditionsOf, type MessageHeaders } from "./headers.js";
import {
  checkOptions,
  checkType,
  checkTypes,
  type OptionType,
  type OptionTypes,
} from "./options.js";
import { contentOf, Received, type WirePayload } from "./payload.js";
import type { Abortable } from "./time.js";
import { duePause, noteBusy } from "./turns.js";

/** An object of the HTTP API, with the keys that `/v1/openapi.json` describes. */
export type ApiObject = Record<string, unknown>;

/** The settings of a consumer of kept messages. Those that are left out stay as they are. */
export interface ConsumerSettings {
  /** Takes only the messages with these headers. `{}` removes the filter. */
  where?: MessageHeaders | undefined;
  /** How often a message is tried before it becomes a dead letter. */
  attempts?: number | undefined;
  /** The first and the longest pause before a retry. */
  backOff?: BackOff | undefined;
  /** Runs the messages one at a time and in order. */
  inOrder?: boolean | undefined;
  /** How long the keepers wait for a worker's node that has fallen silent; 15 s by default. */
  lease?: Duration | undefined;
  /** For the consumer `default`: for how long the results of jobs are stored. */
  keepResults?: Duration | undefined;
  /** Where a new consumer starts: at a position, or with the next message that is sent. */
  from?: number | "new" | undefined;
  /** Where a new consumer starts: at an age or at a time. */
  since?: Moment | undefined;
}

/** The names of a consumer's settings. */
export const CONSUMER_OPTIONS: OptionTypes<ConsumerSettings & Abortable> = {
  where: "other",
  attempts: "number",
  backOff: "other",
  inOrder: "boolean",
  lease: "other",
  keepResults: "other",
  from: "number or string",
  since: "other",
  signal: "other",
};

interface WireKept extends WirePayload {
  headers: MessageHeaders;
  position: number;
  id: string;
  key: string | null;
  origin: string;
  age_ms: number;
}

interface WireDead extends WireKept {
  consumer: string;
  attempts: number;
  reason: string;
  traceback?: string;
}

/** A message as the keepers have stored it. */
export class KeptMessage extends Received {
  /** The message's headers. */
  readonly headers: MessageHeaders;
  /** Its place among the kept messages of its role. */
  readonly position: number;
  /** The id that its sender gave it, or else `ROLE@POSITION`. */
  readonly id: string;
  /** Its key, if it has one. */
  readonly key: string | undefined;
  /** The node that sent it. */
  readonly origin: string;
  /** How long ago it was stored. */
  readonly ageMs: number;

  constructor(wire: WireKept) {
    super(contentOf(wire));
    this.headers = wire.headers;
    this.position = wire.position;
    this.id = wire.id;
    this.key = wire.key ?? undefined;
    this.origin = wire.origin;
    this.ageMs = wire.age_ms;
  }
}

/** A message that a consumer has given up. */
export class DeadLetter extends KeptMessage {
  /** The consumer that gave it up. */
  readonly consumer: string;
  /** How many attempts were made. */
  readonly attempts: number;
  /** Why the last attempt failed. */
  readonly reason: string;
  /** Where it failed, if the worker's handler has thrown an error. */
  readonly traceback: string | undefined;

  constructor(wire: WireDead) {
    super(wire);
    this.consumer = wire.consumer;
    this.attempts = wire.attempts;
    this.reason = wire.reason;
    this.traceback = wire.traceback;
  }
}

/** What the keepers have stored for one role. Reading it takes nothing from its consumers. */
export class Kept {
  /** The name of the role. */
  readonly role: string;
  readonly #caller: Caller;
  readonly #path: string;

  constructor(caller: Caller, role: string) {
    this.role = role;
    this.#caller = caller;
    this.#path = `/v1/kept/${segment(role)}`;
  }

  /** Describes it as `rolecast kept --json` does; undefined without messages and consumers. */
  async status({ signal }: Abortable = {}): Promise<ApiObject | undefined> {
    const query = { role: this.role };
    return (await this.#caller.lookUp<{ kept: ApiObject[] }>("/v1/kept", signal, query)).kept[0];
  }

  /** Yields the stored messages, from the oldest or from a position. */
  async *read(options: Abortable & { from?: number } = {}): AsyncGenerator<KeptMessage, void> {
    this.#caller.warnOfOptions("read", options, { from: "number or string", signal: "other" });
    for await (const wire of this.#pages<WireKept>("messages", options)) {
      yield new KeptMessage(wire);
    }
  }

  /** Yields the dead letters of all consumers. */
  async *dead(options: Abortable = {}): AsyncGenerator<DeadLetter, void> {
    for await (const wire of this.#pages<WireDead>("dead", options)) yield new DeadLetter(wire);
  }

  /** Returns the newest message with this key, if one is stored. */
  async last(key: string, { signal }: Abortable = {}): Promise<KeptMessage | undefined> {
    checkType("key", key, "string");
    try {
      return new KeptMessage(await this.#caller.lookUp(`${this.#path}/last`, signal, { key }));
    } catch (error) {
      if (hasType(error, "no-message")) return undefined;
      throw error;
    }
  }

  /** Retries all dead letters, or those of a consumer or at a position, and counts them. */
  async again(options: Abortable & { consumer?: string; position?: number } = {}): Promise<number> {
    checkSelection("again", options, { consumer: "string", position: "number", signal: "other" });
    const query = { as: options.consumer, position: options.position };
    return (await this.#post<{ again: number }>("again", query, options)).again;
  }

  /**
   * Deletes all messages, or those that are this old, match `where` and are `finished`, and counts them.
   *
   * With `dead`, it deletes only dead letters. With `dryRun`, it only counts.
   */
  async purge(
    options: Abortable & {
      older?: Duration;
      where?: MessageHeaders;
      finished?: boolean;
      dead?: boolean;
      dryRun?: boolean;
    } = {},
  ): Promise<number> {
    checkSelection("purge", options, {
      older: "other",
      where: "other",
      finished: "boolean",
      dead: "boolean",
      dryRun: "boolean",
      signal: "other",
    });
    const query = {
      older: toSeconds(options.older),
      where: conditionsOf(options.where),
      finished: options.finished || undefined,
      dead: options.dead || undefined,
      dry_run: options.dryRun || undefined,
    };
    return (await this.#post<{ purged: number }>("purge", query, options)).purged;
  }

  /** Creates a consumer or changes its settings, and describes it. */
  async consumer(name: string, settings: ConsumerSettings & Abortable = {}): Promise<ApiObject> {
    checkOptions("consumer", settings, CONSUMER_OPTIONS);
    return this.#post(`consumers/${segment(name)}`, consumerQuery(settings), settings);
  }

  /** Lets no further message of a consumer begin. Its running jobs go on. */
  async pause(consumer: string, { signal }: Abortable = {}): Promise<void> {
    const path = `${this.#path}/consumers/${segment(consumer)}/pause`;
    await this.#caller.call({ method: "POST", path, signal });
  }

  /** Lets a paused consumer go on. */
  async resume(consumer: string, { signal }: Abortable = {}): Promise<void> {
    const path = `${this.#path}/consumers/${segment(consumer)}/resume`;
    await this.#caller.call({ method: "POST", path, signal });
  }

  /** Ends the back-off of a consumer's failed messages, and counts them. */
  async retry(consumer: string, options: Abortable = {}): Promise<number> {
    const resource = `consumers/${segment(consumer)}/retry`;
    return (await this.#post<{ retried: number }>(resource, {}, options)).retried;
  }

  /** Delivers the stored messages to a consumer again, from a position or a time, and counts them. */
  async rewind(
    consumer: string,
    start: Abortable & ({ from: number; since?: never } | { from?: never; since: Moment }),
  ): Promise<number> {
    checkTypes(start, CONSUMER_OPTIONS);
    const resource = `consumers/${segment(consumer)}/rewind`;
    const query = { from: start.from, since: toMoment(start.since) };
    return (await this.#post<{ rewound: number }>(resource, query, start)).rewound;
  }

  /** Refuses new messages while the role has this size, such as `"1G"`. Null lifts the limit. */
  async limit(bytesMax: number | string | null, { signal }: Abortable = {}): Promise<void> {
    if (bytesMax !== null) checkType("bytesMax", bytesMax, "number or string");
    const method = bytesMax === null ? "DELETE" : "POST";
    const query = { bytes_max: bytesMax ?? undefined };
    await this.#caller.call({ method, path: `${this.#path}/limit`, query, signal });
  }

  /** Deletes a consumer, so that no message waits for it. It returns whether the consumer existed. */
  async forget(consumer: string, { signal }: Abortable = {}): Promise<boolean> {
    const path = `${this.#path}/consumers/${segment(consumer)}`;
    try {
      await this.#caller.call({ method: "DELETE", path, signal });
      return true;
    } catch (error) {
      if (hasType(error, "no-consumer")) return false;
      throw error;
    }
  }

  async *#pages<T>(
    list: "messages" | "dead",
    options: Abortable & { from?: number },
  ): AsyncGenerator<T, void> {
    type Page = Record<typeof list, T[]> & { next: number | null };
    let from: number | null = options.from ?? 0;
    while (from !== null) {
      const page: Page = await this.#caller.lookUp(`${this.#path}/${list}`, options.signal, {
        from,
      });
      for (const item of page[list]) {
        noteBusy();
        yield item;
        await duePause();
      }
      from = page.next;
    }
  }

  #post<T>(resource: string, query: Query, { signal }: Abortable): Promise<T> {
    return this.#caller.json({ method: "POST", path: `${this.#path}/${resource}`, query, signal });
  }
}

/** Returns the parameters that apply a consumer's settings. */
export function consumerQuery(settings: ConsumerSettings): Query {
  const { where, attempts, from } = settings;
  const conditions = conditionsOf(where);
  return {
    where: where && conditions.length === 0 ? "" : conditions,
    attempts,
    back_off: toRange(settings.backOff),
    in_order: settings.inOrder,
    lease: toSeconds(settings.lease),
    keep_results: toSeconds(settings.keepResults),
    from: from === "new" ? undefined : from,
    new: from === "new" || undefined,
    since: toMoment(settings.since),
  };
}

/** Refuses options that would be ignored, since the call would then apply to all messages. */
function checkSelection(method: string, options: unknown, known: Record<string, OptionType>): void {
  const names = Object.keys(known);
  const takes = `it takes an object with ${names.join(", ")}`;
  if (typeof options !== "object" || options === null || options instanceof Date) {
    throw new TypeError(`${method} cannot use ${String(options)}: ${takes}`);
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) throw new TypeError(`${method} has no option "${unknown}": ${takes}`);
  checkTypes(options, known);
}
