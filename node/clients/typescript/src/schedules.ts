/** Schedules, which submit kept jobs at recurring times. */

import { type Call, parse, segment } from "./call.js";
import type { Caller } from "./caller.js";
import { type BackOff, type Duration, toRange, toSeconds } from "./durations.js";
import { hasType, malformed } from "./errors.js";
import type { MessageHeaders } from "./headers.js";
import { checkOptions, checkType, type OptionTypes } from "./options.js";
import { bodyOf, contentOf, type Payload, Received, type WirePayload } from "./payload.js";
import { type JobStatus, statusOf, Ticket, type WireTicket } from "./ticket.js";
import type { Abortable } from "./time.js";

/** The options of `Schedule.set`. It needs either `cron` or `every`. */
export interface ScheduleOptions extends Abortable {
  /** An expression such as `"0 3 * * MON-FRI"` or `"@daily"`. With six fields, the first is the second. */
  cron?: string | undefined;
  /** With `cron`: a time zone such as `"Europe/Amsterdam"`; UTC by default. */
  zone?: string | undefined;
  /** An interval of whole seconds. It is counted from 1970, so `"1h"` is on the hour. */
  every?: Duration | undefined;
  /** Skips a time that is a minute late or more. By default, the latest missed time still runs. */
  skipMissed?: boolean | undefined;
  /** Submits a job even while the previous one is waiting or running. */
  overlap?: boolean | undefined;
  /** The headers of its jobs. */
  headers?: MessageHeaders | undefined;
  /** A job with a higher priority runs first. */
  priority?: number | undefined;
  /** How often each job is tried; by default as the queue's consumer says. */
  attempts?: number | undefined;
  /** The first and the longest pause before a retry. */
  backOff?: BackOff | undefined;
  /** A job that is not done after this long becomes a dead letter. */
  timeout?: Duration | undefined;
  /** The time to live of each job and its result; seven days by default. */
  keep?: Duration | undefined;
  /** The jobs of one group run one at a time and in order. */
  group?: string | undefined;
}

/** How many of a schedule's times have given no job, by cause. */
export interface ScheduleSkips {
  /** The keepers were away, or their store was full. */
  missed: number;
  /** The previous job was still waiting or running. */
  overlapping: number;
  /** The schedule was paused. These are counted when it is resumed or changed. */
  paused: number;
  /** The queue was at a limit. */
  refused: number;
}

/** A job that a schedule has submitted. */
export interface ScheduledJob {
  /** The time for which it was scheduled. */
  time: Date;
  /** The id for `Mesh.ticket`. */
  ticket: string;
  /** Undefined if the store no longer knows it. */
  status: JobStatus | undefined;
}

/** Why a schedule does not get its work done. */
export type ScheduleTrouble = "failing" | "no-worker" | "overrunning" | "refused";

interface WireSchedule extends WirePayload {
  name: string;
  queue: string;
  cron: string | null;
  zone: string;
  every_ms: number | null;
  skip_missed: boolean;
  overlap: boolean;
  headers: MessageHeaders;
  priority: number;
  attempts: number | null;
  back_off_ms: [number, number] | null;
  timeout_ms: number | null;
  keep_ms: number;
  group: string | null;
  paused: boolean;
  next: string[];
  runs: number;
  skips: ScheduleSkips;
  last?: WireTicket & { time: string; ticket: string };
  trouble: ScheduleTrouble | null;
  warning?: string;
  changed?: boolean;
}

const OPTIONS: OptionTypes<ScheduleOptions> = {
  cron: "string",
  zone: "string",
  every: "other",
  skipMissed: "boolean",
  overlap: "boolean",
  headers: "other",
  priority: "number",
  attempts: "number",
  backOff: "other",
  timeout: "other",
  keep: "other",
  group: "string",
  signal: "other",
};
/** What to write instead of the options of BullMQ. */
const INSTEAD = new Map([
  ["pattern", "use cron"],
  ["tz", "use zone"],
]);

/** A schedule, with the payload and the options of `Schedule.set`, and what it has done. */
export class ScheduleInfo extends Received {
  /** Its name. */
  readonly name: string;
  /** The queue of its jobs. */
  readonly queue: string;
  /** Its cron expression, unless it has an interval. */
  readonly cron: string | undefined;
  /** Its time zone. */
  readonly zone: string;
  /** Its interval, unless it has a cron expression. */
  readonly everyMs: number | undefined;
  /** Whether it skips a time that is late. */
  readonly skipMissed: boolean;
  /** Whether its jobs may overlap. */
  readonly overlap: boolean;
  /** The headers of its jobs, without the two that it adds. */
  readonly headers: MessageHeaders;
  /** Their priority. */
  readonly priority: number;
  /** How often each is tried, unless the consumer decides. */
  readonly attempts: number | undefined;
  /** The first and the longest pause before a retry, unless the consumer decides. */
  readonly backOffMs: readonly [number, number] | undefined;
  /** The time within which each has to be done. */
  readonly timeoutMs: number | undefined;
  /** Their time to live. */
  readonly keepMs: number;
  /** Their group. */
  readonly group: string | undefined;
  /** Whether it is paused. */
  readonly isPaused: boolean;
  /** Its next three times, or in a list only one. There are none while it is paused. */
  readonly next: readonly Date[];
  /** How many of its times have given a job. */
  readonly runs: number;
  /** How many have given none. */
  readonly skips: ScheduleSkips;
  /** Its last job, which may come from `runNow`. */
  readonly last: ScheduledJob | undefined;
  /** What an operator should look into. */
  readonly trouble: ScheduleTrouble | undefined;
  /** Whether this call has changed it. It is false if the client had to repeat a call that had. */
  readonly isChanged: boolean;

