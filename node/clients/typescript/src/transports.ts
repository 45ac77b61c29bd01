/** What carries the frames of a connection: a WebSocket, or a streaming GET with POSTs. */

import { readAll, textOf } from "./bytes.js";
import { describe, errorOfResponse, NotSent, RolecastError } from "./errors.js";
import { wholeFramesIn } from "./frames.js";
import {
  type Http,
  type HttpRequest,
  isConnectFailure,
  type Lookup,
  type NodeResponse,
  type Socket,
  withFetch,
  withOwnSockets,
} from "./http.js";
import { refusalOf } from "./releases.js";
import { isPage, nodeProcess } from "./runtime.js";
import { afterIfAlive, afterSilence, onAbort } from "./time.js";

/** An open way to a node. */
export interface Transport {
  readonly socket: Socket | undefined;
  /** If `send` makes a request: with what. The next message awaits its end to stay in order. */
  readonly http: Http | undefined;
  isOpen(): boolean;
  listen(onBytes: (bytes: Uint8Array) => void, onEnd: (why: unknown) => void): void;
  /** It rejects with `NotSent` if the node has not read the message. */
  send(message: Uint8Array): Promise<void> | undefined;
  close(): void;
}

/** Where and how to connect. */
export interface Endpoint {
  url: string;
  headers: Record<string, string>;
  lookup: Lookup | undefined;
  /** Whether the program's dispatcher is used: always, never, or else as a last resort. */
  proxy: boolean | undefined;
  /** Whether WebSocket is known not to pass. */
  isHttpOnly: boolean;
  /** After this time, a proxy is taken to ignore the handshake of WebSocket. */
  upgradeWithinMs: number;
  /** Ends the attempt, and closes its transport. */
  signal: AbortSignal;
}

/**
 * Says that a node can be reached with `http`, but that no connection passes the proxy.
 *
 * The proxy is to blame only if this program has a WebSocket to offer it.
 */
export class NoConnection extends NotSent {
  readonly http: Http;

  constructor(http: Http, { url, proxy }: Pick<Endpoint, "url" | "proxy">, why: string) {
    const lack = whyNoWebSocket(proxy);
    const needs = lack
      ? `WebSocket, but ${lack}; plain HTTP cannot replace it, because the proxy`
      : "a proxy that passes WebSocket on: the one";
    super(`listeners, workers and locks need ${needs} at ${url} ${why}`, { type: "no-affinity" });
    this.http = http;
  }
}

/** A WebSocket with what the package `ws` adds. */
interface AnyWebSocket extends WebSocket {
  on?(event: "upgrade", listener: (response: NodeResponse) => void): void;
  on?(event: "message", listener: (data: Uint8Array) => void): void;
  terminate?(): void;
}

type Connect = (url: string, endpoint: Endpoint) => AnyWebSocket;

const PATH = "/v1/connection";
const KEY = "rolecast-connection";
const OPEN = 1;
/** This is a guess. */
const FLOWS_WITHIN_MS = 1000;

let library: Promise<Connect | undefined> | undefined;
/** Why the package `ws` has not loaded. */
let libraryProblem: string | undefined;

/**
 * Opens the best transport that works.
 *
 * In Node.js, the platform's WebSocket and `fetch` obey the program's dispatcher. By default they
 * come last, since it may be a proxy, or have a certificate that the node requires.
 */
export async function openTransport(endpoint: Endpoint): Promise<Transport> {
  const platform = hasPlatformWebSocket() ? (url: string) => new WebSocket(url) : undefined;
  const openPlatform = (at: Endpoint) => openWith(platform, withFetch, at);
  if (!nodeProcess || endpoint.proxy) return openPlatform(endpoint);
  library ??= loadLibrary();
  const connect = (await library) ?? platform;
  const openOwn = () => openWith(connect, withOwnSockets, endpoint);
  if (endpoint.proxy === false) return openOwn();
  return openEither(
    openOwn,
    () => openBriefly(openPlatform, endpoint),
    (error) => !(error instanceof NoConnection || endpoint.signal.aborted),
  );
}

function hasPlatformWebSocket(): boolean {
  // The WebSocket of jsdom sends an origin that the node does not allow.
  return typeof WebSocket !== "undefined" && !(nodeProcess && isPage);
}

/** Says why `openTransport` cannot try WebSocket, and what to do about it. */
function whyNoWebSocket(proxy: boolean | undefined): string | undefined {
  if (hasPlatformWebSocket()) return undefined;
  if (!nodeProcess) return "this runtime has none";
  if (proxy) return "only the runtime's own obeys a proxy dispatcher";
  if (libraryProblem === undefined) return undefined;
  const remedy = "install it, and keep it out of a bundle, as with esbuild's --external:ws";
  return `the package ws has not loaded (${libraryProblem}): ${remedy}`;
}

/**
 * Gives up a last resort after the time for two handshakes, so that the next attempt is not late.
 *
 * Otherwise a dispatcher that never answers would hold it up.
 */
function openBriefly(
  open: (endpoint: Endpoint) => Promise<Transport>,
  endpoint: Endpoint,
): Promise<Transport> {
  const givingUp = new AbortController();
  const giveUp = () => givingUp.abort();
  onAbort(endpoint.signal, giveUp);
  const cancelTimer = afterSilence(2 * endpoint.upgradeWithinMs, giveUp);
  return open({ ...endpoint, signal: givingUp.signal }).finally(cancelTimer);
}

/** Opens a WebSocket, or else plain HTTP, whose response also says why a node cannot be used. */
function openWith(
  connect: Connect | undefined,
  http: Http,
  endpoint: Endpoint,
): Promise<Transport> {
  if (connect === undefined || endpoint.isHttpOnly) return openHttp(http, endpoint);
  return openEither(
    () => openWebSocket(connect, endpoint),
    () => openHttp(http, endpoint),
    (error) => !isConnectFailure(error) && !endpoint.signal.aborted,
  );
}

