/** Takes the jobs of a queue, runs a handler for each, and drains. */

import { ACCEPT_JSON, type Answer, type Call, type Caller, parse, segment } from "./caller.js";
import { describe, foreign, isUnknownParameter } from "./errors.js";
import { conditionsOf, type MessageHeaders } from "./headers.js";
import { Attempt, type Job, type WireJob, type WorkerState } from "./job.js";
import { BATCH_MAX, JobEnds } from "./job-ends.js";
import type { OptionNames } from "./options.js";
import type { Payload } from "./payload.js";
import { Retry } from "./retry.js";
import { type Drainable, drainOnSigterm } from "./sigterm.js";
import {
  after,
  afterSilence,
  Condition,
  type Duration,
  now,
  onAbort,
  sleep,
  toMs,
  toRange,
  toSeconds,
  toSince,
} from "./time.js";
import { duePause, noteBusy } from "./turns.js";

/** Does a job. What it returns is the result, and what it throws fails the attempt. */
export type Handler = (job: Job) => unknown;

/** The options of `work`. */
export interface WorkOptions {
  /** How many jobs run at a time; 1 by default. */
  atOnce?: number | undefined;
  /**
   * After how long without a heartbeat a job goes to another worker; 30 s by default.
   * Choose half as much again as the event loop is ever blocked.
   */
  alive?: Duration | undefined;
  /** Limits each attempt. Then `job.signal` aborts, and the job's slot is free for the next one. */
  timeLimit?: Duration | undefined;
  /** How many jobs all workers of the queue may start: per second, or as in `"30/m"`. */
  rate?: number | string | undefined;
  /** Drains this worker. */
  signal?: AbortSignal | undefined;
  /** The name of the consumer, for a worker that takes kept messages. */
  keptAs?: string | undefined;
  /** With `keptAs`: takes only the messages with these headers. `{}` removes the filter. */
  where?: MessageHeaders | undefined;
  /** With `keptAs`: how often a message is tried before it becomes a dead letter. */
  attempts?: number | undefined;
  /** With `keptAs`: the first and the longest pause before a retry. */
  backOff?: readonly [Duration, Duration] | undefined;
  /** With `keptAs`: runs the messages one at a time and in order. */
  inOrder?: boolean | undefined;
  /** Where a new consumer starts: at a position, or with the next message that is sent. */
  from?: number | "new" | undefined;
  /** Where a new consumer starts: at an age or at a time. */
  since?: Duration | Date | undefined;
}

/** The names of the options of `work` without a handler. */
export const JOB_LOOP_OPTIONS: OptionNames<Omit<WorkOptions, "atOnce">> = {
  alive: true,
  timeLimit: true,
  rate: true,
  signal: true,
  keptAs: true,
  where: true,
  attempts: true,
  backOff: true,
  inOrder: true,
  from: true,
  since: true,
};
/** The names of the options of `work` with a handler. */
export const WORK_OPTIONS: OptionNames<WorkOptions> = { atOnce: true, ...JOB_LOOP_OPTIONS };

/**
 * How long one poll waits for a job.
 *
 * `fetch` cannot withdraw a poll and still read a job that is on its way, and such a job would lose
 * an attempt. A draining worker therefore lets its poll end, so polls are short.
 */
const POLL_MS = 2000;
/** A draining worker does not wait longer for a node that leaves its poll unanswered. */
const LAST_POLL_MS = POLL_MS + 2000;
const POLL_SILENCE_MS_MAX = 10_000;
/** A job that waits no longer than this is begun, however short its time limit is. */
const LATE_MS_MIN = 50;
/** With the default limit of connections, 64 jobs of a worker learn of a cancellation at once. */
const CONNECTIONS_PER_WATCH = 12;

