/** Jobs whose result is fetched later. An error in asking about a job is never the job's outcome. */

import { type Call, parse, segment } from "./call.js";
import type { Caller } from "./caller.js";
import { type Duration, toMs } from "./durations.js";
import { hasType, JobFailed, MayHaveArrived, RolecastError, Unreachable } from "./errors.js";
import type { Answer } from "./link.js";
import { checkType } from "./options.js";
import { Received } from "./payload.js";
import { Retry } from "./retry.js";
import { type Abortable, now, sleep } from "./time.js";

/** Whether a job has begun, and how it has ended. */
export type JobState = "waiting" | "running" | "done" | "failed";

/** A finer {@link JobState}. */
export type JobPhase = JobState | "scheduled" | "retrying" | "cancelled" | "expired";

/** How far a job has come. */
export interface JobStatus {
  /** The job's phase. */
  phase: JobPhase;
  /** The attempt that is running, or else the last one; 0 before the first. */
  attempt: number;
  /** The node of the worker that runs it or has done it. */
  node?: string | undefined;
  /** What is left of its delay or its back-off. */
  dueInMs?: number | undefined;
  /** Why its last failed attempt has failed. */
  lastError?: string | undefined;
}

/** A ticket or the state of its job, in the node's JSON. */
export interface WireTicket {
  ticket: string;
  state: JobState;
  phase?: JobPhase;
  attempt?: number;
  node?: string | null;
  due_in_ms?: number | null;
  last_error?: string | null;
  duplicate?: boolean;
  replaced?: number;
}

/** The result of a job. */
export class Result extends Received {
  /** The node of the worker that did the job. */
  readonly node: string;
  /** How many attempts it took. */
  readonly attempts: number;
  /** With `id`: whether it is the result of an earlier job with that id. */
  isDuplicate: boolean;

  constructor({ body, headers }: Answer) {
    super(body);
    this.node = headers.get("rolecast-node") ?? "";
    this.attempts = Number(headers.get("rolecast-attempts") ?? 1);
    this.isDuplicate = headers.has("rolecast-duplicate");
  }
}

/** How long one request waits for a result: less than proxies allow by default. */
const POLL_MS = 20_000;
/** A wait that gets no turn for so long asks without waiting. This is a guess. */
const LOOK_EVERY_MS = 5000;
/** How long a lookup may continue after the timeout of its wait. This is a guess. */
const LAST_LOOK_MS = 5000;
/** The errors of a lookup that say nothing about the job. */
const NO_OUTCOMES = new Set(["foreign", "busy", "closed", "no-keepers", "no-quorum"]);
const OUTCOMES = new Set(["failed", "expired", "result-dropped", "gone"]);

/** A kept job, whose result can be fetched later. */
export class Ticket {
  /** `Mesh.ticket` finds the job by this text, at any node. */
  readonly id: string;
  /** Whether `submit` found a kept job with the same `id`, whose ticket this is. */
  readonly isDuplicate: boolean;
  /** If so: how far that job had come. */
  readonly duplicateOf: JobStatus | undefined;
  /** With `replace` or `reschedule`: how many stored jobs this one has replaced. */
  readonly replaced: number;
  readonly #caller: Caller;
  readonly #path: string;
  readonly #patienceMs: number;

  constructor(caller: Caller, id: string, issued?: WireTicket) {
    checkType("the id of a ticket", id, "string");
    this.id = id;
    this.isDuplicate = issued?.duplicate ?? false;
    this.duplicateOf = issued?.duplicate && issued.phase ? statusOf(issued) : undefined;
    this.replaced = issued?.replaced ?? 0;
    this.#caller = caller;
    this.#path = `/v1/tickets/${segment(id)}`;
    this.#patienceMs = issued ? Infinity : caller.workerPatienceMs;
  }

