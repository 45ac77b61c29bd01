/** A job in the hands of a worker: what its handler sees, and its heartbeats and its end. */

import type { Caller } from "./caller.js";
import { describe, hasType, isTemporary, MayHaveArrived } from "./errors.js";
import type { MessageHeaders } from "./headers.js";
import type { JobEnds } from "./job-ends.js";
import { Lease } from "./lease.js";
import type { Answer, Link } from "./link.js";
import {
  type Body,
  bodyOf,
  contentOf,
  type Payload,
  Received,
  type WirePayload,
} from "./payload.js";
import { elapsedMs, type Instant, instant, now, sleep } from "./time.js";
import { tracebackHeaders } from "./traceback.js";

/** A job in the node's JSON. */
export interface WireJob extends WirePayload {
  job: number;
  attempt: number;
  headers?: MessageHeaders;
  job_key?: string | null;
  position?: number | null;
  id?: string | null;
  key?: string | null;
  group?: string | null;
  lease_ms?: number | null;
  ordered?: boolean;
}

/** What the jobs of one worker share. */
export interface WorkerState {
  readonly caller: Caller;
  readonly queue: string;
  readonly ends: JobEnds;
  readonly aliveMs: number;
  readonly timeLimitMs: number;
  /** Aborts when the worker is to take no more jobs. */
  readonly draining: AbortSignal;
}

type JobEnd = "done" | "failed" | "reject" | "back" | "back?begun=true";

/** A worker that is stopping does not wait longer for its node. */
const BACK_WITHIN_MS = 1000;
/** One of these many heartbeats has to arrive in time. */
const HEARTBEATS = 3;
const HEARTBEAT_AGAIN_AFTER_MS = 100;
/** How long a heartbeat waits for a cancellation. The node allows 60 s. */
const WATCH_MS_MAX = 20_000;
/** A draining worker gives a keyed job back if no part comes for this long. */
const PART_WITHIN_MS = 5000;
/** The sender of a streamed part may pause for 30 s. */
const PART_SILENCE_MS_MAX = 35_000;
const REASON_CHARS_MAX = 4000;
/** Any sender can set the header `scheduled-for`, and `Date` finds a time in almost any text. */
const SCHEDULED_TIME = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(Z|[+-]\d\d:\d\d)$/;

/** One part of a keyed job. */
export class Part extends Received {
  /** The name that its client has given it. */
  readonly name: string | undefined;
  /** The node of that client. */
  readonly node: string;

  constructor({ body, headers }: Answer) {
    super(body);
    this.name = decodeURIComponent(headers.get("rolecast-part") ?? "") || undefined;
    this.node = headers.get("rolecast-node") ?? "";
  }
}

/** A job. It belongs to this program until it ends or is `lost`. */
export class Job extends Received {
  /** The queue from which it was taken. */
  readonly queue: string;
  /** 1 at first. With a larger number, part of the work may have been done already. */
  readonly attempt: number;
  /** The headers with which it was submitted. */
  readonly headers: MessageHeaders;
  /** For a keyed job, which has `parts` instead of a payload: its key. */
  readonly jobKey: string | undefined;
  /** For a kept message or job: its place in the store, which is the same in every attempt. */
  readonly position: number | undefined;
  /** For a kept message or job: the id that its sender gave it, or else `ROLE@POSITION`. */
  readonly id: string | undefined;
  /** For a kept message: its key. */
  readonly key: string | undefined;
  /** For a kept message or job: its group. */
  readonly group: string | undefined;
  readonly #attempt: Attempt;
  #failure: string | undefined;

  constructor(wire: WireJob, queue: string, attempt: Attempt) {
    super(contentOf(wire));
    this.queue = queue;
    this.attempt = wire.attempt;
    this.headers = wire.headers ?? {};
    this.jobKey = wire.job_key ?? undefined;
    this.position = wire.position ?? undefined;
    this.id = wire.id ?? undefined;
    this.key = wire.key ?? undefined;
    this.group = wire.group ?? undefined;
    this.#attempt = attempt;
  }

  /**
   * Whether it is useless to continue: the job was cancelled, its client has gone, its time limit
   * has passed, or no heartbeat has succeeded for `alive`. It checks the clock.
   */
  get lost(): boolean {
    this.#attempt.hasShownLoss = this.#attempt.lease.checkLost();
    return this.#attempt.hasShownLoss;
  }

  /** For a schedule's job: the time for which it was scheduled, which is the same in every attempt. */
  get scheduledFor(): Date | undefined {
    const text = this.headers["scheduled-for"] ?? "";
    const unixMs = SCHEDULED_TIME.test(text) ? Date.parse(text) : NaN;
    return Number.isNaN(unixMs) ? undefined : new Date(unixMs);
  }

  /** Aborts when the job is `lost`. Pass it to the calls that the handler makes. */
  get signal(): AbortSignal {
    this.#attempt.hasShownSignal = true;
    return this.#attempt.lease.signal;
  }

