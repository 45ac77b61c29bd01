/**
 * One HTTP request, for a client without WebSocket.
 *
 * In Node.js the client prefers its own sockets. Those of `fetch` keep the process alive and are
 * shared with the program, so that a renewal could wait behind the program's own requests.
 */

import { piecesOf } from "./bytes.js";
import { builtin } from "./runtime.js";
import { onAbort } from "./time.js";

/** What to send. A redirect is never followed. */
export interface HttpRequest {
  method: string;
  headers: Record<string, string>;
  body?: Uint8Array | undefined;
  lookup?: Lookup | undefined;
  signal: AbortSignal;
}

/** A response whose body is unread. */
export interface HttpResponse {
  status: number;
  headers: Map<string, string>;
  body: AsyncIterable<Uint8Array>;
  socket?: Socket;
}

/** Sends a request, and waits for the head of its response. */
export type Http = (url: string, request: HttpRequest) => Promise<HttpResponse>;

/** A socket of Node.js, which keeps the process alive between `ref` and `unref`. */
export interface Socket {
  ref(): void;
  unref(): void;
}

/** The part of Node's `IncomingMessage` that the client uses. */
export interface NodeResponse extends AsyncIterable<Uint8Array> {
  statusCode: number;
  headers: Record<string, string>;
  socket: Socket;
}

/** Resolves a name, as `dns.lookup` does. */
export type Lookup = (
  name: string,
  options: { all?: boolean },
  done: (error: unknown, found?: Address[] | string, family?: number) => void,
) => void;

interface Address {
  address: string;
  family: number;
}

interface NodeHttp {
  Agent: new (options: object) => object;
  request(url: string, options: object, onResponse: (response: NodeResponse) => void): NodeRequest;
}

interface NodeRequest {
  on(event: "error" | "close", listener: (error: unknown) => void): NodeRequest;
  end(body: Uint8Array | undefined): void;
  destroy(): void;
}

/** Servers close an idle socket after 5 s at the earliest, and a request must not race with that. */
const KEEP_ALIVE_MS = 4000;
const HEAD_BYTES_MAX = 64 << 10;
const CONNECT_CODES = /CONNECT_TIMEOUT|CERT|UNABLE_TO_|ERR_SSL_WRONG_VERSION_NUMBER/;

const agents: { http?: object; https?: object } = {};

/** Says whether a test has replaced `fetch`. The mocks of Jest, Vitest and `node:test` have a `mock`. */
export function isFetchMocked(): boolean {
  const { mock, isSinonProxy } = Object(globalThis.fetch);
  return Boolean(mock || isSinonProxy);
}

/** Is an {@link Http} with sockets of its own, in Node.js. */
export function withOwnSockets(url: string, request: HttpRequest): Promise<HttpResponse> {
  const scheme = url.startsWith("https") ? "https" : "http";
  const http = builtin<NodeHttp>(scheme);
  if (http === undefined) return withFetch(url, request);
  agents[scheme] ??= new http.Agent({ keepAlive: true, timeout: KEEP_ALIVE_MS });
  const { method, headers, lookup, signal } = request;
  const options = { method, headers, lookup, agent: agents[scheme], maxHeaderSize: HEAD_BYTES_MAX };
  return new Promise((resolve, reject) => {
    const sent = http.request(url, options, (body) => {
      const { statusCode: status, socket } = body;
      resolve({ status, headers: new Map(Object.entries(body.headers)), body, socket });
    });
    const unsubscribe = onAbort(signal, () => sent.destroy());
    sent.on("error", reject).on("close", unsubscribe).end(request.body);
  });
}

/** Skips so many of a name's addresses. Node.js would never get past one that accepts and hangs. */
export function lookupFrom(skipped: number): Lookup | undefined {
  const dns = builtin<{ lookup: Lookup }>("dns");
  if (dns === undefined || skipped === 0) return undefined;
  return (name, options, done) =>
    dns.lookup(name, { ...options, all: true }, (error, found) => {
      if (!Array.isArray(found)) return done(error);
      const first = skipped % found.length;
      if (options.all) done(error, [...found.slice(first), ...found.slice(0, first)]);
      else done(error, found[first]?.address, found[first]?.family);
    });
}

/** Says whether a request is known to have failed before it was written. A browser does not tell. */
export function isConnectFailure(error: unknown): boolean {
  const { cause, errors, syscall, code } = Object(error);
  if (errors?.length) return errors.every(isConnectFailure);
  if (syscall === "connect" || syscall === "getaddrinfo" || CONNECT_CODES.test(code)) return true;
  return cause !== undefined && isConnectFailure(cause);
}

/** Is an {@link Http} with the program's `fetch`. */
export async function withFetch(url: string, request: HttpRequest): Promise<HttpResponse> {
  // Browsers have a cache, and frameworks such as Next.js add one.
  const init = { ...request, cache: "no-store", redirect: "manual" } as RequestInit;
  const { status, headers, body } = await fetch(url, init);
  return { status, headers: new Map(headers), body: piecesOf(body) };
}
