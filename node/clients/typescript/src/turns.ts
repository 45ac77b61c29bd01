/**
 * Gives the event loop a turn between the handlers of a backlog.
 *
 * Buffered events and a batch of jobs reach their handlers through microtasks alone. Without a
 * pause, many short handlers would add up to one long block, in which no lease is renewed.
 */

import { nextTurn, nodeProcess, pollSockets } from "./runtime.js";
import { afterIfAlive, now, sleep } from "./time.js";

const BUSY_MS_MAX = 10;
/**
 * A renewal takes several turns, so a long handler is followed by a pause in which a whole call
 * fits. These are guesses.
 */
const PAUSE_PER_BUSY_MS = 1 / 20;
const PAUSE_MS_MAX = 25;

/** When the first handler began since timers were last known to run. */
let busySince: number | undefined;
let pause: Promise<void> | undefined;

/** Records that the program is about to handle something. */
export function noteBusy(): void {
  if (busySince !== undefined) return;
  busySince = now();
  // One timer serves all messages of these milliseconds. A task after each would cost more.
  afterIfAlive(BUSY_MS_MAX / 2, () => {
    busySince = undefined;
  });
}

/** Returns a pause to await if handlers have kept timers and I/O waiting for too long. */
export function duePause(): Promise<void> | undefined {
  const busyMs = busySince === undefined ? 0 : now() - busySince;
  if (busyMs >= BUSY_MS_MAX) pause ??= pauseAfter(busyMs);
  return pause;
}

async function pauseAfter(busyMs: number): Promise<void> {
  if (nodeProcess === undefined) {
    await new Promise<void>(nextTurn);
  } else {
    await pollSockets();
    const pauseMs = Math.min(busyMs * PAUSE_PER_BUSY_MS, PAUSE_MS_MAX);
    if (pauseMs >= 1) {
      await sleep(pauseMs);
      // A handler that began here would block the timers that are due with this one.
      await pollSockets();
    }
  }
  busySince = undefined;
  pause = undefined;
}
