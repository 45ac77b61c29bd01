/** What a call to a node consists of, and how it is written as a request. */

import { textOf } from "./bytes.js";
import { foreign, malformed, parseObject, type RolecastError } from "./errors.js";
import { type Credit, encodeBatch, type Item } from "./frames.js";
import type { Answer, Link, Request } from "./link.js";
import type { Body } from "./payload.js";
import type { Instant } from "./time.js";

/** The parameters of a call. An undefined one is left out, and a list repeats its parameter. */
export type Query = Record<string, string | number | boolean | string[] | undefined>;

/**
 * What a call waits for: the node alone (`short`), the holders of a role (`request`), or a worker
 * (`result`). Each of these has a limit for its calls in flight. Other calls depend on those that
 * are `unlimited`, and an `urgent` one also passes them on the connection.
 */
export type CallKind = "short" | "request" | "result" | "unlimited" | "urgent";

/** A call to a node. */
export interface Call {
  method: "GET" | "POST" | "DELETE";
  path: string;
  query?: Query;
  /** Further parameters, unless the client turns out to be a visitor, which holds nothing. */
  holderQuery?: Query | undefined;
  /** The parameters, in milliseconds, that count from when the program made its call. */
  limits?: { timeout?: number | undefined; deadline?: number | undefined; wait?: number };
  /** The result of `targetOf` for a call that has not waited, if it is known. */
  target?: string | undefined;
  body?: Body | undefined;
  headers?: Record<string, string> | undefined;
  /** How long the node may take; by default the client's timeout. */
  timeoutMs?: number;
  /** Whether it goes to a role, and the program has set no timeout. */
  hasDefaultTimeout?: boolean;
  /** For how long it is retried, if that is less than the client's patience. */
  patienceMs?: number;
  /** Whether it may arrive twice without harm. */
  isRepeatable?: boolean;
  /** `short` by default. */
  kind?: CallKind;
  /** Calls with the same destination are sent in the order in which they were made. */
  destination?: string | undefined;
  /** Whether it fails rather than arrive after a later such call to its destination. */
  isOrdered?: boolean;
  /** How long it may wait for its turn, if that is less than `timeoutMs`. */
  queuedMsMax?: number;
  /** The link to use while that is open, because the call concerns something at its node. */
  via?: Link | undefined;
  /**
   * With true, every node but that of `via` would answer that the call's subject is gone, so the
   * client looks for that node. With false, any node can serve the call, so it follows a failover.
   */
  needsNode?: boolean;
  /** Asked when the call is written: whether the node may delay a success, which nobody awaits. */
  isUnhurried?: (() => boolean) | undefined;
  /** Makes the call a stream. */
  stream?: { credit: Credit; onBatch(batch: Batch): void };
  /** The calls that it stands for. They get its results, and its own promise can only reject. */
  parts?: Parts;
  signal?: AbortSignal | undefined;
}

/** Calls of the program that travel as one. */
export interface Parts {
  readonly count: number;
  /**
   * Resolves the calls that have succeeded according to a response, and returns the others, in
   * order. Without a response, it returns all. It throws if the response is not a node's.
   */
  split(answer?: Answer): Part[];
}

/** One of those calls, which goes on by itself. */
export interface Part extends Resolvers {
  call: Call;
  /** Its place among all parts. */
  index: number;
  /** What the response has said about it. */
  error: RolecastError | undefined;
}

/** Where the outcome of a call goes. */
export interface Resolvers {
  resolve(answer: Answer): void;
  reject(reason: unknown): void;
}

/** What has arrived on a stream. */
export interface Batch {
  items: Item[];
  bytes: number;
  link: Link;
  /** If it has come after a silence: when that began. The batch may be so old. */
  delayedSince: Instant | undefined;
  /** Adds to the stream's credit, unless the stream has ended. */
  grant(credit: Credit): void;
}

/** The part of its timeout that a call may wait without telling the node. */
const NEGLIGIBLE_WAIT = 1 / 100;

/** A shorter body does not explain a timeout. */
const TRANSFER_BYTES_MIN = 32 * 1024;

/** Says whether the timeout is left to the node, which sees whether a long body advances. */
export function isTimedByNode({ hasDefaultTimeout, body }: Call, link: Link): boolean {
  if (!hasDefaultTimeout || body === undefined || !link.hasHeartbeats) return false;
  return (body.length ?? Infinity) >= TRANSFER_BYTES_MIN;
}

/** Says whether a call goes to the next node once the client has left a node that is cut off. */
export function followsFailover({ via, needsNode }: Call): boolean {
  return via === undefined || needsNode === false;
}

/** Writes a call that the program made `waitedMs` ago. */
export function requestOf(call: Call, link: Link, waitedMs: number): Request {
  if (call.holderQuery !== undefined && !link.isVisitor) {
    const { holderQuery, ...rest } = call;
    return requestOf({ ...rest, query: { ...call.query, ...holderQuery } }, link, waitedMs);
  }
  const { method, body } = call;
  const isPrompt = waitedMs < (call.timeoutMs ?? 0) * NEGLIGIBLE_WAIT;
  const target = isTimedByNode(call, link)
    ? targetOf({ ...call, limits: {} }, 0)
    : (isPrompt && call.target) || targetOf(call, Math.floor(waitedMs));
  const headers = body?.headers.length
    ? { ...call.headers, "rolecast-headers": new URLSearchParams(body.headers).toString() }
    : call.headers;
  return {
    method,
    target,
    headers,
    body,
    isUrgent: call.kind === "urgent",
    isUnhurried: call.isUnhurried,
    isMovable: call.isRepeatable === true && followsFailover(call) && canResend(call),
    credit: call.stream?.credit,
  };
}

/** Returns the path of a call with its parameters. */
export function targetOf({ path, query, limits }: Call, waitedMs: number): string {
  if (query === undefined && limits === undefined) return path;
  const search = new URLSearchParams();
  for (const name in query) {
    const value = query[name];
    if (Array.isArray(value)) for (const item of value) search.append(name, item);
    else if (value !== undefined && value !== null) search.append(name, String(value));
  }
  for (const [name, ms] of Object.entries(limits ?? {})) {
    if (ms !== undefined) search.append(name, secondsLeft(ms, waitedMs));
  }
  const text = search.toString();
  return text ? `${path}?${text}` : path;
}

/** Writes the rest of a limit as the node reads it. */
export function secondsLeft(limitMs: number, waitedMs: number): string {
  // A limit of 0 has a meaning of its own, so no other limit may shrink to that.
  return `${limitMs && Math.max(1, Math.round(limitMs - waitedMs)) / 1000}`;
}

/** Gives a call a batch as its body, from the JSON of the items and their payloads, and returns it. */
export function setBatch(call: Call, items: string[], payloads: Uint8Array[]): Uint8Array {
  const data = encodeBatch(items, payloads);
  call.body = { data, length: data.length, headers: [] };
  call.headers = { "content-type": "application/vnd.rolecast.batch" };
  return data;
}

/** Says whether a call's body can be read again, which a stream cannot. */
export function canResend(call: Call): boolean {
  return call.body === undefined || call.body.length !== undefined;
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
  if (name === "." || name === "..") throw malformed(`a URL cannot have the name "${name}"`);
  return encodeURIComponent(name);
}
