/** Clocks, timers, and waits that a signal can end. */

import { monotonicClock, pollSockets, startTimer, stopTimer, wallClock } from "./runtime.js";

/**
 * A moment on both clocks. The monotonic clock may stand still while the machine is suspended, and
 * the wall clock may be set back, so time has passed when either says so.
 */
export interface Instant {
  monotonicMs: number;
  wallMs: number;
}

/** The option that every call has. */
export interface Abortable {
  /** Cancels the call, which then rejects with the signal's reason. */
  signal?: AbortSignal | undefined;
}

/** How long `Mesh.close` waits for a message's handler, and then for the sends. This is a guess. */
export const CLOSE_WITHIN_MS = 5000;

/** `setTimeout` fires at once for a longer delay. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** Reads the monotonic clock, in milliseconds. */
export function now(): number {
  return monotonicClock.now();
}

/** Reads both clocks. */
export function instant(): Instant {
  return { monotonicMs: now(), wallMs: wallClock.now() };
}

/** Returns the time since a moment, by the clock that has advanced more. */
export function elapsedMs(since: Instant, until = instant()): number {
  return Math.max(until.monotonicMs - since.monotonicMs, until.wallMs - since.wallMs);
}

/** Calls a function after any delay, or never if that is infinite. The result cancels the timer. */
export function after(ms: number, callback: () => void, keepsAlive = true): () => void {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const arm = (left: number) => {
    const fire = left > TIMER_MS_MAX ? () => arm(left - TIMER_MS_MAX) : callback;
    timer = startTimer(fire, Math.max(0, Math.min(Math.ceil(left), TIMER_MS_MAX)));
    if (!keepsAlive) (timer as { unref?(): void }).unref?.();
  };
  if (ms !== Infinity) arm(ms);
  return () => stopTimer(timer);
}

/** Starts a timer that does not keep the process alive. */
export function afterIfAlive(ms: number, callback: () => void): () => void {
  return after(ms, callback, false);
}

/**
 * Does what `after` does, for a timer that gives up on the node.
 *
 * After a blocked event loop, timers fire before the sockets are read. The time by which this timer
 * is late is therefore added once, up to `ms`, so that a response that has arrived is not dropped.
 */
export function afterSilence(ms: number, callback: () => void, start = after): () => void {
  const dueAt = now() + ms;
  let isCancelled = false;
  let cancelTimer = start(ms, () => {
    cancelTimer = start(Math.min(now() - dueAt, ms), async () => {
      await pollSockets();
      if (!isCancelled) callback();
    });
  });
  return () => {
    isCancelled = true;
    cancelTimer();
  };
}

const abortCallbacks = new WeakMap<AbortSignal, Set<() => void>>();

function runAbortCallbacks(this: AbortSignal): void {
  for (const callback of abortCallbacks.get(this) ?? []) callback();
}

/**
 * Calls a function when a signal aborts, or at once if it has. The result unsubscribes.
 *
 * All calls share one listener for each signal, because Node.js warns of a leak at the eleventh.
 */
export function onAbort(signal: AbortSignal | undefined, callback: () => void): () => void {
  if (signal === undefined) return () => {};
  if (signal.aborted) {
    callback();
    return () => {};
  }
  const callbacks = abortCallbacks.get(signal) ?? new Set();
  abortCallbacks.set(signal, callbacks);
  if (callbacks.size === 0) signal.addEventListener("abort", runAbortCallbacks);
  callbacks.add(callback);
  return () => {
    callbacks.delete(callback);
    if (callbacks.size === 0) signal.removeEventListener("abort", runAbortCallbacks);
  };
}

/** Waits for a promise, but rejects when the signal aborts. The promise's work continues. */
export function unlessAborted<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (signal === undefined) return promise;
  return new Promise((resolve, reject) => {
    const unsubscribe = onAbort(signal, () => reject(signal.reason));
    promise.finally(unsubscribe).then(resolve, reject);
  });
}

/** Sleeps, and wakes early when the signal aborts. It never rejects. */
export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  let cancel = () => {};
  let unsubscribe = () => {};
  await new Promise<void>((resolve) => {
    cancel = after(ms, resolve);
    unsubscribe = onAbort(signal, resolve);
  });
  cancel();
  unsubscribe();
}

/** A condition variable: tasks wait here for a state that other tasks change. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  /** Has every waiting task check its state again. */
  notify(): void {
    if (this.#waiters.size === 0) return;
    for (const wake of this.#waiters) wake();
    this.#waiters.clear();
  }

  /** Waits for the next `notify`. */
  changed(): Promise<void> {
    return new Promise((wake) => this.#waiters.add(wake));
  }

  /**
   * Waits until `isMet` is true or `withinMs` have passed. It rejects when the signal aborts.
   *
   * A timeout or an abort wakes only this task, because thousands may wait on one condition.
   */
  async until(isMet: () => boolean, signal?: AbortSignal, withinMs = Infinity): Promise<void> {
    let isOver = false;
    let wake = () => {};
    const giveUp = () => {
      isOver = true;
      this.#waiters.delete(wake);
      wake();
    };
    const unsubscribe = onAbort(signal, giveUp);
    const cancel = after(withinMs, giveUp);
    try {
      while (!signal?.aborted && !isOver && !isMet()) {
        await new Promise<void>((resolve) => {
          wake = resolve;
          this.#waiters.add(wake);
        });
      }
      signal?.throwIfAborted();
    } finally {
      cancel();
      unsubscribe();
    }
  }
}