  /** The reason that was given to `fail` or `reject`, once one of them has been called. */
  get failure(): string | undefined {
    return this.#failure;
  }

  /** Yields the parts of a keyed job as they arrive. Each can be read only once. */
  async *parts(): AsyncGenerator<Part, void> {
    while (this.jobKey !== undefined) {
      const part = await this.#attempt.nextPart();
      if (part === undefined) return;
      yield part;
    }
  }

  /** Ends the job with its result, and returns whether the node took that. */
  async done(result?: Payload): Promise<boolean> {
    const body = bodyOf(result);
    body.headers = [];
    return await this.#attempt.end("done", body);
  }

  /** Fails this attempt. The job is retried if it has attempts left. */
  async fail(reason: string): Promise<boolean> {
    return this.#endWithReason("failed", reason);
  }

  /** Fails the job without a retry. */
  async reject(reason: string): Promise<boolean> {
    return this.#endWithReason("reject", reason);
  }

  #endWithReason(end: JobEnd, reason: string): Promise<boolean> {
    const text = describe(reason).slice(0, REASON_CHARS_MAX);
    if (!this.#attempt.hasEnded) this.#failure = text;
    return this.#attempt.end(end, bodyOf(text));
  }
}

/** One attempt at a job, as its worker sees it. */
export class Attempt {
  readonly job: Job;
  readonly lease: Lease;
  readonly takenAt = now();
  /** Whether it has ended with a result that leaves in this turn. */
  hasShortResult = false;
  /** Is called when the job is lost. */
  onLost: (() => void) | undefined;
  readonly #worker: WorkerState;
  readonly #link: Link;
  readonly #number: number;
  readonly #since: Instant;
  /** The time within which the node, or the keepers after a failover, expect a heartbeat. */
  readonly #periodMs: number;
  readonly #isOrdered: boolean;
  #heartbeats: AbortController | undefined;
  /** Whether the handler has read `lost` as true, and whether it has the signal. */
  hasShownLoss = false;
  hasShownSignal = false;
  #ending: Promise<boolean> | undefined;
  #isStopped = false;
  #partsRead = 0;
  #traceback: Record<string, string> | undefined;

