/** The settings of a client, and the kinds of calls that its parts make. */

import { type Batch, type Call, canResend, parse, type Query } from "./call.js";
import { Dialer } from "./dialer.js";
import { type Duration, toMs } from "./durations.js";
import { RolecastError, StreamEnded } from "./errors.js";
import type { Credit } from "./frames.js";
import type { Answer } from "./link.js";
import { checkNames, checkTypes, type OptionType, type OptionTypes } from "./options.js";
import { Publisher } from "./publisher.js";
import { env, nodeProcess, refusePrerender, scriptName } from "./runtime.js";
import { Scheduler } from "./scheduler.js";
import { CLOSE_WITHIN_MS, Condition, sleep } from "./time.js";
import { type Token, TokenCache } from "./token.js";

/** The URL of a node, or those of several: as a list, or with commas between them. */
export type Addresses = string | URL | readonly (string | URL)[];

/** The settings of a client. */
export interface MeshOptions {
  /** Nodes that run with `--http`, tried in turn: by default `ROLECAST_URL`, or `rolecast dev`. */
  url?: Addresses | undefined;
  /** Tries the URLs in a random order, so that clients with the same list spread over the nodes. */
  shuffle?: boolean | undefined;
  /**
   * In Node.js, whether to connect through undici's global dispatcher, such as a `ProxyAgent`:
   * always, never, or by default when the node cannot be reached directly.
   */
  proxy?: boolean | undefined;
  /** The node's token, or a function that gets one. For the default URL, it is `ROLECAST_TOKEN`. */
  token?: Token | undefined;
  /**
   * A name that all processes of this program share, with which its listeners hand over. A
   * listener's role is then held for 30 s after its end, and the next listener with that name gets
   * the messages that were not handled.
   */
  program?: string | undefined;
  /**
   * The timeout of messages and requests that do not set their own. By default it is 30 s, and a
   * long payload may take as long as its transfer advances.
   */
  timeout?: Duration | undefined;
  /** For how long a call that delivered nothing is retried; 2 s by default. */
  patience?: Duration | undefined;
  /**
   * How many calls may be in flight: 1,536 by default, and 384 in a browser. Further calls wait.
   * All share one connection. Streams, workers, replies and leases do not count.
   */
  connections?: number | undefined;
  /** With false, SIGTERM is left to the program, which calls `drain` or `close` when it chooses. */
  drainOnSigterm?: boolean | undefined;
  /** Gets what no call can report, such as lost messages and failed jobs; `console.warn` by default. */
  onWarning?: ((message: string, cause?: unknown) => void) | undefined;
}

const OPTIONS: OptionTypes<MeshOptions> = {
  url: "other",
  shuffle: "boolean",
  proxy: "boolean",
  token: "string or function",
  program: "string",
  timeout: "other",
  patience: "other",
  connections: "number",
  drainOnSigterm: "boolean",
  onWarning: "function",
};
/** A node admits 4,096 calls that wait, and 512 open calls of a visitor. */
const CALLS_MAX = nodeProcess ? 1536 : 384;
const ANSWER_AGAIN_AFTER_MS = 200;

