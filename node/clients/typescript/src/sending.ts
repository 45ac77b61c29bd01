/** Messages, batches and requests: their options and their results. */

import { bytesOf } from "./bytes.js";
import { type Call, parse, type Query, secondsLeft, segment, setBatch } from "./call.js";
import type { Caller } from "./caller.js";
import { type Duration, type Moment, toDelay, toMs, toSeconds } from "./durations.js";
import type { Problem } from "./errors.js";
import { headersOfReply, type MessageHeaders } from "./headers.js";
import { checkOptions, checkTypes, type OptionTypes } from "./options.js";
import {
  type Body,
  bodyOf,
  borrowedBodyOf,
  contentOf,
  type Payload,
  Received,
  viewOf,
  type WirePayload,
} from "./payload.js";
import { isBatchable } from "./publisher.js";
import { allSent, outcomesOf, type Sent, sentOf, type WireSent } from "./sent.js";
import type { Abortable } from "./time.js";

/** Which holders of a role a call is for, and how long it may take. */
export interface RoleOptions extends Abortable {
  /** How long the call may take; by default the client's timeout. */
  timeout?: Duration | undefined;
  /** The name may end with `*`, and then stands for every role with that prefix. */
  pattern?: boolean | undefined;
  /** Refuses a name with `*`, which is the default. */
  exact?: boolean | undefined;
  /** Only the holders in this site. */
  site?: string | undefined;
  /** Only the holders on this host. */
  host?: string | undefined;
  /** The name is that of a service, and not of a role. */
  service?: boolean | undefined;
  /** With `service`: only this instance on each host. */
  instance?: number | undefined;
}

/** The options of `requestAll`. */
export interface RequestAllOptions extends RoleOptions {
  /** The message's headers. */
  headers?: MessageHeaders | undefined;
}

/** The options of `request`. */
export interface RequestOptions extends RequestAllOptions {
  /** The id of the node that is to get it. A message also takes `"one"`, for any one holder. */
  to?: string | undefined;
  /** For one holder: one in this site, as long as there is any. */
  preferSite?: string | undefined;
  /** For one holder: always the same node for this key, as long as it holds the role. */
  sticky?: string | undefined;
}

/** The options of `publishMany`. */
export interface PublishManyOptions extends RoleOptions {
  /** Waits until the holders have acknowledged the message, or for the outcome of a kept one. */
  ack?: boolean | undefined;
}

/** The options of `publish`. */
export interface PublishOptions extends PublishManyOptions, RequestAllOptions {}

/** How a message or a job is stored on disk. */
export interface KeepOptions {
  /** Stores it until it is processed, for at most this long. */
  keep?: Duration | undefined;
  /** If it is kept: delivers it only after this time. */
  delay?: Moment | undefined;
  /** If it is kept: removes the earlier messages with the same key. */
  replace?: boolean | undefined;
}

/** What identifies a kept message. */
export interface KeptIdentity {
  /** A message whose id is stored already is not stored again. */
  id?: string | undefined;
  /** The key by which `last` and `replace` find the message. */
  key?: string | undefined;
  /** The messages of one group run one at a time and in order. */
  group?: string | undefined;
}

/** The options of `sendMany`. */
export interface SendManyOptions extends PublishManyOptions, KeepOptions {
  /** With `keep`: the message stays stored after its consumers have finished. */
  history?: boolean | undefined;
}

/** The options of `send`. */
export interface SendOptions extends SendManyOptions, RequestOptions, KeptIdentity {
  /** Every holder sees the role's messages in the same order. */
  order?: "total" | undefined;
}

/** A message of a batch. */
export interface Outgoing extends KeptIdentity {
  /** Text, bytes, or a value for JSON. A batch takes no stream and no `Blob`. */
  payload?: Payload;
  /** The message's headers. */
  headers?: MessageHeaders | undefined;
}