/** Keeps up to `atOnce` jobs running, until it is drained. */
export class Worker implements Drainable {
  /** Whether a job's slot is free at its time limit, even if its handler is still running. */
  leavesOverdueHandlers = true;
  readonly #state: WorkerState;
  readonly #options: WorkOptions;
  readonly #atOnce: number;
  readonly #take: Call;
  readonly #id = randomId();
  readonly #attempts = new Set<Attempt>();
  readonly #changed = new Condition();
  readonly #draining = new AbortController();
  readonly #abandonPoll = new AbortController();
  #failure: { error: unknown } | undefined;
  /** A take that fails is repeated with its number, so that the node requeues the jobs in it. */
  #takeNumber = 1;
  /** A node of release 0.1.3 refuses the ids of workers and takes. */
  #areIdsRefused = false;
  #hasAnswer = false;
  #isStandby = false;
  #notice = "";
  /** It tells a node that has restarted that this worker has applied its settings. */
  #era: string | undefined;

  constructor(caller: Caller, queue: string, options: WorkOptions) {
    this.#options = options;
    this.#atOnce = options.atOnce ?? 1;
    if (!Number.isInteger(this.#atOnce) || this.#atOnce < 1) {
      throw new RangeError(`atOnce must be a whole number of at least 1, not ${this.#atOnce}`);
    }
    this.#state = {
      caller,
      queue,
      ends: new JobEnds(caller, queue),
      aliveMs: toMs(options.alive ?? "30s"),
      timeLimitMs: toMs(options.timeLimit) ?? Infinity,
      draining: this.#draining.signal,
      watchesLeft: Math.floor(caller.connections / CONNECTIONS_PER_WATCH),
    };
    this.#take = { ...takeCall(this.#state, options), signal: this.#abandonPoll.signal };
  }

  drain(): void {
    this.#draining.abort();
    this.#changed.notify();
  }

  /** Whether it has jobs that have not ended. */
  get isBusy(): boolean {
    return this.#attempts.size > 0;
  }

  /** Waits until its jobs have ended. */
  idle(): Promise<void> {
    return this.#changed.until(() => !this.isBusy);
  }

