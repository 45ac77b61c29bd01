/**
 * When each call is sent, repeated and given up.
 *
 * The calls to one destination form a line. A call that has to be repeated returns to the front of
 * its line, and holds the later ones back.
 *
 * A call with `parts` stands for several publishes. If its link takes no batches, or the node has
 * not sent them all, the remaining publishes take its place in the line as calls of their own.
 *
 * A node admits only so many calls, so each kind has a limit. One line gets about as much of it as
 * is still free (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
 * switches", 1998). A flood of requests therefore leaves room for those that its receivers make.
 */

import { textOf } from "./bytes.js";
import {
  type Call,
  type CallKind,
  canResend,
  isTimedByNode,
  type Part,
  type Parts,
  type Resolvers,
  requestOf,
} from "./call.js";
import type { Dialer } from "./dialer.js";
import { cutOff, errorOfResponse, NotSent, type RolecastError } from "./errors.js";
import { Fifo } from "./fifo.js";
import type { Item } from "./frames.js";
import type { Answer, Exchange, Link, Receiver } from "./link.js";
import { Retry } from "./retry.js";
import { after, afterIfAlive, afterSilence, Condition, now, onAbort } from "./time.js";

/** The settings of a client that concern all its calls. */
export interface Settings {
  readonly timeoutMs: number;
  readonly patienceMs: number;
  readonly callsMax: number;
  warn(message: string): void;
}

/** The node's own report of a timeout should come first, so the client waits this much longer. */
const GRACE_MS = { min: 250, max: 10_000 };
/** One timer serves all calls, and looks at them at most this often. */
const SWEEP_EVERY_MS_MIN = 20;

/** The unfinished calls of one client. */
export class Scheduler {
  readonly settings: Settings;
  readonly dialer: Dialer;
  readonly quotas: Partial<Record<CallKind, Quota>>;
  readonly #lines = new Map<string, Line>();
  readonly #calls = new Set<PendingCall>();
  readonly #changed = new Condition();
  /** Most lines serve a single call, and cost more to make than that call. */
  #spare: Line | undefined;
  #sends = 0;
  #lastNumber = 0;
  #sweepAt = Infinity;
  #cancelSweep = () => {};
  #hasWarnedOfWait = false;

  constructor(settings: Settings, dialer: Dialer) {
    const quota = () => new Quota(Math.floor(settings.callsMax / 3));
    this.settings = settings;
    this.dialer = dialer;
    this.quotas = { short: quota(), request: quota(), result: quota() };
  }

