/** Calls to a node: its address and token, the limits on connections, and the retry loop. */

import {
  errorOfResponse,
  foreign,
  malformed,
  NotSent,
  parseObject,
  RolecastError,
} from "./errors.js";
import { Exchange } from "./exchange.js";
import { type Body, textOf } from "./payload.js";
import { type CallKind, type Quota, quotasOf } from "./pool.js";
import { Retry } from "./retry.js";
import { pollSockets, process } from "./runtime.js";
import { after, CLOSE_WITHIN_MS, type Duration, now, sleep, toMs, toSeconds } from "./time.js";
import { isVisitorToken, type Token, TokenCache } from "./token.js";

/** The settings of a client. */
export interface MeshOptions {
  /** The address of a node that runs with `--http`: by default `ROLECAST_URL`, or `rolecast dev`. */
  url?: string | URL | undefined;
  /** The node's token, or a function that gets one. For the default URL, it is `ROLECAST_TOKEN`. */
  token?: Token | undefined;
  /**
   * The name of this program, which all its processes share. What a listener leaves unread goes
   * only to a listener with the same name. Listeners without a name count as one program.
   */
  program?: string | undefined;
  /** The timeout of messages and requests that do not set their own; 30 s by default. */
  timeout?: Duration | undefined;
  /** For how long a call that delivered nothing is retried; 2 s by default. */
  patience?: Duration | undefined;
  /**
   * How many calls may be in flight: 768 by default, and 6 in a browser. Further calls wait.
   * Streams, workers and leases have their own connections.
   */
  connections?: number | undefined;
  /** Gets what no call can report, such as lost messages and failed jobs; `console.warn` by default. */
  onWarning?: ((message: string, cause?: unknown) => void) | undefined;
}

/** The parameters of a call. An undefined one is left out, and a list repeats its parameter. */
export type Query = Record<string, string | number | boolean | string[] | undefined>;

/** A request to a node. */
export interface Call {
  method: "GET" | "POST" | "DELETE";
  path: string;
  query?: Query;
  /** The parameters, in milliseconds, that count from when the program made its call. */
  limits?: { timeout?: number | undefined; deadline?: number | undefined; wait?: number };
  body?: Body;
  headers?: Record<string, string>;
  /** How long the node may take; by default the client's timeout. */
  timeoutMs?: number;
  /** For how long it is retried, if that is less than the client's patience. */
  patienceMs?: number;
  /** Whether it may arrive twice without harm. */
  isRepeatable?: boolean;
  /** Whose connections it uses; `short` by default. A call with its `own` never waits for one. */
  kind?: CallKind | "own";
  /** A name for calls that wait for a connection together, although their paths differ. */
  destination?: string;
  /** How long it may wait for a connection, if that is less than `timeoutMs`. */
  queuedMsMax?: number;
  signal?: AbortSignal | undefined;
}

/** A successful response. */
export interface Answer {
  status: number;
  headers: Headers;
  body: Uint8Array;
}

/** The header that asks for a reply or a job as JSON. */
export const ACCEPT_JSON = { accept: "application/json" };

/** The node's own report of a timeout should come first, so the client waits this much longer. */
const GRACE_MS = { min: 250, max: 10_000 };

/** Makes the calls of one client. */
export class Caller {
  readonly timeoutMs: number;
  readonly patienceMs: number;
  /** How long a stream waits for a node that it has never reached. */
  readonly streamPatienceMs: number;
  /** The same for a worker or a ticket. */
  readonly workerPatienceMs: number;
  readonly connections: number;
  readonly program: string | undefined;
  readonly warn: (message: string, cause?: unknown) => void;
  readonly #url: string;
  readonly #tokens: TokenCache;
  readonly #quotas: Record<CallKind, Quota>;
  readonly #answers = new Set<Promise<unknown>>();
  readonly #sends = new Set<Promise<unknown>>();
  #hasWarnedOfWait = false;

  constructor(options: MeshOptions) {
    const ownUrl = baseOf(process?.env.ROLECAST_URL || "http://127.0.0.1:7480");
    this.#url = options.url === undefined ? ownUrl : baseOf(options.url);
    const env = this.#url === ownUrl ? process?.env : undefined;
    this.#tokens = new TokenCache(options.token ?? (env?.ROLECAST_TOKEN || undefined));
    this.program = options.program;
    this.timeoutMs = toMs(options.timeout ?? "30s");
    this.patienceMs = toMs(options.patience ?? "2s");
    // An address that a daemon has given this program is known to be right.
    const isSupervised = env?.ROLECAST_RUN !== undefined;
    this.streamPatienceMs = isSupervised ? Infinity : this.patienceMs;
    this.workerPatienceMs = isSupervised ? Infinity : (toMs(options.patience) ?? Infinity);
    this.connections = options.connections ?? (process === undefined ? 6 : 768);
    if (!(this.connections >= 4)) throw new RangeError("connections must be at least 4");
    this.#quotas = quotasOf(this.connections);
    this.warn = options.onWarning ?? warnOnConsole;
  }