  async giveBack(): Promise<void> {
    await Promise.all([...this.#attempts].map((attempt) => attempt.giveBack(!this.#areIdsRefused)));
  }

  /** Works until it is drained. An error that lasts is thrown once the running jobs have ended. */
  async run(handler: Handler): Promise<void> {
    let cancelTimer = () => {};
    const cleanups = [
      onAbort(this.#draining.signal, () => {
        cancelTimer = afterSilence(LAST_POLL_MS, () => this.#abandonPoll.abort());
      }),
      onAbort(this.#options.signal, () => this.drain()),
      drainOnSigterm(this),
    ];
    await this.#takeJobs(handler).catch((error) => this.#fail(error));
    cancelTimer();
    await this.idle();
    // A program that calls `work` in a loop must not starve its timers once it is drained.
    await sleep(0);
    for (const cleanup of cleanups) cleanup();
    if (this.#failure) throw this.#failure.error;
  }

  async #takeJobs(handler: Handler): Promise<void> {
    const { caller, queue, draining, aliveMs, timeLimitMs } = this.#state;
    // After a poll that took this long, as in a blocked event loop, another worker may have its jobs.
    const staleAfterMs = Math.max(LAST_POLL_MS, Math.min(aliveMs, timeLimitMs));
    const retry = new Retry(caller.workerPatienceMs, (error) =>
      caller.warn(`the worker of ${queue} waits for its node: ${error.message}`),
    );
    while (!draining.aborted) {
      try {
        const polledAt = now();
        const jobs = await this.#poll();
        const isStale = now() - polledAt >= staleAfterMs;
        this.#takeNumber++;
        retry.noteSuccess();
        // All their leases begin before a handler can block the event loop.
        const attempts = jobs.map((job) => new Attempt(this.#state, job));
        for (const attempt of attempts) void this.#occupySlot(attempt, handler, isStale);
      } catch (error) {
        // After any other error, the node may come back with another release.
        this.#areIdsRefused = !this.#areIdsRefused && isUnknownParameter(error, "worker");
        if (!draining.aborted && !this.#areIdsRefused) {
          await sleep(retry.pauseForNode(error), draining);
        }
      }
      await this.#changed.until(() => draining.aborted || this.#attempts.size < this.#atOnce);
    }
  }

  async #poll(): Promise<WireJob[]> {
    const count = Math.min(this.#atOnce - this.#attempts.size, BATCH_MAX);
    const ids = this.#areIdsRefused
      ? {}
      : { worker: this.#id, take_id: this.#takeNumber, era: this.#era };
    // The first response has the era, which the worker needs as soon as its node restarts.
    const wait = this.#hasAnswer || this.#options.keptAs === undefined ? {} : { wait: 0 };
    const take = { ...this.#take, query: { ...this.#take.query, ...ids, ...wait } };
    const call =
      count === 1 ? take : { ...take, path: `${take.path}/batch`, query: { ...take.query, count } };
    const answer = await this.#state.caller.call(call);
    this.#era = answer.headers.get("rolecast-era") ?? this.#era;
    this.#passOnWarnings(answer);
    if (answer.status === 204) return [];
    const jobs = count === 1 ? [parse<WireJob>(answer)] : parse<{ jobs?: WireJob[] }>(answer).jobs;
    if (!jobs?.every(({ job }) => typeof job === "number")) throw foreign("it sends no jobs");
    return jobs;
  }

  /** Warns once of what the node repeats with every response. */
  #passOnWarnings({ headers }: Answer): void {
    const { caller, queue } = this.#state;
    // Later polls find the consumer that the first one has created.
    if (!this.#hasAnswer && headers.has("rolecast-start-ignored")) {
      const consumer = `the consumer ${this.#options.keptAs} of ${queue}`;
      caller.warn(`${consumer} exists and resumes where it was; kept(role).rewind() moves it back`);
    }
    const warning = headers.get("rolecast-warning");
    if (warning && !this.#isStandby) caller.warn(`the worker of ${queue} waits: ${warning}`);
    const notice = headers.get("rolecast-notice");
    if (notice && notice !== this.#notice) caller.warn(notice);
    this.#notice = notice ?? "";
    this.#hasAnswer = true;
    this.#isStandby = Boolean(warning);
  }

  async #occupySlot(attempt: Attempt, handler: Handler, isStale: boolean): Promise<void> {
    this.#attempts.add(attempt);
    try {
      for (let pause = duePause(); pause; pause = duePause()) await pause;
      noteBusy();
      const { draining, timeLimitMs } = this.#state;
      // The jobs before it have blocked the event loop, and its time limit has been running.
      const isLate = now() - attempt.takenAt > Math.max(LATE_MS_MIN, timeLimitMs / 10);
      if (draining.aborted || attempt.job.lost || isLate || isStale) await attempt.giveBack();
      else await this.#attempt(attempt, handler);
    } catch (error) {
      this.#fail(error);
    } finally {
      attempt.stop();
      this.#attempts.delete(attempt);
      this.#changed.notify();
    }
  }

  async #attempt(attempt: Attempt, handler: Handler): Promise<void> {
    let result: unknown;
    try {
      result = await this.#withinTimeLimit(attempt, handler);
      if (kindOf(result) === "Generator") {
        throw new TypeError("the handler is a generator, whose body has not run");
      }
    } catch (error) {
      await attempt.awaitEnd();
      const { caller, queue } = this.#state;
      const isExpected = attempt.job.lost || (attempt.hasEnded && error instanceof LeftByLoop);
      if (!isExpected) caller.warn(`a job of ${queue} has failed:`, error);
      if (!attempt.hasEnded) await attempt.job.fail(describe(error));
      return;
    }
    await attempt.awaitEnd();
    if (!attempt.hasEnded) await this.#finish(attempt.job, result);
  }

  /** Runs the handler. One that ignores its signal is left behind at the time limit. */
  #withinTimeLimit(attempt: Attempt, handler: Handler): Promise<unknown> {
    const { timeLimitMs } = this.#state;
    return new Promise((resolve, reject) => {
      const cancel = after(attempt.takenAt + timeLimitMs - now(), () => {
        const message = `the time limit of ${timeLimitMs} ms was exceeded`;
        attempt.lease.end(message);
        if (this.leavesOverdueHandlers) reject(new DOMException(message, "TimeoutError"));
      });
      (async () => handler(attempt.job))().finally(cancel).then(resolve, reject);
    });
  }

  /** Ends a job with what its handler returned. The work is done, so it is never retried. */
  async #finish(job: Job, result: unknown): Promise<void> {
    try {
      await job.done(result as Payload);
    } catch (error) {
      if (kindOf(result) === "AsyncGenerator") {
        // Its body runs while the result is sent, so the work is not done.
        this.#state.caller.warn(`a job of ${job.queue} has failed:`, error);
        await job.fail(describe(error));
        return;
      }
      const problem = `cannot be sent: ${describe(error)}`;
      this.#state.caller.warn(`the result of a job of ${job.queue} ${problem}`);
      // Only the consumer `default` runs kept jobs, for whose results a client may wait.
      const hasResults = (this.#options.keptAs ?? "default") === "default";
      await (hasResults ? job.reject(`its result ${problem}`) : job.done());
    }
  }

  #fail(error: unknown): void {
    this.#failure ??= { error };
    this.drain();
  }
}

/** Yields a worker's jobs one by one. A job that the loop leaves without an end has failed. */
export async function* jobsOf(
  worker: Worker,
  run: (handler: Handler) => Promise<void>,
): AsyncGenerator<Job, void> {
  // A loop that is overdue could not begin the next job, whose attempt would be wasted.
  worker.leavesOverdueHandlers = false;
  const changed = new Condition();
  const offers: { job: Job; leave: () => void }[] = [];
  let hasStopped = false;
  const running = run(
    (job) =>
      new Promise((_, reject) => {
        offers.push({ job, leave: () => reject(new LeftByLoop()) });
        changed.notify();
      }),
  );
  const onStopped = () => {
    hasStopped = true;
    changed.notify();
  };
  running.then(onStopped, onStopped);
  try {
    while (!hasStopped) {
      await changed.until(() => hasStopped || offers.length > 0);
      const [offer] = offers;
      if (offer && !offer.job.lost) yield offer.job;
      offers.shift()?.leave();
    }
  } finally {
    worker.drain();
    for (const offer of offers) offer.leave();
    await running;
  }
}

/** The reason for which a job fails if its loop moves on without ending it. */
class LeftByLoop extends Error {
  override message = "its worker moved on with neither a result nor a reason";
}

function kindOf(value: unknown): unknown {
  return Object(value)[Symbol.toStringTag];
}

/** `crypto.randomUUID` would need a secure context in a browser. */
function randomId(): string {
  const bytes = crypto.getRandomValues(new Uint8Array(8));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

function takeCall({ caller, queue, aliveMs }: WorkerState, options: WorkOptions): Call {
  const { rate, attempts, from } = options;
  const conditions = conditionsOf(options.where);
  return {
    method: "POST",
    path: `/v1/queues/${segment(queue)}/take`,
    query: {
      wait: toSeconds(POLL_MS),
      parts: true,
      alive: toSeconds(aliveMs),
      time_limit: toSeconds(options.timeLimit),
      rate,
      as: options.keptAs,
      where: options.where && conditions.length === 0 ? "" : conditions,
      attempts,
      back_off: toRange(options.backOff),
      in_order: options.inOrder,
      from: from === "new" ? undefined : from,
      new: from === "new" || undefined,
      since: toSince(options.since),
      program: caller.program,
    },
    headers: ACCEPT_JSON,
    timeoutMs: POLL_SILENCE_MS_MAX,
    patienceMs: 0,
    kind: "own",
  };
}