/** The reply to a request. */
export class Reply extends Received {
  /** The node that replied. */
  readonly node: string;
  /** The reply's headers. */
  readonly headers: MessageHeaders;

  constructor(wire: WireReply) {
    super(contentOf(wire));
    this.node = wire.node;
    this.headers = wire.headers ?? {};
  }
}

/** A holder that did not reply to `requestAll`. */
export interface NoReply {
  /** The holder's node. */
  node: string;
  /** What happened, as a sentence. */
  problem: string;
  /** Whether the holder may have received the request and acted on it. */
  mayHaveArrived: boolean;
}

interface WireReply extends WirePayload {
  node: string;
  headers?: MessageHeaders;
  problem?: string;
  may_have_arrived?: boolean;
}

interface BatchItem {
  json: string;
  bytes: Uint8Array;
  hasId: boolean;
}

/** What happens to a message to a role that has no receiver. */
type IfNobody = "drop" | undefined;

const ROLE_OPTIONS: OptionTypes<RoleOptions> = {
  timeout: "other",
  pattern: "boolean",
  exact: "boolean",
  site: "string",
  host: "string",
  service: "boolean",
  instance: "number",
  signal: "other",
};
const REQUEST_ALL_OPTIONS: OptionTypes<RequestAllOptions> = {
  ...ROLE_OPTIONS,
  headers: "other",
};
const REQUEST_OPTIONS: OptionTypes<RequestOptions> = {
  ...REQUEST_ALL_OPTIONS,
  to: "string",
  preferSite: "string",
  sticky: "string",
};
const PUBLISH_MANY_OPTIONS: OptionTypes<PublishManyOptions> = {
  ...ROLE_OPTIONS,
  ack: "boolean",
};
const PUBLISH_OPTIONS: OptionTypes<PublishOptions> = {
  ...PUBLISH_MANY_OPTIONS,
  headers: "other",
};
const SEND_MANY_OPTIONS: OptionTypes<SendManyOptions> = {
  ...PUBLISH_MANY_OPTIONS,
  keep: "other",
  delay: "other",
  replace: "boolean",
  history: "boolean",
};
const SEND_OPTIONS: OptionTypes<SendOptions> = {
  ...SEND_MANY_OPTIONS,
  ...REQUEST_OPTIONS,
  id: "string",
  key: "string",
  group: "string",
  order: "string",
};

/** Sends one message, which needs a receiver. */
export async function send(
  caller: Caller,
  role: string,
  payload: Payload,
  options: SendOptions,
): Promise<Sent> {
  checkOptions("send", options, SEND_OPTIONS);
  const call = messageCall(caller, role, options, undefined);
  return sendAlone(caller, role, call, bodyOf(payload, options));
}

/** Publishes one message. It is not `async`, because a second promise costs as much as the rest. */
export function publish(
  caller: Caller,
  role: string,
  payload: Payload,
  options: PublishOptions,
): Promise<Sent> {
  try {
    checkOptions("publish", options, PUBLISH_OPTIONS);
    // A batch copies the payload, so the program's bytes need a copy only if they join none.
    const isBorrowed = ArrayBuffer.isView(payload) && options.headers === undefined;
    let body = isBorrowed ? borrowedBodyOf(payload) : bodyOf(payload, options);
    const joined = caller.publisher.join(role, options, body);
    if (joined) return joined;
    if (isBorrowed) body = bodyOf(payload);
    const call = messageCall(caller, role, options, "drop");
    if (!isBatchable(role, call, body)) return sendAlone(caller, role, call, body);
    return caller.publisher.begin(role, options, body, call);
  } catch (error) {
    return Promise.reject(error);
  }
}