/** Makes the calls of one client. */
export class Caller {
  readonly timeoutMs: number;
  readonly hasDefaultTimeout: boolean;
  readonly patienceMs: number;
  /** How long a stream waits for a node that it has never reached. */
  readonly streamPatienceMs: number;
  /** The same for a worker or a ticket. */
  readonly workerPatienceMs: number;
  /** The name under which its listeners hand over to their successors, if they do. */
  readonly program: string | undefined;
  readonly callsMax: number;
  readonly drainsOnSigterm: boolean;
  readonly warn: (message: string, cause?: unknown) => void;
  readonly dialer: Dialer;
  readonly publisher = new Publisher((call) => this.#run(call));
  readonly #scheduler: Scheduler;
  readonly #answered = new Condition();
  readonly #warnedOf = new Set<string>();
  #answers = 0;
  #outageAfter: number | undefined;

  constructor(options: MeshOptions) {
    this.warn = options.onWarning ?? warnOnConsole;
    this.warnOfOptions("new Mesh", options, OPTIONS);
    const ownUrls = urlsOf(env.ROLECAST_URL || "http://127.0.0.1:7480");
    const urls = options.url === undefined ? ownUrls : urlsOf(options.url);
    const ownEnv = urls.every((url) => ownUrls.includes(url)) ? env : {};
    this.program = options.program;
    this.timeoutMs = toMs(options.timeout ?? "30s");
    this.hasDefaultTimeout = options.timeout === undefined;
    this.patienceMs = toMs(options.patience ?? "2s");
    // An address that a daemon has given this program is known to be right.
    const isSupervised = ownEnv.ROLECAST_RUN !== undefined;
    this.streamPatienceMs = isSupervised ? Infinity : this.patienceMs;
    this.workerPatienceMs = isSupervised ? Infinity : (toMs(options.patience) ?? Infinity);
    this.callsMax = options.connections ?? CALLS_MAX;
    if (!(this.callsMax >= 4)) throw new RangeError("connections must be at least 4");
    this.drainsOnSigterm = options.drainOnSigterm ?? true;
    const tokens = new TokenCache(options.token ?? (ownEnv.ROLECAST_TOKEN || undefined));
    const program = options.program ?? (env.ROLECAST_PROGRAM || scriptName());
    this.dialer = new Dialer(
      options.shuffle ? shuffled(urls) : urls,
      tokens,
      program,
      options.proxy,
    );
    this.#scheduler = new Scheduler(this, this.dialer);
  }

  /** Makes a call, and retries it for as long as that is safe and the client has patience. */
  call(call: Call): Promise<Answer> {
    this.publisher.flush();
    return this.#run(call);
  }

  /** Opens a stream once, and returns the error with which it has ended. */
  stream(call: Call, credit: Credit, onBatch: (batch: Batch) => void): Promise<unknown> {
    const stream = { credit, onBatch };
    return this.call({
      ...call,
      stream,
      kind: "unlimited",
      timeoutMs: Infinity,
      patienceMs: 0,
    }).then(
      () => new StreamEnded("the node ended the stream", { type: "cut-off" }),
      (error) => error,
    );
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
  async answer(
    answer: Pick<
      Call,
      "path" | "body" | "headers" | "via" | "needsNode" | "isUnhurried" | "timeoutMs"
    >,
    what: string,
    persists?: () => boolean,
  ): Promise<boolean> {
    const { path, body, via, needsNode = true, isUnhurried, timeoutMs = this.timeoutMs } = answer;
    const call: Call = {
      method: "POST",
      path,
      body,
      headers: answer.headers,
      via,
      needsNode,
      isUnhurried,
      timeoutMs,
      patienceMs: timeoutMs,
      kind: "unlimited",
      isRepeatable: true,
    };
    for (;;) {
      this.#answers++;
      try {
        await this.call(call);
        return true;
      } catch (error) {
        if (!(error instanceof RolecastError)) throw error;
        if (!error.isTemporary && error.status !== 404 && error.status !== 409) throw error;
        if (!(error.isTemporary && canResend(call) && persists?.())) {
          this.warn(`${what} was discarded: ${error.message}`);
          return false;
        }
        await sleep(ANSWER_AGAIN_AFTER_MS);
      } finally {
        if (--this.#answers === 0) this.#answered.notify();
      }
    }
  }

  /** Waits for the replies that are in flight, and for a limited time for the sends. */
  async flush(): Promise<void> {
    this.publisher.flush();
    const answered = this.#answered.until(() => this.#answers === 0);
    const unfinished = await this.#scheduler.awaitSends(CLOSE_WITHIN_MS);
    if (unfinished > 0) {
      this.warn(
        `close leaves ${unfinished} messages, requests or jobs unfinished; ` +
          "they may be lost if the program exits without awaiting them",
      );
    }
    await answered;
  }

  /** Warns of an unknown option, where programs that pass one have to keep working. */
  warnOfOptions(method: string, options: object, known: Record<string, OptionType>): void {
    checkTypes(options, known);
    try {
      checkNames(method, options, known);
    } catch (error) {
      this.warnOnce(method, (error as TypeError).message);
    }
  }

  /** Warns once until the next connection, since a program may have thousands of streams. */
  warnOfOutage(message: string): void {
    if (this.#outageAfter !== this.dialer.generation || this.dialer.isConnected) this.warn(message);
    this.#outageAfter = this.dialer.generation;
  }

  /** Warns of a mistake that a program would repeat with every call. */
  warnOnce(topic: string, message: string): void {
    if (this.#warnedOf.has(topic)) return;
    this.#warnedOf.add(topic);
    this.warn(message);
  }

  #run(call: Call): Promise<Answer> {
    if (refusePrerender) return refusePrerender().then(() => this.#scheduler.run(call));
    return this.#scheduler.run(call);
  }
}

function urlsOf(addresses: Addresses): string[] {
  const list =
    typeof addresses === "string"
      ? addresses.split(",").filter((text) => text.trim())
      : [addresses].flat();
  if (list.length === 0) throw new TypeError("the list of URLs is empty");
  return list.map(baseOf);
}

function shuffled(urls: string[]): string[] {
  const rest = [...urls];
  return urls.flatMap(() => rest.splice(Math.floor(Math.random() * rest.length), 1));
}

function baseOf(address: string | URL): string {
  const form = "the URL of a node has the form http://HOST:PORT, with an optional path";
  const base = globalThis.location?.href;
  if (base === undefined && !String(address).includes("://")) {
    throw new TypeError(`${form}, and not ${address}`);
  }
  const url = new URL(address, base);
  if (!/^https?:$/.test(url.protocol) || url.username || url.password || url.search) {
    throw new TypeError(form);
  }
  return `${url.origin}${url.pathname.replace(/\/+$/, "")}`;
}

function warnOnConsole(message: string, cause?: unknown): void {
  console.warn("rolecast: %s", message, ...(cause === undefined ? [] : [cause]));
}
