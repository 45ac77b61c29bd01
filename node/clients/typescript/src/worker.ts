/** Takes the jobs of a queue, runs a handler for each, and drains. */

import { type Batch, type Call, segment } from "./call.js";
import type { Caller } from "./caller.js";
import { type Duration, toMs, toSeconds } from "./durations.js";
import { describe, hasType, RolecastError } from "./errors.js";
import { Attempt, type Job, type WireJob, type WorkerState } from "./job.js";
import { JobEnds } from "./job-ends.js";
import { CONSUMER_OPTIONS, type ConsumerSettings, consumerQuery } from "./kept.js";
import type { Link } from "./link.js";
import type { OptionTypes } from "./options.js";
import type { Payload } from "./payload.js";
import { Retry } from "./retry.js";
import { endOfTurn, pollSockets } from "./runtime.js";
import { type Drainable, drainOnSigterm } from "./sigterm.js";
import { after, Condition, elapsedMs, instant, now, onAbort, sleep } from "./time.js";
import { duePause, noteBusy } from "./turns.js";

/** Does a job. What it returns is the result, and what it throws fails the attempt. */
export type Handler = (job: Job) => unknown;

/** The options of `work`. The settings of a consumer need `keptAs`. */
export interface WorkOptions extends ConsumerSettings {
  /** How many jobs run at a time; 1 by default. */
  atOnce?: number | undefined;
  /**
   * After how long without a heartbeat a job goes to another worker; 30 s by default.
   * Choose half as much again as the event loop is ever blocked.
   * An ordered job also needs a `lease` of that length.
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
}

/** The names of the options of `work` without a handler. */
export const JOB_LOOP_OPTIONS: OptionTypes<Omit<WorkOptions, "atOnce">> = {
  alive: "other",
  timeLimit: "other",
  rate: "number or string",
  keptAs: "string",
  ...CONSUMER_OPTIONS,
};
/** The names of the options of `work` with a handler. */
export const WORK_OPTIONS: OptionTypes<WorkOptions> = { atOnce: "number", ...JOB_LOOP_OPTIONS };

/** The first event of a worker's stream. */
interface Working {
  feed: number;
  era?: string | null;
  notice?: string | null;
  warning?: string | null;
  start_ignored?: boolean;
}

/** One stream of jobs. */
interface Feed {
  id: number;
  link: Link;
  grant: Batch["grant"];
  /** How many jobs the worker has accepted from it. The node requeues the others. */
  accepted: number;
  /** The slots that the node has and has not used. */
  slots: number;
  /** The bytes that have arrived since the last grant. */
  owedBytes: number;
}

/** Slots limit the jobs, so this only has to be enough for a batch. */
const WINDOW_BYTES = 4 << 20;
/** More than a node ever runs, and few enough for a credit frame. */
const SLOTS_MAX = 65_536;
/** A draining worker does not wait longer for a node that does not respond. */
const DELETE_FEED_WITHIN_MS = 2000;
/** A job's first lease begins early by at most one such part of its length. */
const CHECKS_PER_LEASE = 20;
/** A consumer's default. The worker learns the actual lease only with its first job. */
const KEPT_LEASE_MS = 15_000;
/** A job that ends sooner costs no heartbeat and no timer. */
const WATCH_AFTER_MS = 50;
/** A job that waits no longer than this is begun, however short its time limit is. */
const LATE_MS_MIN = 50;
/**
 * A job hangs if it goes on for this long after it was lost. For a schedule's job, the timeout
 * counts instead if that is shorter.
 */
const HANGS_AFTER_MS = 10_000;
/**
 * So many results may await their confirmation without a slot, or `atOnce` if that is more.
 * It is a guess: enough for the short jobs of a slow fsync.
 */
const UNCONFIRMED_MAX = 256;
const KEPT_RESULT_BYTES_MAX = 1 << 20;

/** Keeps up to `atOnce` jobs running, until it is drained. */
export class Worker implements Drainable {
  /** Whether a job that hangs frees its slot, although its handler is still running. */
  leavesOverdueHandlers = true;
  readonly #state: WorkerState;
  readonly #options: WorkOptions;
  readonly #atOnce: number;
  readonly #call: Call;
  readonly #id = randomId();
  readonly #attempts = new Set<Attempt>();
  readonly #changed = new Condition();
  readonly #draining = new AbortController();
  #failure: { error: unknown } | undefined;
  #feed: Feed | undefined;
  /** How many attempts only await the confirmation of their results. Their slots are free. */
  #finishing = 0;
  #isGrantDue = false;
  #cancelWatch: (() => void) | undefined;
  /** When the sockets were last known to be read. A job may have lain in one since then. */
  #polledAt = instant();
  /** The lease of the latest kept job. */
  #keptLeaseMs = Infinity;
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
      ends: new JobEnds(caller),
      aliveMs: toMs(options.alive ?? "30s"),
      timeLimitMs: toMs(options.timeLimit) ?? Infinity,
      draining: this.#draining.signal,
    };
    this.#call = workCall(this.#state, options);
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
    await Promise.all([...this.#attempts].map((attempt) => attempt.giveBack(true)));
  }

  /** Works until it is drained. An error that lasts is thrown once the running jobs have ended. */
  async run(handler: Handler): Promise<void> {
    const cleanups = [onAbort(this.#options.signal, () => this.drain())];
    if (this.#state.caller.drainsOnSigterm) cleanups.push(drainOnSigterm(this));
    void this.#watchEventLoop();
    await this.#takeJobs(handler).catch((error) => this.#fail(error));
    await this.idle();
    this.#cancelWatch?.();
    // A program that calls `work` in a loop must not starve its timers once it is drained.
    await sleep(0);
    for (const cleanup of cleanups) cleanup();
    if (this.#failure) throw this.#failure.error;
  }

  async #takeJobs(handler: Handler): Promise<void> {
    const { caller, queue, draining } = this.#state;
    const retry = new Retry(caller.workerPatienceMs, (error) =>
      caller.warn(`the worker of ${queue} waits for its node: ${error.message}`),
    );
    while (!draining.aborted) {
      try {
        await this.#deleteFeed();
        if (!draining.aborted) await this.#readFeed(handler, retry);
      } catch (error) {
        if (!draining.aborted) await sleep(retry.pauseForNode(error), draining);
      }
    }
    // The jobs of a feed that cannot be deleted return when their leases end.
    await this.#deleteFeed().catch(() => {});
  }

  /** Runs the jobs of one stream until the worker drains, or throws why the stream has ended. */
  async #readFeed(handler: Handler, retry: Retry): Promise<void> {
    const { caller, draining } = this.#state;
    const query = { ...this.#call.query, worker: this.#id, era: this.#era };
    const call = { ...this.#call, query, signal: draining };
    // Handlers start from this task, so that they have the async context of the call of `work`.
    const batches: Batch[] = [];
    const arrived = new Condition();
    let end: { error: unknown } | undefined;
    const onBatch = (batch: Batch) => {
      batches.push(batch);
      arrived.notify();
    };
    void caller.stream(call, { bytes: WINDOW_BYTES, slots: 0 }, onBatch).then((error) => {
      end = { error };
      arrived.notify();
    });
    for (;;) {
      await arrived.until(() => batches.length > 0 || end !== undefined);
      if (draining.aborted) return;
      if (end) {
        // All its jobs have arrived before this answer, and the node may be gone in a moment.
        if (hasType(end.error, "closed") && batches.length === 0) this.#feed = undefined;
        throw end.error;
      }
      retry.noteSuccess();
      for (const batch of batches.splice(0)) this.#onBatch(batch, handler);
    }
  }

  #onBatch({ items, bytes, link, delayedSince, grant }: Batch, handler: Handler): void {
    this.#keptLeaseMs =
      (items.at(-1) as Partial<WireJob> | undefined)?.lease_ms ?? this.#keptLeaseMs;
    // After a long block or silence, another worker may have these jobs, or soon will.
    const isDelayed = delayedSince && elapsedMs(delayedSince) > elapsedMs(this.#polledAt);
    const since = isDelayed ? delayedSince : this.#polledAt;
    const isStale = elapsedMs(since) > Math.max(LATE_MS_MIN, (this.#leaseMs() * 2) / 3);
    if (isStale) void this.#notePoll();
    for (const item of items) {
      if (item.event === "working") {
        const working = item as unknown as Working;
        this.#feed ??= { id: working.feed, link, grant, accepted: 0, slots: 0, owedBytes: 0 };
        this.#era = working.era ?? this.#era;
        this.#passOnWarnings(working);
      } else if (item.event === "job" && this.#feed) {
        const job = item as unknown as WireJob;
        this.#feed.accepted++;
        this.#feed.slots--;
        void this.#occupySlot(new Attempt(this.#state, job, link, since), handler, isStale);
      }
    }
    if (this.#feed) this.#feed.owedBytes += bytes;
    this.#grantSoon();
    this.#watchSoon(WATCH_AFTER_MS);
  }

  /** Has the jobs that last send heartbeats. One timer serves all jobs. */
  #watchSoon(ms: number): void {
    this.#cancelWatch ??= after(ms, () => {
      const dueBy = now() - WATCH_AFTER_MS;
      this.#cancelWatch = undefined;
      for (const attempt of this.#attempts) {
        if (attempt.takenAt > dueBy || !attempt.watch()) this.#watchSoon(WATCH_AFTER_MS / 2);
      }
    });
  }

  /** Grants the slots that become free in this turn with one frame. */
  #grantSoon(): void {
    if (this.#isGrantDue) return;
    this.#isGrantDue = true;
    endOfTurn(() => {
      this.#isGrantDue = false;
      const feed = this.#feed;
      if (feed === undefined) return;
      const atOnce = Math.min(this.#atOnce, SLOTS_MAX);
      const unconfirmed = Math.min(this.#finishing, Math.max(atOnce, UNCONFIRMED_MAX));
      const occupied = this.#attempts.size - unconfirmed;
      const slots = Math.max(0, atOnce - occupied - feed.slots);
      if (slots === 0 && feed.owedBytes < WINDOW_BYTES / 2) return;
      feed.grant({ bytes: feed.owedBytes, slots });
      feed.slots += slots;
      feed.owedBytes = 0;
    });
  }

  /** Tells the node which jobs have arrived, so that the others cost no attempt. */
  async #deleteFeed(): Promise<void> {
    const feed = this.#feed;
    if (feed === undefined) return;
    try {
      await this.#state.caller.call({
        method: "DELETE",
        path: `/v1/feeds/${feed.id}`,
        query: { after: feed.accepted },
        timeoutMs: DELETE_FEED_WITHIN_MS,
        patienceMs: 0,
        kind: "unlimited",
        via: feed.link,
      });
    } catch (error) {
      if (!hasType(error, "gone")) throw error;
    }
    this.#feed = undefined;
  }

  async #watchEventLoop(): Promise<void> {
    const { draining } = this.#state;
    while (!draining.aborted) {
      await this.#notePoll();
      await sleep(Math.min(this.#leaseMs(), KEPT_LEASE_MS) / CHECKS_PER_LEASE, draining);
    }
  }

  async #notePoll(): Promise<void> {
    const before = instant();
    await pollSockets();
    this.#polledAt = before;
  }

  #leaseMs(): number {
    return Math.min(this.#state.aliveMs, this.#state.timeLimitMs, this.#keptLeaseMs);
  }

  /** Warns once of what the node repeats with every stream. */
  #passOnWarnings({ warning, notice, start_ignored: isStartIgnored }: Working): void {
    const { caller, queue } = this.#state;
    // Later streams find the consumer that the first one has created.
    if (!this.#hasAnswer && isStartIgnored) {
      const consumer = `the consumer ${this.#options.keptAs} of ${queue}`;
      caller.warn(`${consumer} exists and resumes where it was; kept(role).rewind() moves it back`);
    }
    if (warning && !this.#isStandby) caller.warn(`the worker of ${queue} waits: ${warning}`);
    if (notice && notice !== this.#notice) caller.warn(notice);
    this.#notice = notice ?? "";
    this.#hasAnswer = true;
    this.#isStandby = Boolean(warning);
  }

  async #occupySlot(attempt: Attempt, handler: Handler, isStale: boolean): Promise<void> {
    this.#attempts.add(attempt);
    try {
      // Each job gets a task of its own, or `AsyncLocalStorage.enterWith` would reach the next.
      await undefined;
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
      this.#freeSlot(attempt);
    }
  }

  #freeSlot(attempt: Attempt): void {
    this.#attempts.delete(attempt);
    this.#grantSoon();
    this.#changed.notify();
  }

  async #attempt(attempt: Attempt, handler: Handler): Promise<void> {
    let result: unknown;
    try {
      result = await this.#runHandler(attempt, handler);
      if (kindOf(result) === "Generator") {
        throw new TypeError("the handler is a generator, whose body has not run");
      }
    } catch (error) {
      await attempt.awaitEnd();
      const { caller, queue } = this.#state;
      const isExpected = attempt.job.lost || (attempt.hasEnded && error instanceof LeftByLoop);
      if (!isExpected) caller.warn(`a job of ${queue} has failed:`, error);
      if (attempt.hasEnded) return;
      await (error instanceof LeftByLoop
        ? attempt.job.fail(describe(error))
        : attempt.failWith(error));
      return;
    }
    if (attempt.hasEnded) await attempt.awaitEnd();
    if (attempt.hasEnded) return;
    if (result === undefined && attempt.isKnownLost) {
      // After the machine has slept, the node may still accept a result, and would count it as done.
      await attempt.job.fail("its handler has stopped, because the job was lost");
      return;
    }
    const finished = this.#finish(attempt, result);
    if (!attempt.hasShortResult || !this.#attempts.has(attempt)) return finished;
    this.#finishing++;
    this.#grantSoon();
    try {
      await finished;
    } finally {
      this.#finishing--;
    }
  }

  /** Runs the handler, and goes on without it if it outlasts its job, as at the submitter's timeout. */
  async #runHandler(attempt: Attempt, handler: Handler): Promise<unknown> {
    const { caller, queue } = this.#state;
    let isRunning = true;
    let cancel: (() => void) | undefined;
    attempt.onLost = () => {
      if (!isRunning || !this.leavesOverdueHandlers) return;
      cancel = after(HANGS_AFTER_MS, async () => {
        await attempt.awaitEnd();
        if (!isRunning) return;
        caller.warn(`a job of ${queue} hangs, so the worker goes on without it`);
        this.#freeSlot(attempt);
      });
    };
    try {
      return await this.#withinTimeLimit(attempt, handler);
    } finally {
      isRunning = false;
      cancel?.();
    }
  }

  /**
   * Calls the handler. One that ignores its signal is left behind at the time limit,
   * or soon after the timeout of its schedule.
   */
  #withinTimeLimit(attempt: Attempt, handler: Handler): unknown {
    const { timeLimitMs } = this.#state;
    const timeoutMs = Number(attempt.job.headers["schedule-timeout-ms"]) || Infinity;
    const limitMs = Math.min(timeLimitMs, timeoutMs + Math.min(timeoutMs, HANGS_AFTER_MS));
    if (limitMs === Infinity) return handler(attempt.job);
    return new Promise((resolve, reject) => {
      const cancel = after(attempt.takenAt + limitMs - now(), () => {
        const message = `the time limit of ${limitMs} ms was exceeded`;
        attempt.lease.end(message);
        if (!this.leavesOverdueHandlers) return;
        // The keepers hold back the rest of an ordered job's group until its end is reported.
        if (attempt.job.position !== undefined) this.#freeSlot(attempt);
        else reject(new DOMException(message, "TimeoutError"));
      });
      (async () => handler(attempt.job))().finally(cancel).then(resolve, reject);
    });
  }

  /** Ends a job with what its handler returned. The work is done, so it is never retried. */
  async #finish(attempt: Attempt, result: unknown): Promise<void> {
    const { job } = attempt;
    try {
      await job.done(result as Payload);
    } catch (error) {
      if (kindOf(result) === "AsyncGenerator") {
        // Its body runs while the result is sent, so the work is not done.
        this.#state.caller.warn(`a job of ${job.queue} has failed:`, error);
        await attempt.failWith(error);
        return;
      }
      const problem = `cannot be sent: ${describe(error)}`;
      this.#state.caller.warn(`the result of a job of ${job.queue} ${problem}`);
      await this.#dropResult(job, `its result ${problem}`);
    }
  }

  /** Has the submitter get an error. A kept job counts as done, or an operator would retry it. */
  async #dropResult(job: Job, reason: string): Promise<void> {
    if (job.position !== undefined) {
      // The keepers drop a result that exceeds their limit, and tell the submitter so.
      const hasResult = (this.#options.keptAs ?? "default") === "default";
      try {
        await job.done(new Uint8Array(hasResult ? KEPT_RESULT_BYTES_MAX + 1 : 0));
        return;
      } catch (error) {
        if (!(error instanceof RolecastError && error.status === 413)) throw error;
      }
    }
    await job.reject(reason);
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

function workCall({ queue, aliveMs }: WorkerState, options: WorkOptions): Call {
  return {
    method: "POST",
    path: `/v1/queues/${segment(queue)}/work`,
    query: {
      parts: true,
      alive: toSeconds(aliveMs),
      time_limit: toSeconds(options.timeLimit),
      rate: options.rate,
      as: options.keptAs,
      ...consumerQuery(options),
    },
  };
}