  /** Makes a call, and retries it for as long as that is safe and the client has patience. */
  run(call: Call): Promise<Answer> {
    return new Promise((resolve, reject) => {
      if (call.signal?.aborted) throw call.signal.reason;
      const line = this.#lineTo(call.destination);
      const pending = new PendingCall(this, line, call, ++this.#lastNumber, { resolve, reject });
      this.track(pending);
      line.add(pending);
      if (pending.state === "queued") this.sweepBy(Math.min(pending.dueAt, this.#warnAt(pending)));
    });
  }

  /** Waits for the sends, and returns how many are unfinished or are jobs that have not left. */
  async awaitSends(withinMs: number): Promise<number> {
    await this.#changed.until(() => this.#sends === 0, undefined, withinMs);
    const isUnsentJob = ({ call, state }: PendingCall) =>
      call.kind === "result" && call.method === "POST" && state !== "sent";
    return this.#sends + [...this.#calls].filter(isUnsentJob).length;
  }

  /** Counts a call until it has ended. */
  track(pending: PendingCall): void {
    this.#calls.add(pending);
    this.#sends += sendsIn(pending.call);
  }

  /** Forgets a call that has ended, and its line if that is empty. */
  forget(pending: PendingCall, line: Line): void {
    const { call } = pending;
    this.#calls.delete(pending);
    if (line.size === 0 && call.destination !== undefined) this.#lines.delete(call.destination);
    if (line.isSpare) this.#spare = line;
    this.#sends -= sendsIn(call);
    if (this.#sends === 0) this.#changed.notify();
    if (this.#calls.size === 0) this.dialer.abandon();
  }

  /** Has the timer look at the calls no later than this. */
  sweepBy(at: number): void {
    if (at >= this.#sweepAt) return;
    this.#cancelSweep();
    this.#sweepAt = at;
    const ms = Math.max(at - now(), SWEEP_EVERY_MS_MIN);
    const dueAt = now() + ms;
    this.#cancelSweep = afterSilence(ms, () => this.#sweep(dueAt), afterIfAlive);
  }

  #sweep(dueAt: number): void {
    let nextAt = Infinity;
    this.#sweepAt = Infinity;
    for (const pending of this.#calls) {
      if (pending.dueAt <= dueAt) pending.onOverdue();
      if (this.#warnAt(pending) <= dueAt) this.#warnOfWait(pending.call);
      if (pending.state !== "ended")
        nextAt = Math.min(nextAt, pending.dueAt, this.#warnAt(pending));
    }
    this.sweepBy(nextAt);
  }

  #warnAt({ call, state, began }: PendingCall): number {
    const isHeldUp = call.kind === "result" && state === "queued" && !this.#hasWarnedOfWait;
    return isHeldUp ? began + this.settings.timeoutMs : Infinity;
  }

  /** The calls in flight may depend on the one that waits, and then never end. */
  #warnOfWait(call: Call): void {
    if (!this.dialer.isConnected) return;
    this.#hasWarnedOfWait = true;
    this.settings.warn(
      `a call to ${call.path} has waited ${this.settings.timeoutMs} ms for its turn; if jobs wait ` +
        "for other jobs, this can be a deadlock: submit fewer at once, or raise connections",
    );
  }

  #lineTo(destination: string | undefined): Line {
    const known = destination === undefined ? undefined : this.#lines.get(destination);
    if (known) return known;
    const line = this.#spare ?? new Line(this.dialer);
    this.#spare = undefined;
    if (destination !== undefined) this.#lines.set(destination, line);
    return line;
  }
}

/** A call, through all its attempts. */
class PendingCall implements Receiver {
  readonly call: Call;
  /** Its place among all calls. The parts of a call have fractions behind its number. */
  readonly number: number;
  began = now();
  readonly quota: Quota | undefined;
  state: "queued" | "sent" | "ended" = "queued";
  dueAt: number;
  /** Why its last attempt has failed. */
  error: RolecastError | undefined;
  readonly #scheduler: Scheduler;
  readonly #line: Line;
  readonly #promise: Resolvers;
  readonly #timeoutMs: number;
  readonly #unsubscribe: (() => void) | undefined;
  #attempt: { link: Link; exchange: Exchange; wasReady: boolean } | undefined;
  #retry: Retry | undefined;
  /** The error of an attempt that may have arrived. No later one can say that nothing was sent. */
  #doubt: RolecastError | undefined;
  #hasRenewedToken = false;

  constructor(scheduler: Scheduler, line: Line, call: Call, number: number, promise: Resolvers) {
    const { signal } = call;
    this.call = call;
    this.number = number;
    this.quota = scheduler.quotas[call.kind ?? "short"];
    this.#scheduler = scheduler;
    this.#line = line;
    this.#promise = promise;
    this.#timeoutMs = call.timeoutMs ?? scheduler.settings.timeoutMs;
    this.dueAt = this.began + Math.min(this.#timeoutMs, call.queuedMsMax ?? Infinity);
    this.#unsubscribe = signal && onAbort(signal, () => this.#reject(signal.reason));
  }

  send(link: Link): void {
    const sentAt = now();
    this.state = "sent";
    this.#attempt = {
      link,
      exchange: link.start(requestOf(this.call, link, sentAt - this.began), this),
      wasReady: link.state === "ready",
    };
    this.dueAt = sentAt + this.#silenceMs();
    this.#scheduler.sweepBy(this.dueAt);
  }

  onProgress(): void {
    this.dueAt = now() + this.#silenceMs();
  }

  onBatch(items: Item[], bytes: number): void {
    if (this.#attempt === undefined) return;
    const { link, exchange } = this.#attempt;
    this.call.stream?.onBatch({
      items,
      bytes,
      link,
      delayedSince: link.doubtedSince,
      grant: exchange.grant,
    });
  }

  onAnswer(answer: Answer): void {
    const { status, link } = answer;
    if (status >= 200 && status < 300) {
      if (this.call.parts) this.#onResults(this.call.parts, answer);
      else this.#succeed(answer);
      return;
    }
    const { dialer } = this.#scheduler;
    const error = errorOfResponse(status, textOf(answer.body), this.call.path);
    if (error.type === "closed") dialer.leave(link);
    // The next token may have more rights, as when a visitor has joined a room.
    const needsToken = status === 401 || (status === 403 && this.call.via === undefined);
    if (needsToken && !this.#hasRenewedToken && dialer.renewToken(link) && canResend(this.call)) {
      this.#hasRenewedToken = true;
      this.#repeat(error, 0);
    } else if (this.call.parts && (error.type === "malformed" || error.type === "too-large")) {
      // The node refuses a whole batch if one message is invalid.
      for (const part of this.call.parts.split()) this.#detach(part).#repeat(error, 0);
      this.#end();
    } else {
      this.onError(error);
    }
  }

  onError(error: RolecastError): void {
    const { call } = this;
    const isSpent = this.#attempt?.exchange.isWritten && !canResend(call);
    if (isSpent || (error.mayHaveArrived && !call.isRepeatable) || error.type === "too-fast") {
      this.fail(error);
      return;
    }
    const waitedMs = now() - this.began;
    const leftMs = (call.patienceMs ?? Infinity) - waitedMs;
    const { patienceMs } = this.#scheduler.settings;
    if (error.mayHaveArrived && call.isOrdered && this.#doubt === undefined) {
      this.#doubt = error;
      this.#retry = new Retry(Math.min(leftMs, patienceMs));
    }
    // The time that a call has lost at a node that is cut off says nothing about the next node.
    if (this.#isFailingOver()) this.#retry = new Retry(Math.min(leftMs, patienceMs));
    // A node that stops gives back an awaited job, however long that has waited there.
    const spentMs = error.type === "closed" ? 0 : waitedMs;
    this.#retry ??= new Retry(Math.min(leftMs, patienceMs - spentMs));
    // A connection that broke while it was idle costs no patience.
    if (this.#attempt?.link.isOpen === false && error.type === "unreachable" && !this.error) {
      this.#repeat(error, 0);
      return;
    }
    try {
      this.#repeat(error, this.#retry.pauseAfter(error));
    } catch {
      this.fail(error);
    }
  }

  onOverdue(): void {
    const { dialer } = this.#scheduler;
    const connectBy = this.began + this.#silenceMs();
    if (this.#attempt?.exchange.isWritten) {
      const why = `it was silent for ${Math.round(this.#silenceMs())} ms`;
      this.onError(cutOff(this.#attempt.link.url, why));
    } else if (this.error || dialer.isConnected) {
      const message =
        "not sent: it has waited too long behind other calls; make fewer at once, or raise connections";
      this.fail(this.error ?? this.#line.error ?? new NotSent(message, { type: "busy" }));
    } else if (this.dueAt < connectBy) {
      this.dueAt = connectBy;
    } else {
      this.fail(dialer.overdueError());
    }
  }

  fail(error: RolecastError): void {
    this.#reject(error.mayHaveArrived ? error : (this.#doubt ?? error));
  }

  /** Ends a call that waits for its turn, and returns its parts for the line to queue. */
  dissolve(parts: Parts): PendingCall[] {
    const calls = parts.split().map((part) => this.#detach(part));
    this.#end();
    return calls;
  }

  /** Says whether the attempt's node is cut off, and the client has left it or is about to. */
  #isFailingOver(): boolean {
    if (this.#attempt?.link.state !== "unready") return false;
    const { dialer } = this.#scheduler;
    const hasLeft = dialer.linkFor(this.call)?.state === "ready";
    return hasLeft || (this.#attempt.wasReady && dialer.hasAlternatives);
  }

  #succeed(answer: Answer): void {
    this.#line.noteSuccess(this);
    this.#promise.resolve(answer);
    this.#end();
  }

  #onResults(parts: Parts, answer: Answer): void {
    let failed: Part[];
    try {
      failed = parts.split(answer);
    } catch (error) {
      this.#reject(error);
      return;
    }
    if (failed.length < parts.count) this.#line.noteSuccess(this);
    const cause = failed[0]?.error;
    if (cause?.type === "closed") this.#scheduler.dialer.leave(answer.link);
    for (const part of failed) {
      const pending = this.#detach(part);
      const error = part.error as RolecastError;
      // The node has not tried the messages behind the first failure, which may not concern them.
      if (error === cause || error.mayHaveArrived) pending.onError(error);
      else if (cause?.isTemporary && !cause.mayHaveArrived) pending.onError(cause);
      else pending.#repeat(error, 0);
    }
    this.#end();
  }

  /** Makes a part a call of its own, with the age and the place of this call. It is not queued yet. */
  #detach(part: Part): PendingCall {
    const number = this.number + (part.index + 1) / ((this.call.parts as Parts).count + 1);
    const pending = new PendingCall(this.#scheduler, this.#line, part.call, number, part);
    pending.began = this.began;
    pending.dueAt = this.dueAt;
    pending.error = this.error;
    this.#scheduler.track(pending);
    this.#line.size++;
    return pending;
  }

  #reject(reason: unknown): void {
    if (this.state === "ended") return;
    this.#attempt?.exchange.cancel();
    this.#promise.reject(reason);
    this.#end();
  }

  #repeat(error: RolecastError, pauseMs: number): void {
    const wasSent = this.state === "sent";
    this.#attempt?.exchange.cancel();
    this.#attempt = undefined;
    this.error = error;
    this.state = "queued";
    this.dueAt = now() + pauseMs + this.#silenceMs();
    this.#line.hold(this, pauseMs);
    if (wasSent) this.#line.release(this);
  }

  #end(): void {
    const wasSent = this.state === "sent";
    this.state = "ended";
    this.#unsubscribe?.();
    this.#line.remove();
    this.#scheduler.forget(this, this.#line);
    if (wasSent) this.#line.release(this);
  }

  #silenceMs(): number {
    if (this.#attempt && isTimedByNode(this.call, this.#attempt.link)) return Infinity;
    return this.#timeoutMs + Math.max(GRACE_MS.min, Math.min(this.#timeoutMs, GRACE_MS.max));
  }
}

/** The limit for one kind of call. */
class Quota {
  free: number;
  /** What a busy line gets in its turn, even if calls to many names leave nothing free. */
  readonly #share: number;
  #inTurn: CallQueue | undefined;
  /** The queues that wait, in the order of their first calls. There may be one for each call. */
  readonly #waiting = new Fifo<Waiter>();
  /** The few whose turn has come, and that had no room for all their calls; also in that order. */
  readonly #due: Waiter[] = [];
  #newest = 0;

  constructor(size: number) {
    this.free = size;
    this.#share = size / 4;
  }

  hasRoom(queue: CallQueue, isInTurn = queue === this.#inTurn): boolean {
    const isOwed = isInTurn && queue.inFlight < this.#share && this.#due.length > 0;
    return this.free > 0 && (queue.inFlight <= this.free || isOwed);
  }

  block(queue: CallQueue, number: number): void {
    if (queue.isBlocked) return;
    queue.isBlocked = true;
    if (number > this.#newest) this.#waiting.push({ queue, number });
    else this.#addDue({ queue, number });
    this.#newest = Math.max(this.#newest, number);
  }

  /** Passes the room of a call on to the oldest one that may have it. */
  release(): void {
    this.free++;
    while (this.free > 0) {
      // A busy line leaves the last room free, unless a younger call would take it.
      while (!this.#due.some(({ queue }) => this.hasRoom(queue, false))) {
        const waiter = this.#waiting.shift();
        if (waiter === undefined) return;
        this.#addDue(waiter);
      }
      const at = this.#due.findIndex(({ queue }) => this.hasRoom(queue, true));
      const { queue } = this.#due.splice(at, 1)[0] as Waiter;
      queue.isBlocked = false;
      this.#inTurn = queue;
      queue.line.advance();
      this.#inTurn = undefined;
    }
  }

  #addDue(waiter: Waiter): void {
    const at = this.#due.findIndex(({ number }) => number > waiter.number);
    this.#due.splice(at < 0 ? this.#due.length : at, 0, waiter);
  }
}

interface Waiter {
  queue: CallQueue;
  number: number;
}

/** The calls of one line that share a quota. */
class CallQueue {
  readonly line: Line;
  readonly calls = new Fifo<PendingCall>();
  inFlight = 0;
  /** Whether it waits for its turn at the quota. */
  isBlocked = false;

  constructor(line: Line) {
    this.line = line;
  }

  first(): PendingCall | undefined {
    while (this.calls.peek()?.state === "ended") this.calls.shift();
    return this.calls.peek();
  }

  /** Says whether a call may be sent, and otherwise asks for a turn. */
  admit({ quota, number }: PendingCall): boolean {
    if (quota === undefined || quota.hasRoom(this)) return true;
    quota.block(this, number);
    return false;
  }
}

/** The calls to one destination. */
class Line {
  /** How many have not ended. */
  size = 0;
  /** Why a call has had to be repeated, until one succeeds. */
  error: RolecastError | undefined;
  readonly #dialer: Dialer;
  readonly #short = new CallQueue(this);
  /** Calls that wait for other programs. At their limit, short ones pass them to avoid a deadlock. */
  readonly #long = new CallQueue(this);
  /** The calls that are to be repeated. */
  #held: PendingCall[] = [];
  #cancelPause: (() => void) | undefined;
  #isConnecting = false;
  #link: Link | undefined;
  /** The numbers of the ordered calls in flight, and of the latest that has succeeded. */
  readonly #ordered: number[] = [];
  #succeeded = 0;

  constructor(dialer: Dialer) {
    this.#dialer = dialer;
  }

  /** Whether it is empty, and nothing is left of its calls. */
  get isSpare(): boolean {
    const isWaiting = this.#isConnecting || this.#short.isBlocked || this.#long.isBlocked;
    return this.size === 0 && !isWaiting && !this.error && !this.#cancelPause;
  }

  add(pending: PendingCall): void {
    this.size++;
    this.#queueOf(pending).calls.push(pending);
    this.advance();
  }

  /** Counts a call that has ended. */
  remove(): void {
    if (--this.size === 0) this.#cancelPause?.();
  }

  noteSuccess({ call, number }: PendingCall): void {
    this.error = undefined;
    if (call.isOrdered) this.#succeeded = Math.max(this.#succeeded, number);
  }

  /** Takes a call back, and sends nothing for a while. */
  hold(pending: PendingCall, pauseMs: number): void {
    this.error = pending.error;
    this.#held.push(pending);
    this.#cancelPause ??= after(pauseMs, () => {
      this.#cancelPause = undefined;
      this.advance();
    });
  }

  /** Passes on the room of a call whose attempt is over. */
  release(pending: PendingCall): void {
    const { quota } = pending;
    this.#queueOf(pending).inFlight--;
    if (pending.call.isOrdered) this.#ordered.splice(this.#ordered.indexOf(pending.number), 1);
    quota?.release();
    if (this.size > 0) this.advance();
  }

  /** Sends the calls whose turn it is. */
  advance(): void {
    if (this.#cancelPause || this.#isConnecting) return;
    if (this.#held.length > 0) this.#requeue();
    for (let pending = this.#next(); pending; pending = this.#next()) {
      const { call, number, error, quota } = pending;
      if (error && call.isOrdered && number < this.#succeeded) {
        pending.fail(error);
        continue;
      }
      const link = this.#dialer.linkFor(call);
      if (link === undefined) void this.#connect(call);
      if (link === undefined || this.#couldReorder(pending, link)) return;
      if (call.parts && !link.takesBatches) {
        this.#held = pending.dissolve(call.parts);
        this.#requeue();
        continue;
      }
      const queue = this.#queueOf(pending);
      queue.calls.shift();
      queue.inFlight++;
      if (quota) quota.free--;
      if (call.isOrdered) this.#ordered.push(number);
      this.#link = link;
      pending.send(link);
    }
  }

  #next(): PendingCall | undefined {
    const short = this.#short.first();
    const long = this.#long.first();
    if (long && long.number < (short?.number ?? Infinity) && this.#long.admit(long)) return long;
    return short && this.#short.admit(short) ? short : undefined;
  }

  /** Says whether a call has to wait for the outcome of those in flight. */
  #couldReorder({ call, number, error }: PendingCall, link: Link): boolean {
    // After a failure, one call goes ahead alone: if it failed again, the next could overtake it.
    const goesAlone = this.error !== undefined || link !== this.#link || !link.isOrdered;
    if (goesAlone && this.#short.inFlight > 0) return true;
    return Boolean(error && call.isOrdered) && this.#ordered.some((other) => other > number);
  }

  #requeue(): void {
    const calls = [...this.#held, ...this.#takeQueued()];
    this.#held = [];
    calls.sort((one, other) => one.number - other.number);
    for (const pending of calls) this.#queueOf(pending).calls.push(pending);
  }

  async #connect(call: Call): Promise<void> {
    this.#isConnecting = true;
    try {
      await this.#dialer.connectFor(call);
    } catch (error) {
      for (const pending of this.#takeQueued()) pending.onError(error as RolecastError);
    }
    this.#isConnecting = false;
    this.advance();
  }

  #takeQueued(): PendingCall[] {
    const calls = [...this.#short.calls.takeAll(), ...this.#long.calls.takeAll()];
    return calls.filter(({ state }) => state !== "ended");
  }

  #queueOf({ call }: PendingCall): CallQueue {
    return call.kind === "request" || call.kind === "result" ? this.#long : this.#short;
  }
}

/** Returns how many things a call delivers, or 0 if it waits for a worker or a job. */
function sendsIn({ method, kind = "short", parts }: Call): number {
  const isSend = method !== "GET" && (kind === "short" || kind === "request");
  return isSend ? (parts?.count ?? 1) : 0;
}