async function openEither(
  openBest: () => Promise<Transport>,
  openOther: () => Promise<Transport>,
  mayHelp: (error: unknown) => boolean,
): Promise<Transport> {
  try {
    return await openBest();
  } catch (error) {
    if (!mayHelp(error)) throw error;
    const other = await openOther().catch((otherError) => {
      // A response says more than the lack of one.
      throw otherError instanceof RolecastError ? otherError : (error ?? otherError);
    });
    // The first may have failed only because the node was not back yet.
    const best = await openBest().catch(() => undefined);
    if (best) other.close();
    return best ?? other;
  }
}

/** Node.js gets `ws` even if it has a WebSocket of its own, which would keep the process alive. */
async function loadLibrary(): Promise<Connect | undefined> {
  try {
    const { WebSocket: Ws } = await import(/* webpackIgnore: true */ "ws");
    if (!Ws) throw new Error("it exports no WebSocket");
    return (url, { headers, lookup }) => new Ws(url, { headers, lookup, perMessageDeflate: false });
  } catch (error) {
    // The package is optional.
    libraryProblem = describe(error).split("\n")[0];
    return undefined;
  }
}

async function openWebSocket(connect: Connect, endpoint: Endpoint): Promise<Transport> {
  const webSocket = connect(endpoint.url.replace(/^http/, "ws") + PATH, endpoint);
  const close = () => (webSocket.terminate ? webSocket.terminate() : webSocket.close());
  const cancelTimer = afterSilence(endpoint.upgradeWithinMs, close);
  let socket: Socket | undefined;
  webSocket.on?.("upgrade", (response) => {
    socket = response.socket;
  });
  await new Promise((resolve, reject) => {
    webSocket.onopen = resolve;
    webSocket.onerror = (event) => reject((event as ErrorEvent).error);
    webSocket.onclose = () => reject();
    onAbort(endpoint.signal, close);
  }).finally(cancelTimer);
  return {
    socket,
    http: undefined,
    isOpen: () => webSocket.readyState === OPEN,
    listen(onBytes, onEnd) {
      webSocket.onclose = () => onEnd("it was closed");
      if (webSocket.on) return webSocket.on("message", onBytes);
      webSocket.binaryType = "arraybuffer";
      webSocket.onmessage = ({ data }) => onBytes(new Uint8Array(data));
    },
    send: (message) => void webSocket.send(message as Uint8Array<ArrayBuffer>),
    close,
  };
}

async function openHttp(http: Http, endpoint: Endpoint): Promise<Transport> {
  const url = endpoint.url + PATH;
  const closing = new AbortController();
  const { signal } = closing;
  const { lookup } = endpoint;
  onAbort(endpoint.signal, () => closing.abort());
  const get: HttpRequest = { method: "GET", headers: endpoint.headers, lookup, signal };
  const causeOf = (error: unknown) =>
    signal.reason instanceof NoConnection ? signal.reason : error;
  const watch = () => watchForBuffering(http, endpoint, get, closing);
  const noteHead = watch();
  const response = await http(url, get)
    .finally(noteHead)
    .catch((error) => {
      throw causeOf(error);
    });
  const key = response.headers.get(KEY);
  if (key === undefined) {
    const error = errorOfResponse(response.status, textOf(await readAll(response.body)));
    throw refusalOf(endpoint.url, error);
  }
  const headers = { ...endpoint.headers, [KEY]: key };
  let bodyBytesMax = Infinity;
  const send = async (body: Uint8Array): Promise<void> => {
    const firstBytes = wholeFramesIn(body, bodyBytesMax);
    const first = body.subarray(0, firstBytes);
    const posted = await http(url, { method: "POST", headers, body: first, lookup, signal });
    const text = textOf(await readAll(posted.body));
    if (posted.status === 413 && wholeFramesIn(first, 0) < firstBytes) {
      // A proxy's limit for bodies must not fail short calls that travel together.
      bodyBytesMax = firstBytes / 2;
      return send(body);
    }
    if (posted.status !== 204) throw errorOfResponse(posted.status, text);
    if (firstBytes === body.length) return;
    await send(body.subarray(firstBytes)).catch((error) => {
      throw new Error(`only a part was read: ${describe(error)}`);
    });
  };
  return {
    socket: response.socket,
    http,
    isOpen: () => !signal.aborted,
    async listen(onBytes, onEnd) {
      const noteFlow = watch();
      try {
        for await (const piece of response.body) {
          noteFlow();
          onBytes(piece);
        }
        onEnd("it was closed");
      } catch (error) {
        onEnd(causeOf(error));
      }
    },
    send,
    close: () => closing.abort(),
  };
}

/** Ends a GET that stays silent although a later request gets its response. The result ends the watch. */
function watchForBuffering(
  http: Http,
  endpoint: Endpoint,
  get: HttpRequest,
  closing: AbortController,
): () => void {
  let isFlowing = false;
  const probe = async () => {
    if (isFlowing) return;
    const { status, body } = await http(`${endpoint.url}/v1/node`, get);
    await readAll(body);
    const giveUp = () => {
      const why = "buffers responses: in nginx, set proxy_buffering off";
      if (!isFlowing && status < 500) closing.abort(new NoConnection(http, endpoint, why));
    };
    afterSilence(FLOWS_WITHIN_MS, giveUp, afterIfAlive);
  };
  afterSilence(FLOWS_WITHIN_MS, () => probe().catch(() => {}), afterIfAlive);
  return () => {
    isFlowing = true;
  };
}