  /**
   * Waits for the result, through any outage of the node or the keepers.
   *
   * It rejects with `JobFailed`, or after `timeout` with `MayHaveArrived`.
   * Neither the timeout nor the signal ends the job.
   */
  async result(options: Abortable & { timeout?: Duration | undefined } = {}): Promise<Result> {
    this.#caller.warnOfOptions("result", options, { timeout: "other", signal: "other" });
    const { signal } = options;
    const timeoutMs = toMs(options.timeout) ?? Infinity;
    const until = now() + timeoutMs;
    const retry = new Retry(this.#patienceMs, (error) =>
      this.#caller.warn(`ticket ${this.id} waits for its node: ${error.message}`),
    );
    let remark: string;
    do {
      try {
        const answer = await this.#poll(Math.max(0, until - now()), signal);
        if (answer.status !== 202) return new Result(answer);
        retry.noteSuccess();
        remark = "it continues";
      } catch (error) {
        if (!(error instanceof RolecastError)) throw error;
        // The node has served the wait until it began to stop.
        if (error.type === "closed") retry.noteSuccess();
        remark = `its state is unknown: ${error.message}`;
        await sleep(Math.min(this.#pauseAfter(error, retry), until - now()), signal);
      }
      signal?.throwIfAborted();
    } while (now() < until);
    const message = `the job of ticket ${this.id} has not ended within ${timeoutMs} ms; ${remark}`;
    throw new MayHaveArrived(message, { type: "timeout" });
  }

  /**
   * Says whether the job is `waiting`, `running`, `done` or `failed`.
   *
   * A job that was cancelled or has expired counts as `failed`; `status` tells them apart.
   */
  async state(options: Abortable = {}): Promise<JobState> {
    try {
      const answer = await this.#look(this.#lookup(options.signal));
      if (answer.status !== 202) return "done";
      return parse<WireTicket>(answer).state === "running" ? "running" : "waiting";
    } catch (error) {
      if (!isOutcome(error)) throw error;
      if (error.phase === "cancelled") return "failed";
      if (error.type === "gone") throw error;
      return error.type === "result-dropped" ? "done" : "failed";
    }
  }

  /** Says how far the job has come, in more detail than `state`, and with its last error. */
  async status(options: Abortable = {}): Promise<JobStatus> {
    const call = { ...this.#lookup(options.signal), path: `${this.#path}/status`, limits: {} };
    const status = statusOf(parse(await this.#look(call)));
    const hasRun = status.phase === "done" || status.phase === "failed";
    const lacksDetails = hasRun && !(status.attempt > 0 && (status.node ?? status.lastError));
    return lacksDetails ? this.#statusOfOutcome(status, options) : status;
  }

  /** Adds the attempts, the node and the reason from the job's outcome, while that is stored. */
  async #statusOfOutcome(known: JobStatus, options: Abortable): Promise<JobStatus> {
    try {
      const answer = await this.#look(this.#lookup(options.signal));
      if (answer.status === 202) return statusOf(parse(answer));
      const { attempts, node } = new Result(answer);
      return { phase: "done", attempt: attempts, node };
    } catch (error) {
      if (!isOutcome(error)) throw error;
      if (!(error instanceof JobFailed)) return known;
      return { phase: known.phase, attempt: error.attempts, lastError: error.reason };
    }
  }

  /** Cancels the job, or removes its result. It returns whether that came before the job was done. */
  async cancel({ signal }: Abortable = {}): Promise<boolean> {
    try {
      const call = { method: "DELETE", path: this.#path, isRepeatable: true, signal } as const;
      return (await this.#caller.call(call)).headers.get("rolecast-cancelled") !== "false";
    } catch (error) {
      if (hasType(error, "gone")) return false;
      throw ofQuestion(error);
    }
  }

  /** Waits for the job's end once, or only looks at the job if too many calls are waiting. */
  async #poll(leftMs: number, signal: AbortSignal | undefined): Promise<Answer> {
    const wait = Math.min(POLL_MS, leftMs);
    const timeoutMs = Math.max(wait, Math.min(this.#caller.timeoutMs, leftMs + LAST_LOOK_MS));
    const look = { ...this.#lookup(signal), timeoutMs };
    if (wait === 0) return this.#caller.call(look);
    try {
      return await this.#caller.call({
        ...look,
        limits: { wait },
        kind: "result",
        destination: `tickets of ${this.id.replace(/@[^@]*$/, "")}`,
        queuedMsMax: Math.min(LOOK_EVERY_MS, leftMs),
      });
    } catch (error) {
      if (!hasType(error, "busy") || error.status !== undefined) throw error;
      return this.#caller.call(look);
    }
  }

  /** Returns when to ask again. It throws an error that is the job's outcome or that will last. */
  #pauseAfter(error: RolecastError, retry: Retry): number {
    if (isOutcome(error)) throw asOutcome(error);
    try {
      return retry.pauseForNode(error);
    } catch {
      throw error instanceof Unreachable ? asUnknown(error) : ofQuestion(error);
    }
  }

  /** Looks at the job, with the client's usual patience. */
  async #look(call: Call): Promise<Answer> {
    const retry = new Retry(this.#caller.patienceMs);
    for (;;) {
      try {
        return await this.#caller.call(call);
      } catch (error) {
        if (isOutcome(error)) throw asOutcome(error);
        await sleep(retry.pauseAfter(ofQuestion(error)), call.signal);
      }
    }
  }

  #lookup(signal: AbortSignal | undefined): Call {
    return { method: "GET", path: this.#path, limits: { wait: 0 }, patienceMs: 0, signal };
  }
}

/** Says whether the error of a lookup is how the job ended, and not trouble in asking. */
function isOutcome(error: unknown): error is RolecastError & { status: number } {
  if (!(error instanceof RolecastError) || error.status === undefined) return false;
  if (NO_OUTCOMES.has(error.type)) return false;
  return error.phase !== undefined || OUTCOMES.has(error.type);
}

/** Makes an error about a job that exists, which must not invite submitting the job again. */
export function asUnknown(error: RolecastError): RolecastError {
  return error.mayHaveArrived ? error : new MayHaveArrived(error.message, error);
}

function asOutcome(error: RolecastError): RolecastError {
  // The job may have run before the keepers forgot it.
  return error.type === "gone" ? asUnknown(error) : error;
}

/** Makes the error for a question about a job that the node could not answer. */
function ofQuestion(error: unknown): unknown {
  return error instanceof RolecastError && (error.status ?? 0) >= 500 ? asUnknown(error) : error;
}

export function statusOf(wire: WireTicket): JobStatus {
  return {
    phase: wire.phase ?? wire.state,
    attempt: wire.attempt ?? 0,
    node: wire.node ?? undefined,
    dueInMs: wire.due_in_ms ?? undefined,
    lastError: wire.last_error ?? undefined,
  };
}