  /** The job has arrived on `link`, no earlier than `since`. */
  constructor(worker: WorkerState, wire: WireJob, link: Link, since: Instant) {
    const what = `a job of ${worker.queue}`;
    this.#worker = worker;
    this.#link = link;
    this.#number = wire.job;
    this.#since = since;
    this.#periodMs = Math.min(worker.aliveMs, wire.lease_ms ?? Infinity);
    this.#isOrdered = wire.ordered ?? false;
    this.job = new Job(wire, worker.queue, this);
    this.lease = new Lease(what, since, this.#validMs(since, 0), (reason) => {
      if (!this.hasEnded) worker.caller.warn(`${what} is lost: ${reason}`);
      this.onLost?.();
    });
  }

  /** Begins the heartbeats and the timer of the lease. It returns false if those are not due yet. */
  watch(): boolean {
    if (this.#heartbeats || this.#isStopped) return true;
    // An end that is on its way needs heartbeats only if it is held up.
    if (this.hasEnded && elapsedMs(this.#since) < this.#periodMs / HEARTBEATS) return false;
    this.#heartbeats = new AbortController();
    this.lease.watch();
    void this.#keepAlive(this.#heartbeats.signal);
    return true;
  }

  /** Whether the handler may have learned that the job is lost. */
  get isKnownLost(): boolean {
    return this.hasShownLoss || (this.hasShownSignal && this.lease.checkLost());
  }

  /** Whether its end has been sent or is on its way. */
  get hasEnded(): boolean {
    return this.#ending !== undefined;
  }

  /** Tells the node how it has ended. After an error, it can be ended in another way. */
  async end(end: JobEnd, body: Body = bodyOf(undefined)): Promise<boolean> {
    if (this.hasEnded) throw new Error("the job has ended already");
    this.#ending = this.#sendEnd(end, body);
    try {
      const isAccepted = await this.#ending;
      if (!isAccepted) this.lease.end("the node did not take its end");
      this.stop();
      return isAccepted;
    } catch (error) {
      this.#ending = undefined;
      throw error;
    }
  }

  /** Fails it with what its handler has thrown. A dead letter keeps the stack trace of that. */
  async failWith(thrown: unknown): Promise<void> {
    if (this.job.position !== undefined) this.#traceback = tracebackHeaders(thrown);
    await this.job.fail(describe(thrown));
  }

  /** Waits for an end that the handler has begun and not awaited. */
  async awaitEnd(): Promise<void> {
    await this.#ending?.catch(() => {});
  }

  /** Requeues the job without counting an attempt, unless it has ended. It never rejects. */
  async giveBack(isBegun = false): Promise<void> {
    await (this.#ending ?? this.end(isBegun ? "back?begun=true" : "back")).catch((error) =>
      this.#worker.caller.warn(`a job of ${this.#worker.queue} could not be requeued`, error),
    );
  }

  /** Stops the heartbeats and the timers. */
  stop(): void {
    this.#isStopped = true;
    // Without a reason, this would record a stack trace.
    this.#heartbeats?.abort("stopped");
    this.lease.settle();
  }

  /** Waits for the next part, and returns undefined after the last. */
  async nextPart(): Promise<Part | undefined> {
    const { caller, draining } = this.#worker;
    for (;;) {
      const wasDraining = draining.aborted;
      const answer = await caller
        .call({
          method: "GET",
          path: `/v1/jobs/${this.#number}/parts/${this.#partsRead + 1}`,
          limits: { wait: PART_WITHIN_MS },
          timeoutMs: PART_SILENCE_MS_MAX,
          patienceMs: 0,
          kind: "unlimited",
          via: this.#link,
          needsNode: true,
          signal: this.lease.signal,
        })
        .catch((error) => {
          if (hasType(error, "gone")) this.lease.end(error.message);
          throw error;
        });
      if (answer.status === 204) return undefined;
      if (answer.status !== 202) {
        this.#partsRead++;
        return new Part(answer);
      }
      if (wasDraining) {
        const message = "this worker is stopping, and leaves the job to another one";
        await this.giveBack();
        this.lease.end(message);
        throw new MayHaveArrived(message, { type: "gone" });
      }
    }
  }

  async #sendEnd(end: JobEnd, body: Body): Promise<boolean> {
    const { caller, queue, ends, aliveMs, draining } = this.#worker;
    const route = { via: this.#link, needsNode: this.#needsNode };
    const batched = end === "done" && ends.sendInBatch(this.#number, body, route);
    this.hasShortResult = batched !== false;
    if (await batched) return true;
    const isBack = end.startsWith("back");
    const until = now() + aliveMs;
    // Keepers that return grant full leases, however long they were away.
    const isAwaited = () => now() < until || (!this.#needsNode && !draining.aborted);
    // A job that is not given back only comes later, but a lost result has it run again.
    const persists = () => isAwaited() && !(isBack && draining.aborted);
    const call = {
      path: `/v1/jobs/${this.#number}/${end}`,
      body,
      headers: this.#traceback,
      ...route,
      timeoutMs: isBack ? BACK_WITHIN_MS : caller.timeoutMs,
    };
    return caller.answer(call, `"${end}" for a job of ${queue}`, persists);
  }

  /** The attempt of a kept job is valid at every node. */
  get #needsNode(): boolean {
    return this.job.position === undefined;
  }

  /** Sends heartbeats until the node has the job's end, which may be held up, or the job is lost. */
  async #keepAlive(signal: AbortSignal): Promise<void> {
    const everyMs = Math.min(this.#periodMs, this.#worker.timeLimitMs) / HEARTBEATS;
    while (!signal.aborted && !this.lease.checkLost()) {
      try {
        // The first extends the lease at once, and the second waits for a cancellation.
        await this.#heartbeat(undefined, signal);
        const pause = sleep(Math.min(everyMs, HEARTBEAT_AGAIN_AFTER_MS), signal);
        await this.#heartbeat(Math.min(everyMs, WATCH_MS_MAX), signal);
        // A node that is stopping may not wait.
        await pause;
      } catch (error) {
        if (!isTemporary(error) && !this.hasEnded && !signal.aborted)
          this.lease.end(describe(error));
        await sleep(HEARTBEAT_AGAIN_AFTER_MS, signal);
      }
    }
  }

  async #heartbeat(wait: number | undefined, signal: AbortSignal): Promise<void> {
    const sent = instant();
    await this.#worker.caller.call({
      method: "POST",
      path: `/v1/jobs/${this.#number}/alive`,
      limits: wait === undefined ? {} : { wait },
      timeoutMs: wait ?? this.#periodMs / HEARTBEATS,
      patienceMs: 0,
      isRepeatable: true,
      kind: "urgent",
      via: this.#link,
      needsNode: this.#needsNode,
      signal,
    });
    this.lease.extend(sent, this.#validMs(sent, Math.min(wait ?? 0, elapsedMs(sent))));
  }

  /**
   * Returns for how long the job stays with this worker without another heartbeat.
   *
   * The node renews the lease of a kept job for as long as `alive`. But a node that has lost the
   * keepers stops an ordered job, and waits only one lease before it lets another worker have it.
   * That lease counts from the node's last sign of life, `waitedMs` later.
   */
  #validMs(since: Instant, waitedMs: number): number {
    const { aliveMs, timeLimitMs } = this.#worker;
    return Math.min(
      aliveMs,
      this.#isOrdered ? waitedMs + this.#periodMs : Infinity,
      this.takenAt + timeLimitMs - since.monotonicMs,
    );
  }
}
