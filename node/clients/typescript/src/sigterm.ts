/**
 * SIGTERM for the workers of this process: the first signal drains them, a later one ends it.
 *
 * This module never ends a process that has a SIGTERM handler of its own. That handler decides when
 * the process exits, and the running jobs go on until then, however often the signal is repeated.
 *
 * A signal that follows the first within a moment is an echo, and is not counted: systemd signals
 * every process of a service, and a parent such as npm then signals its child again.
 */

import { nodeProcess } from "./runtime.js";
import { afterIfAlive, now } from "./time.js";

/** A worker, as the signal handler sees it. */
export interface Drainable {
  /** Takes no more jobs. */
  drain(): void;
  /** Requeues the running jobs. It waits only briefly for the node, and never rejects. */
  giveBack(): Promise<void>;
}

/** A parent passes a signal on within milliseconds, and a person takes longer to repeat a command. */
const ECHO_WITHIN_MS = 500;
/** How long a program without its own handler has to exit after the drain. This is a guess. */
const EXIT_WITHIN_MS = 5000;
const GIVE_BACK_WITHIN_MS = 3000;
const EXIT_CODE = 128 + 15;
/** Copies of this package share one listener, or each would leave the exit to the other. */
const SHARED = Symbol.for("rolecast.drainOnSigterm");

const workers = new Set<Drainable>();
let isListening = false;
let stop: { since: number; hadOwnHandler: boolean } | undefined;

/** Has SIGTERM drain a worker, until the returned function is called. */
export function drainOnSigterm(worker: Drainable): () => void {
  const shared = globalThis as { [SHARED]?: typeof register };
  shared[SHARED] ??= register;
  return shared[SHARED](worker);
}

function register(worker: Drainable): () => void {
  // Coming first, the listener also sees the handlers that `once` is about to remove.
  if (!isListening) nodeProcess?.prependListener("SIGTERM", onSigterm);
  isListening = true;
  workers.add(worker);
  if (stop) worker.drain();
  return () => {
    workers.delete(worker);
    if (workers.size > 0) return;
    if (stop) afterIfAlive(Math.max(0, stop.since + ECHO_WITHIN_MS - now()), stopListening);
    else stopListening();
  };
}

function onSigterm(): void {
  if (stop === undefined) {
    stop = { since: now(), hadOwnHandler: hasOwnHandler() };
    for (const worker of workers) worker.drain();
  } else if (now() - stop.since >= ECHO_WITHIN_MS && !hasOwnHandler()) {
    const exit = () => nodeProcess?.exit(EXIT_CODE);
    afterIfAlive(GIVE_BACK_WITHIN_MS, exit);
    Promise.all([...workers].map((worker) => worker.giveBack())).then(exit, exit);
  }
}

/**
 * Whether the program handles SIGTERM. The listeners of the package `signal-exit`, which many
 * libraries use, do not count: they end the process only if there is no other listener.
 */
function hasOwnHandler(): boolean {
  const emitters: ({ count?: number } | undefined)[] = [
    Reflect.get(globalThis, Symbol.for("signal-exit: emitter")),
    Reflect.get(nodeProcess ?? {}, "__signal_exit_emitter__"),
  ];
  const passive = emitters.reduce((sum, emitter) => sum + (emitter?.count ?? 0), 0);
  return (nodeProcess?.listenerCount("SIGTERM") ?? 0) > passive + (isListening ? 1 : 0);
}

function stopListening(): void {
  if (workers.size > 0) return;
  nodeProcess?.removeListener("SIGTERM", onSigterm);
  isListening = false;
  // Without the workers the signal would have ended the program, so a server must not outlive it.
  if (stop && !stop.hadOwnHandler) {
    afterIfAlive(EXIT_WITHIN_MS, terminate);
  }
  stop = undefined;
}

function terminate(): void {
  // The kernel ignores a signal to process 1 of a container, unless that has a handler.
  if (nodeProcess?.pid === 1 && !hasOwnHandler()) nodeProcess.exit(EXIT_CODE);
  else nodeProcess?.kill(nodeProcess.pid, "SIGTERM");
}
