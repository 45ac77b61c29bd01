/** Submits jobs, and waits for their results or returns their tickets. */

import { type Call, parse, segment } from "./call.js";
import type { Caller } from "./caller.js";
import { type BackOff, type Duration, toMs, toRange } from "./durations.js";
import { hasType, MayHaveArrived, RolecastError } from "./errors.js";
import type { MessageHeaders } from "./headers.js";
import type { Answer } from "./link.js";
import { checkOptions, type OptionTypes } from "./options.js";
import { type Body, bodyOf, type Payload } from "./payload.js";
import { type KeepOptions, keepQuery } from "./sending.js";
import { asUnknown, Result, Ticket, type WireTicket } from "./ticket.js";
import { type Abortable, now } from "./time.js";

/** The options of `submit`. */
export interface SubmitOptions extends Abortable, KeepOptions {
  /**
   * With false, `submit` stores the job, and returns a ticket instead of waiting for the result.
   *
   * Like a job with `keep`, it is then a kept job, by default for seven days. That needs a mesh with
   * keepers, and rules out `deadline` and `key`.
   */
  wait?: boolean | undefined;
  /** The job's headers. */
  headers?: MessageHeaders | undefined;
  /** A job with a higher priority runs first. */
  priority?: number | undefined;
  /** How often the job is tried. The default is 3, and for a kept job its consumer's, usually 30. */
  attempts?: number | undefined;
  /** The first and the longest pause before a retry. */
  backOff?: BackOff | undefined;
  /** The job does not begin after this time. */
  deadline?: Duration | undefined;
  /** How long to wait for the result; without a limit by default. */
  timeout?: Duration | undefined;
  /** Makes the payload one part of the keyed job with this key, which several clients fill. */
  key?: string | undefined;
  /** With `key`: how many parts the job has. */
  parts?: number | undefined;
  /** With `key`: the name of this part. A part that is submitted twice counts once. */
  part?: string | undefined;
  /** For a kept job: one whose id is stored already is not stored again. */
  id?: string | undefined;
  /** With `id`: replaces the job with that id, unless it has begun. */
  reschedule?: boolean | undefined;
  /** With `id`: frees the id as soon as the job has ended, instead of after 24 hours. */
  freeId?: boolean | undefined;
  /** For a kept job: the key by which `last` and `replace` find the job. */
  messageKey?: string | undefined;
  /** For a kept job: the jobs of one group run one at a time and in order. */
  group?: string | undefined;
}

/** The node's default for a job in memory. */
const ATTEMPTS = 3;

const OPTIONS: OptionTypes<SubmitOptions> = {
  wait: "boolean",
  headers: "other",
  priority: "number",
  attempts: "number",
  backOff: "other",
  deadline: "other",
  timeout: "other",
  key: "string",
  parts: "number",
  part: "string",
  keep: "other",
  delay: "other",
  id: "string",
  reschedule: "boolean",
  freeId: "boolean",
  messageKey: "string",
  replace: "boolean",
  group: "string",
  signal: "other",
};
/** What to write instead of the options of BullMQ. */
const INSTEAD = new Map([
  ["jobId", "use id, with wait: false or keep"],
  ["backoff", 'use backOff: [first, longest], such as ["1s", "10m"]'],
]);

/** Submits a job. */
export async function submit(
  caller: Caller,
  queue: string,
  payload: Payload,
  options: SubmitOptions,
): Promise<Result | Ticket> {
  checkOptions("submit", options, OPTIONS, INSTEAD);
  const body = bodyOf(payload, options);
  const waits = options.wait ?? true;
  if (waits && options.keep === undefined) {
    return new Result(await post(caller, queue, body, { ...options, wait: true }));
  }
  // Only its ticket finds a kept job again after the node has restarted.
  const began = now();
  const answer = await caller.call(callOf(caller, queue, body, { ...options, wait: false }));
  const issued = parse<WireTicket>(answer);
  const ticket = new Ticket(caller, issued.ticket, issued);
  if (!waits) return ticket;
  try {
    const result = await ticket.result({ timeout: leftMs(options, began), signal: options.signal });
    result.isDuplicate = ticket.isDuplicate;
    return result;
  } catch (error) {
    throw error instanceof RolecastError ? ofStoredJob(error, ticket) : error;
  }
}

/** Awaits a job in memory, and posts a keyed part again each time that its job starts over. */
async function post(
  caller: Caller,
  queue: string,
  body: Body,
  options: SubmitOptions,
): Promise<Answer> {
  const began = now();
  try {
    return await caller.call(callOf(caller, queue, body, options));
  } catch (error) {
    const attempts = (options.attempts ?? ATTEMPTS) - 1;
    const timeout = leftMs(options, began);
    const isSpent = attempts < 1 || timeout === 0;
    if (!hasType(error, "send-again") || isSpent || body.length === undefined) throw error;
    return post(caller, queue, body, { ...options, attempts, timeout });
  }
}

function callOf(caller: Caller, queue: string, body: Body, options: SubmitOptions): Call {
  const { wait, priority, attempts, key, parts, part, id, group, signal } = options;
  const limits = { timeout: toMs(options.timeout), deadline: toMs(options.deadline) };
  const firstLimitMs = Math.min(limits.timeout ?? Infinity, limits.deadline ?? Infinity);
  const isKeyed = key !== undefined;
  let kind: Call["kind"] = "short";
  // The parts in flight would wait for those beyond the limit.
  if (wait) kind = isKeyed ? "unlimited" : "result";
  return {
    method: "POST",
    path: `/v1/queues/${segment(queue)}/jobs`,
    query: {
      ...keepQuery(options),
      ...{ priority, attempts, key, parts, part, id, group },
      back_off: toRange(options.backOff),
      message_key: options.messageKey,
      reschedule: options.reschedule || undefined,
      free_id: options.freeId || undefined,
      wait: wait ? undefined : 0,
    },
    limits,
    body,
    timeoutMs: wait ? (limits.timeout ?? Infinity) : caller.timeoutMs,
    patienceMs: firstLimitMs,
    queuedMsMax: firstLimitMs,
    kind,
    // An urgent job must not wait behind others, unless they are of its group.
    destination: isKeyed
      ? undefined
      : `queue ${group === undefined ? (priority ?? 0) : 0} ${queue}`,
    isOrdered: !wait,
    // A job that has been rescheduled or frees its id would be stored again once it has run.
    isRepeatable: Boolean(id) && !options.reschedule && !options.freeId,
    signal,
  };
}

/** Returns what is left of the timeout, if there is one. */
function leftMs({ timeout }: SubmitOptions, began: number): number | undefined {
  return timeout === undefined ? undefined : Math.max(0, Math.floor(began + toMs(timeout) - now()));
}

/** Makes the error of a `submit` whose job is stored, as the node does if it is asked to wait. */
function ofStoredJob(error: RolecastError, ticket: Ticket): RolecastError {
  const late = `the job is stored and has not ended in time; it has the ticket ${ticket.id}`;
  const stored =
    error.type === "timeout"
      ? new MayHaveArrived(late, { type: "no-answer", status: 504 })
      : asUnknown(error);
  stored.isDuplicate = ticket.isDuplicate;
  return stored;
}