  constructor(wire: WireSchedule) {
    super(contentOf(wire));
    this.name = wire.name;
    this.queue = wire.queue;
    this.cron = wire.cron ?? undefined;
    this.zone = wire.zone;
    this.everyMs = wire.every_ms ?? undefined;
    this.skipMissed = wire.skip_missed;
    this.overlap = wire.overlap;
    this.headers = wire.headers;
    this.priority = wire.priority;
    this.attempts = wire.attempts ?? undefined;
    this.backOffMs = wire.back_off_ms ?? undefined;
    this.timeoutMs = wire.timeout_ms ?? undefined;
    this.keepMs = wire.keep_ms;
    this.group = wire.group ?? undefined;
    this.isPaused = wire.paused;
    this.next = wire.next.map((time) => new Date(time));
    this.runs = wire.runs;
    this.skips = wire.skips;
    this.last = wire.last && {
      time: new Date(wire.last.time),
      ticket: wire.last.ticket,
      status: wire.last.phase && statusOf(wire.last),
    };
    this.trouble = wire.trouble ?? undefined;
    this.isChanged = wire.changed ?? false;
  }
}

/**
 * One schedule. Using it takes the right to send to its queue.
 *
 * If it does not exist, `pause`, `resume` and `runNow` reject with the type `no-schedule`.
 */
export class Schedule {
  /** Its name. */
  readonly name: string;
  readonly #caller: Caller;
  readonly #path: string;

  constructor(caller: Caller, name: string) {
    if (!name) throw malformed(`${JSON.stringify(name)} is not the name of a schedule`);
    this.name = name;
    this.#caller = caller;
    this.#path = `/v1/schedules/${segment(name)}`;
  }

  /**
   * Creates or replaces it, so that the keepers submit a kept job at each of its times.
   *
   * Setting the same schedule again changes nothing, so every process can do that when it starts.
   * One that is paused stays so.
   */
  async set(queue: string, payload: Payload, options: ScheduleOptions): Promise<ScheduleInfo> {
    if (options === undefined) {
      throw new TypeError("set needs its times after the payload: set(queue, payload, { cron })");
    }
    checkOptions("set", options, OPTIONS, INSTEAD);
    checkType("queue", queue, "string");
    const { cron, zone, priority, attempts, group, signal } = options;
    const query = {
      ...{ queue, cron, zone, priority, attempts, group },
      every: toSeconds(options.every),
      skip_missed: options.skipMissed || undefined,
      overlap: options.overlap || undefined,
      back_off: toRange(options.backOff),
      // Among the call's `limits`, it would shrink while the call waits, and so make another schedule.
      timeout: toSeconds(options.timeout),
      keep: toSeconds(options.keep),
    };
    const body = bodyOf(payload, options);
    return this.#describe({ method: "POST", path: this.#path, query, body, signal });
  }

  /** Describes it, with its next three times and its last job; undefined if it does not exist. */
  async info({ signal }: Abortable = {}): Promise<ScheduleInfo | undefined> {
    try {
      return await this.#describe({ method: "GET", path: this.#path, signal });
    } catch (error) {
      if (hasType(error, "no-schedule")) return undefined;
      throw error;
    }
  }

  /** Skips its times until it is resumed. Its jobs go on. */
  pause({ signal }: Abortable = {}): Promise<ScheduleInfo> {
    return this.#describe({ method: "POST", path: `${this.#path}/pause`, signal });
  }

  /** Lets it go on with its next time. */
  resume({ signal }: Abortable = {}): Promise<ScheduleInfo> {
    return this.#describe({ method: "POST", path: `${this.#path}/resume`, signal });
  }

  /**
   * Submits one further job, also while it is paused.
   *
   * Without `overlap`, it rejects with the type `overlap` while its last job is unfinished.
   * After `MayHaveArrived`, the job may exist: see `last` of `info`.
   */
  async runNow({ signal }: Abortable = {}): Promise<Ticket> {
    const answer = await this.#caller.call({ method: "POST", path: `${this.#path}/run`, signal });
    const issued = parse<WireTicket>(answer);
    return new Ticket(this.#caller, issued.ticket, issued);
  }

  /** Removes it, and leaves the jobs that it has submitted. It returns whether it existed. */
  async remove({ signal }: Abortable = {}): Promise<boolean> {
    try {
      await this.#caller.call({ method: "DELETE", path: this.#path, signal });
      return true;
    } catch (error) {
      if (hasType(error, "no-schedule")) return false;
      throw error;
    }
  }

  /** Makes a call that may be repeated, and whose response is the schedule. */
  async #describe(call: Call): Promise<ScheduleInfo> {
    const wire = parse<WireSchedule>(await this.#caller.call({ ...call, isRepeatable: true }));
    if (wire.warning && call.method === "POST") {
      this.#caller.warn(`the schedule ${wire.name}: ${wire.warning}`);
    }
    return new ScheduleInfo(wire);
  }
}

/** Lists the schedules, page by page. */
export async function listSchedules(
  caller: Caller,
  { signal }: Abortable,
): Promise<ScheduleInfo[]> {
  const found: ScheduleInfo[] = [];
  let after: string | undefined;
  do {
    const call: Call = { method: "GET", path: "/v1/schedules", query: { after }, signal };
    const answer = await caller.call({ ...call, isRepeatable: true });
    const page = parse<{ schedules: WireSchedule[]; next?: string }>(answer);
    found.push(...page.schedules.map((wire) => new ScheduleInfo(wire)));
    after = page.next;
  } while (after);
  return found;
}