  /** Makes a call, and retries it for as long as that is safe and the client has patience. */
  async call(call: Call): Promise<Answer> {
    const calling = this.#callWithRetries(call);
    if (isSend(call)) this.#sends.add(calling);
    try {
      return await calling;
    } finally {
      this.#sends.delete(calling);
    }
  }

  /** Makes a call whose response is a JSON object. */
  async json<T>(call: Call): Promise<T> {
    return parse(await this.call(call));
  }

  /** Reads the JSON object at a path. */
  lookUp<T>(path: string, signal: AbortSignal | undefined, query: Query = {}): Promise<T> {
    return this.json({ method: "GET", path, query, isRepeatable: true, signal });
  }

  /**
   * Sends a reply or the end of a job, and returns whether the node took it.
   *
   * A program that serves others continues when one of them has gone or the node has restarted,
   * so that is a warning and not an error. While `persists` is true, it waits for the node.
   */
  async answer(call: Call, what: string, persists = () => false): Promise<boolean> {
    const sending = this.#answer(call, what, persists);
    this.#answers.add(sending);
    try {
      return await sending;
    } finally {
      this.#answers.delete(sending);
    }
  }

  /** Waits for the replies that are in flight, and for a limited time for the sends. */
  async flush(): Promise<void> {
    const sent = new AbortController();
    void Promise.allSettled(this.#sends).then(() => sent.abort());
    await Promise.allSettled([...this.#answers, sleep(CLOSE_WITHIN_MS, sent.signal)]);
  }

  /** Sends a call once, and returns its successful response with the body unread. */
  async open(call: Call, silenceMs: number, waitedMs = 0): Promise<Exchange> {
    const { method, body, signal } = call;
    for (let isFirst = true; ; isFirst = false) {
      const issued = await this.#tokens.obtain(silenceMs, signal);
      const url = `${this.#url}${call.path}${searchOf(call, waitedMs, issued?.token)}`;
      const headers = headersOf(call, issued?.token);
      await pollSockets();
      signal?.throwIfAborted();
      const exchange = await Exchange.open({ method, url, headers, body, silenceMs, signal });
      const { status } = exchange;
      if (status >= 200 && status < 300) {
        this.#tokens.noteAccepted();
        return exchange;
      }
      if (status === 401) this.#tokens.discard(issued);
      const error = errorOfResponse(status, textOf(await exchange.readAll()));
      if (status !== 401) throw error;
      if (!(isFirst && this.#tokens.isRenewable && canResend(call)))
        throw this.#tokens.errorOf(error);
    }
  }

  async #callWithRetries(call: Call): Promise<Answer> {
    const began = now();
    const retry = new Retry(Math.min(call.patienceMs ?? Infinity, this.patienceMs));
    for (;;) {
      try {
        return await this.#attempt(call, began);
      } catch (error) {
        call.signal?.throwIfAborted();
        const isNotSent = error instanceof RolecastError && !error.mayHaveArrived;
        if (!(isNotSent || call.isRepeatable) || !canResend(call)) throw error;
        await sleep(retry.pauseAfter(error), call.signal);
      }
    }
  }

  async #attempt(call: Call, began: number): Promise<Answer> {
    const { kind = "short", timeoutMs = this.timeoutMs, signal } = call;
    const quota = kind === "own" ? undefined : this.#quotas[kind];
    const destination =
      call.destination ?? `${call.path} ${call.query?.to} ${call.query?.priority}`;
    const queuedMsMax = Math.min(timeoutMs, call.queuedMsMax ?? Infinity);
    signal?.throwIfAborted();
    const warnAfterMs = quota && queuedMsMax > this.timeoutMs ? this.timeoutMs : Infinity;
    const cancelWarning = after(warnAfterMs, () => this.#warnOfWait(call));
    const hasConnection = !quota || (await quota.acquire(destination, queuedMsMax, signal));
    cancelWarning();
    if (!hasConnection) {
      const message = `not sent: other calls used all connections for ${queuedMsMax} ms`;
      throw new NotSent(`${message}; make fewer at once, or raise connections`, { type: "busy" });
    }
    try {
      const graceMs = Math.max(GRACE_MS.min, Math.min(timeoutMs, GRACE_MS.max));
      const exchange = await this.open(call, timeoutMs + graceMs, now() - began);
      return { status: exchange.status, headers: exchange.headers, body: await exchange.readAll() };
    } finally {
      quota?.release(destination);
    }
  }

  /** The calls that hold the connections may depend on the one that waits, and then never end. */
  #warnOfWait(call: Call): void {
    if (this.#hasWarnedOfWait) return;
    this.#hasWarnedOfWait = true;
    this.warn(
      `a call to ${call.path} has waited ${this.timeoutMs} ms for a connection; if jobs wait for ` +
        "other jobs, this can be a deadlock: submit fewer at once, or raise connections",
    );
  }

  async #answer(call: Call, what: string, persists: () => boolean): Promise<boolean> {
    const patienceMs = call.timeoutMs ?? this.timeoutMs;
    for (;;) {
      try {
        await this.call({ kind: "answer", isRepeatable: true, patienceMs, ...call });
        return true;
      } catch (error) {
        if (!(error instanceof RolecastError)) throw error;
        if (error.isTemporary && canResend(call) && persists()) {
          await sleep(200);
          continue;
        }
        if (!error.isTemporary && error.status !== 404 && error.status !== 409) throw error;
        this.warn(`${what} was discarded: ${error.message}`);
        return false;
      }
    }
  }
}

/** Reads a response that is a JSON object. */
export function parse<T>(answer: Answer): T {
  const value = parseObject(textOf(answer.body));
  if (value === undefined) throw foreign("it does not send JSON");
  return value as T;
}

/** Escapes the name of a role, a queue or a consumer as one segment of a path. */
export function segment(name: string): string {
  if (typeof name !== "string" || name === "" || /\p{Cs}/u.test(name)) {
    throw malformed(`${JSON.stringify(name)} is not the name of a role or a queue`);
  }
  // A URL resolves these segments even if they are escaped, and would name another resource.
  if (name === "." || name === "..") throw malformed(`fetch cannot send the name "${name}"`);
  return encodeURIComponent(name);
}

function baseOf(address: string | URL): string {
  const url = new URL(address, globalThis.location?.href);
  if (!/^https?:$/.test(url.protocol) || url.username || url.password || url.search) {
    throw new TypeError("the URL of a node has the form http://HOST:PORT, with an optional path");
  }
  return `${url.origin}${url.pathname.replace(/\/+$/, "")}`;
}

/** Says whether a call delivers something, and does not wait for a worker or a job. */
function isSend({ method, kind = "short" }: Call): boolean {
  return method !== "GET" && (kind === "short" || kind === "request");
}

function canResend(call: Call): boolean {
  return call.body === undefined || call.body.length !== undefined;
}

function searchOf(call: Call, waitedMs: number, token: string | undefined): string {
  const search = new URLSearchParams();
  for (const [name, values] of Object.entries(call.query ?? {})) {
    for (const value of [values ?? []].flat()) search.append(name, String(value));
  }
  for (const [name, ms] of Object.entries(call.limits ?? {})) {
    // A limit of 0 has a meaning of its own, so no other limit may shrink to that.
    if (ms !== undefined) search.append(name, `${toSeconds(ms && Math.max(1, ms - waitedMs))}`);
  }
  // A visitor holds nothing, so the node refuses its program's name.
  if (isVisitorToken(token)) search.delete("program");
  const text = search.toString();
  return text && `?${text}`;
}

/** Returns no header that the call can do without, because a page needs permission for each. */
function headersOf(call: Call, token: string | undefined): Record<string, string> {
  const headers = { ...call.headers };
  if (token !== undefined) headers.authorization = `Bearer ${token}`;
  // The live page tells the programs of one machine apart by this.
  if (process !== undefined) headers["user-agent"] = `rolecast-typescript (pid ${process.pid})`;
  // `fetch` sends header values as Latin-1 and trims them, so all are form-encoded.
  if (call.body?.headers.length) {
    headers["rolecast-headers"] = new URLSearchParams(call.body.headers).toString();
  }
  return headers;
}

function warnOnConsole(message: string, cause?: unknown): void {
  console.warn("rolecast: %s", message, ...(cause === undefined ? [] : [cause]));
}