/** Sends a batch, and rejects unless every message has succeeded. */
export async function sendMany(
  caller: Caller,
  role: string,
  messages: Iterable<string | Uint8Array | Outgoing>,
  options: SendManyOptions,
  ifNobody?: IfNobody,
): Promise<Sent[]> {
  if (ifNobody === "drop") checkOptions("publishMany", options, PUBLISH_MANY_OPTIONS);
  else checkOptions("sendMany", options, SEND_MANY_OPTIONS);
  if (typeof messages === "string") throw new TypeError("a batch is a list of messages");
  const call = roleCall(caller, role, "messages/batch", options, sendQuery(options, ifNobody));
  const items: string[] = [];
  const payloads: Uint8Array[] = [];
  call.isRepeatable = true;
  // A generator may reuse its buffer for the next message.
  const isLazy = !Array.isArray(messages);
  for (const message of messages) {
    const { json, bytes, hasId } = itemOf(message);
    items.push(json);
    payloads.push(isLazy ? new Uint8Array(bytes) : bytes);
    call.isRepeatable &&= hasId;
  }
  setBatch(call, items, payloads);
  const { results } = await caller.json<{ results: (WireSent | Problem)[] }>(call);
  if ((results[0] as WireSent | undefined)?.holders === 0) warnOfPattern(caller, role);
  return allSent(outcomesOf(results));
}

/** Asks one holder. */
export async function request(
  caller: Caller,
  role: string,
  payload: Payload,
  options: RequestOptions,
): Promise<Reply> {
  checkOptions("request", options, REQUEST_OPTIONS);
  if (options.to === "all") throw new TypeError("use requestAll to ask every holder");
  const call = isPlain(options)
    ? plainCall(caller, role, "requests", options)
    : roleCall(caller, role, "requests", options, {});
  call.body = bodyOf(payload, options);
  const { headers, body } = await caller.call(call);
  const node = headers.get("rolecast-node") ?? "";
  return new Reply({ node, headers: headersOfReply(headers), payload: body });
}

/** Asks every holder. */
export async function requestAll(
  caller: Caller,
  role: string,
  payload: Payload,
  options: RequestAllOptions,
): Promise<(Reply | NoReply)[]> {
  checkOptions("requestAll", options, REQUEST_ALL_OPTIONS);
  const call = roleCall(caller, role, "requests", { ...options, to: "all" }, {});
  call.body = bodyOf(payload, options);
  const { answers } = await caller.json<{ answers: WireReply[] }>(call);
  return answers.map((answer) => {
    const { node, problem, may_have_arrived: mayHaveArrived = true } = answer;
    return problem === undefined ? new Reply(answer) : { node, problem, mayHaveArrived };
  });
}

/** Returns the parameters that store a message or a job. */
export function keepQuery(options: KeepOptions): Query {
  const { keep, delay, replace } = options;
  return { keep: toSeconds(keep), delay: toDelay(delay), replace: replace || undefined };
}

