/** What differs between Node.js and a browser. No other module knows where it runs. */

/** The part of Node's `process` that the client uses. */
export interface Process {
  env: Record<string, string | undefined>;
  pid: number;
  versions?: { node?: string; undici?: string };
  prependListener(signal: "SIGTERM", listener: () => void): void;
  removeListener(signal: "SIGTERM", listener: () => void): void;
  listenerCount(signal: "SIGTERM"): number;
  kill(pid: number, signal: "SIGTERM"): void;
  exit(code: number): void;
}

/** What carries the requests of Node's `fetch`. */
interface Dispatcher {
  dispatch(options: object, handler: object): boolean;
}

const globals = globalThis as {
  process?: Process;
  setImmediate?: (callback: () => void) => void;
  [dispatcher: symbol]: Dispatcher | undefined;
};

/** The process, or undefined in a browser, where a bundler may have left an imitation. */
export const process = globals.process?.versions?.node ? globals.process : undefined;

/**
 * Lifts the limit of 300 s that Node's `fetch` puts on a response, because a job may take longer.
 *
 * The request still goes through the global dispatcher, with any proxy that the program has set.
 */
const withoutTimeouts: Dispatcher = {
  dispatch(options, handler) {
    const first = globals[Symbol.for("undici.globalDispatcher.1")];
    const second = globals[Symbol.for("undici.globalDispatcher.2")];
    const dispatcher = ("onRequestStart" in handler ? (second ?? first) : first) as Dispatcher;
    return dispatcher.dispatch({ ...options, headersTimeout: 0, bodyTimeout: 0 }, handler);
  },
};

/** The options of `fetch`. Browsers have a cache, and frameworks such as Next.js add one. */
export const fetchOptions: object = {
  cache: "no-store",
  ...(process?.versions?.undici && { dispatcher: withoutTimeouts }),
};

/** Calls a function in a later task. It uses no timer, which a background tab would delay. */
export function nextTurn(callback: () => void): void {
  if (globals.setImmediate) {
    globals.setImmediate(callback);
  } else if (typeof MessageChannel === "undefined") {
    setTimeout(callback);
  } else {
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = () => {
      port1.close();
      callback();
    };
    port2.postMessage(undefined);
  }
}

/** Reports when the visitor leaves the page and returns to it, until the signal aborts. */
export function watchPage(onHide: () => void, onShow: () => void, signal: AbortSignal): void {
  globalThis.addEventListener?.("pagehide", onHide, { signal });
  globalThis.addEventListener?.("pageshow", onShow, { signal });
}

/**
 * Lets the event loop poll its sockets once, so that `fetch` drops those that the node has closed.
 *
 * A call that is written to such a socket would have to be reported as "may have arrived".
 */
export function pollSockets(): Promise<void> {
  const { setImmediate } = globals;
  if (setImmediate === undefined) return Promise.resolve();
  // The first may run before the loop polls again.
  return new Promise((resolve) => setImmediate(() => setImmediate(resolve)));
}

/** Starts a timer that does not keep the process alive. */
export function afterIfAlive(ms: number, callback: () => void): void {
  (setTimeout(callback, ms) as unknown as { unref?(): void }).unref?.();
}

/** The cause that Node.js gives for a failed `fetch`. A browser gives none. */
export interface NetworkCause {
  message?: string;
  code?: string;
  syscall?: string;
  errors?: NetworkCause[];
}

const CONNECT_CODES = /CONNECT_TIMEOUT|CERT|UNABLE_TO_|ERR_SSL_WRONG_VERSION_NUMBER/;

/** Says whether a `fetch` is known to have failed before it wrote its request. */
export function isConnectFailure(cause: NetworkCause): boolean {
  if (cause.errors?.length) return cause.errors.every(isConnectFailure);
  const isSystemCall = cause.syscall === "connect" || cause.syscall === "getaddrinfo";
  return isSystemCall || CONNECT_CODES.test(cause.code ?? "");
}
