/** What differs between Node.js, browsers, edge runtimes and the sandboxes of test runners. */

/** The part of Node's `process` that the client uses. */
export interface Process {
  argv: string[];
  env: Record<string, string | undefined>;
  pid: number;
  versions?: { node?: string };
  getBuiltinModule?(name: string): unknown;
  nextTick(callback: () => void): void;
  prependListener(signal: "SIGTERM", listener: () => void): void;
  removeListener(signal: "SIGTERM", listener: () => void): void;
  listenerCount(signal: "SIGTERM"): number;
  kill(pid: number, signal: "SIGTERM"): void;
  exit(code: number): void;
}

type Globals = typeof globalThis & {
  process?: Process;
  setImmediate?: (callback: () => void) => void;
};

const globals = globalThis as Globals;
/** The edge runtime of Next.js has Node's globals, but they throw when they are called. */
const isEdge = "EdgeRuntime" in globalThis;

/** The process, or undefined in a browser, where a bundler may have left an imitation. */
export const nodeProcess = !isEdge && globals.process?.versions?.node ? globals.process : undefined;
/** The environment variables, of which a browser has none. */
export const env = globals.process?.env ?? {};
/** Whether this is a web page, or a test's imitation of one. */
export const isPage = "document" in globalThis;

/** Returns a module of Node.js, in a way that bundlers do not try to follow. */
export function builtin<T = Globals>(name: string): T | undefined {
  return nodeProcess?.getBuiltinModule?.(name) as T | undefined;
}

// Timers and clocks are taken at the start, because a node's time goes on when a test fakes its own.
const timers = builtin("timers") ?? globals;
export const startTimer = timers.setTimeout.bind(globalThis);
export const stopTimer = timers.clearTimeout.bind(globalThis);
export const monotonicClock = (builtin("perf_hooks") ?? globals).performance;
export const wallClock = Date;
const immediate = nodeProcess && unlessFake(timers.setImmediate);
const nextTick = unlessFake(nodeProcess?.nextTick);

// jsdom hides these globals.
const codecs = builtin("util") ?? globals;
export const encoder = new codecs.TextEncoder();
export const decoder = new codecs.TextDecoder("utf-8", { ignoreBOM: true });

/** Calls a function before the next task; in Node.js, after the promises that are ready. */
export function endOfTurn(callback: () => void): void {
  void Promise.resolve().then(nextTick ? () => nextTick(callback) : callback);
}

/** Calls a function in a later task. It uses no timer, which a background tab would delay. */
export function nextTurn(callback: () => void): void {
  if (immediate) {
    immediate(callback);
  } else if (isEdge || globals.MessageChannel === undefined) {
    startTimer(callback);
  } else {
    const { port1, port2 } = new globals.MessageChannel();
    port1.onmessage = () => {
      port1.close();
      callback();
    };
    port2.postMessage(undefined);
  }
}

/** In Node.js, calls a function when the event loop has handled what it has read from its sockets. */
export function afterReads(callback: () => void): void {
  if (immediate) immediate(callback);
}

/** Lets the event loop read its sockets once. */
export function pollSockets(): Promise<void> {
  if (immediate === undefined) return Promise.resolve();
  // The first may run before the loop polls again.
  return new Promise((resolve) => immediate(() => immediate(resolve)));
}

/** Returns the name of the running script, without its folder and its extension. */
export function scriptName(): string | undefined {
  const file = nodeProcess?.argv[1]?.split(/[/\\]/).at(-1);
  return file?.replace(/\.[cm]?[jt]s$/, "").slice(0, 128) || undefined;
}

/**
 * During `next build`, this throws the error by which Next.js learns that a page is dynamic.
 * Otherwise the page would make its calls once, while it is built, and never for a visitor.
 */
export const refusePrerender =
  env.NEXT_PHASE === "phase-production-build"
    ? () => fetch("data:,", { cache: "no-store" })
    : undefined;

/** Returns the name of a built-in class. Unlike `instanceof`, it works across a test's sandbox. */
export function tagOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

/** The fake timers of Jest, Vitest and Sinon have a `clock`. */
function unlessFake<T extends object>(schedule: T | undefined): T | undefined {
  return schedule && "clock" in schedule ? undefined : schedule;
}