const FOREIGN_WILDCARD = /(?:^|[:/.])([>#+])(?:$|[:/.])/;

/** Returns the path of a role, and warns once of the wildcards of NATS, MQTT and RabbitMQ. */
export function rolePath(caller: Caller, role: string): string {
  const path = `/v1/roles/${segment(role)}`;
  const wildcard = FOREIGN_WILDCARD.exec(role)?.[1];
  if (wildcard !== undefined) {
    const instead = 'the only wildcard is a "*" at the end, as in "orders:*"';
    caller.warnOnce(
      "wildcard",
      `"${wildcard}" is an ordinary character in the role ${role}; ${instead}`,
    );
  }
  return path;
}

function warnOfPattern(caller: Caller, role: string): void {
  if (role === "*" || !role.endsWith("*")) return;
  caller.warnOnce(
    "pattern",
    `a message to ${role} has reached nobody: a pattern stands for the roles that have a holder, ` +
      "and not for visitors or other subscribers of patterns; have those listen to a common role",
  );
}

async function sendAlone(caller: Caller, role: string, call: Call, body: Body): Promise<Sent> {
  call.body = body;
  const sent = sentOf(parse(await caller.call(call)));
  if (sent.holders === 0) warnOfPattern(caller, role);
  return sent;
}

function messageCall(caller: Caller, role: string, options: SendOptions, ifNobody: IfNobody): Call {
  if (isPlain(options)) return plainCall(caller, role, "messages", options, ifNobody);
  const { order, id, key, group } = options;
  const query = Object.assign(sendQuery(options, ifNobody), { order, id, key, group });
  return roleCall(caller, role, "messages", options, query);
}

/** Says whether a call has no parameter of its own but the timeout, as most calls do. */
function isPlain(options: RoleOptions): boolean {
  for (const name in options) {
    if (name !== "headers" && name !== "signal" && name !== "timeout") return false;
  }
  return true;
}

/** Does what `roleCall` does for plain options, and writes the target without the slow `targetOf`. */
function plainCall(
  caller: Caller,
  role: string,
  resource: string,
  options: RoleOptions,
  ifNobody?: IfNobody,
): Call {
  const call = baseCall(caller, role, resource, options, { if_nobody: ifNobody });
  const parameters = ifNobody ? "?if_nobody=drop&timeout=" : "?timeout=";
  call.target = call.path + parameters + secondsLeft(call.timeoutMs, 0);
  return call;
}

function roleCall(
  caller: Caller,
  role: string,
  resource: string,
  options: RequestOptions,
  query: Query,
): Call {
  const { to, site, host, instance, sticky } = options;
  const place = { site, host, instance, service: options.service || undefined };
  const naming = { pattern: options.pattern || undefined, exact: options.exact || undefined };
  Object.assign(query, place, naming, { to, sticky, prefer_site: options.preferSite });
  return baseCall(caller, role, resource, options, query);
}

function baseCall(
  caller: Caller,
  role: string,
  resource: string,
  { to, timeout, signal }: RequestOptions,
  query: Query,
): Call & { timeoutMs: number } {
  const timeoutMs = toMs(timeout) ?? caller.timeoutMs;
  return {
    method: "POST",
    path: `${rolePath(caller, role)}/${resource}`,
    query,
    limits: { timeout: timeoutMs },
    timeoutMs,
    hasDefaultTimeout: caller.hasDefaultTimeout && timeout === undefined,
    patienceMs: timeoutMs,
    kind: query.ack || resource === "requests" ? "request" : "short",
    // A node that has gone must not hold back the calls to other holders.
    destination:
      to === undefined || to === "one" || to === "all" ? `role ${role}` : `${to} ${role}`,
    isOrdered: resource !== "requests",
    isRepeatable: Boolean(query.id),
    target: undefined,
    body: undefined,
    signal,
  };
}

function sendQuery(options: SendManyOptions, ifNobody: IfNobody): Query {
  return {
    ...keepQuery(options),
    ack: options.ack || undefined,
    history: options.history || undefined,
    if_nobody: ifNobody,
  };
}

function itemOf(message: string | Uint8Array | Outgoing): BatchItem {
  if (typeof message === "string" || ArrayBuffer.isView(message)) {
    const bytes = typeof message === "string" ? bytesOf(message) : viewOf(message);
    return { json: `{"payload":${bytes.length}}`, bytes, hasId: false };
  }
  const { payload, headers, id, key, group, ...unknown } = message;
  // Without this check, a value that was meant as JSON would become an empty message.
  if (!("payload" in message) || Object.keys(unknown).length > 0) {
    throw new TypeError("a message of a batch is text, bytes, or { payload, headers, id, … }");
  }
  checkTypes({ id, key, group }, SEND_OPTIONS);
  const body = bodyOf(payload, { headers, group });
  if (!ArrayBuffer.isView(body.data)) throw new TypeError("a batch takes no stream or Blob");
  const item = { payload: body.length, headers: Object.fromEntries(body.headers), id, key, group };
  return { json: JSON.stringify(item), bytes: body.data, hasId: Boolean(id) };
}
