/** What carries the frames of a connection: a WebSocket, or a streaming GET with POSTs. */

import { readAll, textOf } from "./bytes.js";
import { errorOfResponse, NotSent } from "./errors.js";
import { httpRequest, isConnectFailure, type NodeResponse, type Socket } from "./http.js";
import { isPage, nodeProcess } from "./runtime.js";
import { afterSilence, onAbort } from "./time.js";

/** An open way to a node. */
export interface Transport {
  readonly socket: Socket | undefined;
  /** Whether `send` makes a request, whose end the next message has to await to stay in order. */
  readonly isHttp: boolean;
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
  /** After this time, a proxy is taken to ignore the handshake of WebSocket. */
  upgradeWithinMs: number;
  /** Ends the attempt, and closes its transport. */
  signal: AbortSignal;
}

/** A WebSocket with what the package `ws` adds. */
interface AnyWebSocket extends WebSocket {
  on?(event: "upgrade", listener: (response: NodeResponse) => void): void;
  on?(event: "message", listener: (data: Uint8Array) => void): void;
  terminate?(): void;
}

type Connect = (url: string, headers: Record<string, string>) => AnyWebSocket;

const PATH = "/v1/connection";
const KEY = "rolecast-connection";
const OPEN = 1;

let library: Promise<Connect | undefined> | undefined;

/** Opens a WebSocket, or else plain HTTP, whose response also says why a node cannot be used. */
export async function openTransport(endpoint: Endpoint): Promise<Transport> {
  library ??= loadWebSocket();
  const connect = await library;
  if (connect === undefined) return openHttp(endpoint);
  try {
    return await openWebSocket(connect, endpoint);
  } catch (error) {
    if (isConnectFailure(error) || endpoint.signal.aborted) throw error;
  }
  const http = await openHttp(endpoint);
  // The handshake may have failed only because the node was not back yet.
  const upgraded = await openWebSocket(connect, endpoint).catch(() => undefined);
  if (upgraded) http.close();
  return upgraded ?? http;
}

/** Node.js gets `ws` even if it has a WebSocket of its own, which would keep the process alive. */
async function loadWebSocket(): Promise<Connect | undefined> {
  if (nodeProcess) {
    try {
      // @ts-expect-error Its types would bring all of Node's into a package that browsers use too.
      const { WebSocket: Ws } = await import(/* webpackIgnore: true */ "ws");
      if (Ws) return (url, headers) => new Ws(url, { headers, perMessageDeflate: false });
    } catch {
      // The package is optional.
    }
    // The WebSocket of jsdom sends an origin that the node does not allow.
    if (isPage) return undefined;
  }
  return typeof WebSocket === "undefined" ? undefined : (url) => new WebSocket(url);
}

async function openWebSocket(connect: Connect, endpoint: Endpoint): Promise<Transport> {
  const webSocket = connect(endpoint.url.replace(/^http/, "ws") + PATH, endpoint.headers);
  const close = () => (webSocket.terminate ? webSocket.terminate() : webSocket.close());
  const cancelTimer = afterSilence(endpoint.upgradeWithinMs, close);
  let socket: Socket | undefined;
  webSocket.on?.("upgrade", (response) => {
    socket = response.socket;
  });
  await new Promise((resolve, reject) => {
    webSocket.onopen = resolve;
    webSocket.onerror = (event) => reject((event as ErrorEvent).error);
    webSocket.onclose = reject;
    onAbort(endpoint.signal, close);
  }).finally(cancelTimer);
  return {
    socket,
    isHttp: false,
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

async function openHttp(endpoint: Endpoint): Promise<Transport> {
  const url = endpoint.url + PATH;
  const closing = new AbortController();
  const { signal } = closing;
  onAbort(endpoint.signal, () => closing.abort());
  const response = await httpRequest(url, { method: "GET", headers: endpoint.headers, signal });
  const key = response.headers.get(KEY);
  if (key === undefined) {
    throw refusalOf(endpoint.url, response.status, textOf(await readAll(response.body)));
  }
  const headers = { ...endpoint.headers, [KEY]: key };
  return {
    socket: response.socket,
    isHttp: true,
    isOpen: () => !signal.aborted,
    async listen(onBytes, onEnd) {
      try {
        for await (const piece of response.body) onBytes(piece);
        onEnd("it was closed");
      } catch (error) {
        onEnd(error);
      }
    },
    async send(body) {
      const posted = await httpRequest(url, { method: "POST", headers, body, signal });
      const text = textOf(await readAll(posted.body));
      if (posted.status !== 204) throw errorOfResponse(posted.status, text);
    },
    close: () => closing.abort(),
  };
}

function refusalOf(url: string, status: number, body: string): NotSent {
  const error = errorOfResponse(status, body);
  if (error.type !== "not-found" && error.type !== "unauthorized") {
    return new NotSent(error.message, error);
  }
  const message = `the node at ${url} is too old for this client, which needs release 0.1.4`;
  return new NotSent(`${message}: upgrade the nodes first`, { type: "needs-upgrade", status });
}
