/** Messages, batches and requests: their options and their results. */

import { bytesOf } from "./bytes.js";
import { type Call, parse, type Query, secondsLeft, segment } from "./call.js";
import type { Caller } from "./caller.js";
import { errorOfProblem, type Problem, type RolecastError } from "./errors.js";
import { encodeBatch } from "./frames.js";
import { headersOfReply, type MessageHeaders } from "./headers.js";
import { checkOptions, type OptionNames } from "./options.js";
import { bodyOf, contentOf, type Payload, Received, viewOf, type WirePayload } from "./payload.js";
import { type Abortable, type Duration, toMs, toSeconds } from "./time.js";

/** Which holders of a role a call is for, and how long it may take. */
export interface RoleOptions extends Abortable {
  /** How long the call may take; by default the client's timeout. */
  timeout?: Duration | undefined;
  /** Refuse a name with `*` instead of sending to many roles; for a name that comes from a user. */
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
  /** With `keep`: delivers it only after this time. */
  delay?: Duration | undefined;
  /** With `keep`: removes the earlier messages with the same key. */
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

/** What became of a message. */
export interface Sent {
  /** The message's id, if it has one. */
  id: string | undefined;
  /** How many holders it went to; 0 in total order and with `keep`, where that is not known. */
  holders: number;
  /** For one holder: the node that took it. */
  node: string | undefined;
  /** Its place in the role's total order, or in the store. */
  position: number | undefined;
  /** For a pattern: the number of holders of each role that matched. */
  roles: Record<string, number>;
  /** With `ack`: how many holders acknowledged it. */
  acknowledged: number | undefined;
  /** With `ack`: the nodes that did not acknowledge it. */
  lost: string[];
  /** With `ack`: the nodes at which a listener was too slow for it. */
  skipped: string[];
  /** With `keep` and `id`: whether this id was stored already. */
  isDuplicate: boolean;
  /** With `keep` and `id`: whether the keepers forgot an older id early, to make room. */
  hasEvictedId: boolean;
  /** With `keep` and `ack`: what became of it within the timeout. It was stored in any case. */
  outcome: "taken" | "dead" | "expired" | "purged" | "waiting" | "unknown" | undefined;
  /** If the outcome is `dead`: why its last attempt failed. */
  reason: string | undefined;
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

interface WireSent extends Partial<Omit<Sent, "roles">> {
  roles?: { role: string; holders: number }[];
  duplicate?: boolean;
  evicted_id?: boolean;
  count?: number;
}

interface BatchItem {
  json: string;
  bytes: Uint8Array;
  hasId: boolean;
}

/** What happens to a message to a role that has no receiver. */
type IfNobody = "drop" | undefined;

const ROLE_OPTIONS: OptionNames<RoleOptions> = {
  timeout: true,
  exact: true,
  site: true,
  host: true,
  service: true,
  instance: true,
  signal: true,
};
const REQUEST_ALL_OPTIONS: OptionNames<RequestAllOptions> = {
  ...ROLE_OPTIONS,
  headers: true,
};
const REQUEST_OPTIONS: OptionNames<RequestOptions> = {
  ...REQUEST_ALL_OPTIONS,
  to: true,
  preferSite: true,
  sticky: true,
};
const PUBLISH_MANY_OPTIONS: OptionNames<PublishManyOptions> = {
  ...ROLE_OPTIONS,
  ack: true,
};
const PUBLISH_OPTIONS: OptionNames<PublishOptions> = {
  ...PUBLISH_MANY_OPTIONS,
  headers: true,
};
const SEND_MANY_OPTIONS: OptionNames<SendManyOptions> = {
  ...PUBLISH_MANY_OPTIONS,
  keep: true,
  delay: true,
  replace: true,
  history: true,
};
const SEND_OPTIONS: OptionNames<SendOptions> = {
  ...SEND_MANY_OPTIONS,
  ...REQUEST_OPTIONS,
  id: true,
  key: true,
  group: true,
  order: true,
};

/** Sends one message. */
export async function send(
  caller: Caller,
  role: string,
  payload: Payload,
  options: SendOptions,
  ifNobody?: IfNobody,
): Promise<Sent> {
  if (ifNobody === "drop") checkOptions("publish", options, PUBLISH_OPTIONS);
  else checkOptions("send", options, SEND_OPTIONS);
  const call = messageCall(caller, role, options, ifNobody);
  call.body = bodyOf(payload, options);
  const sent = sentOf(parse(await caller.call(call)));
  if (sent.holders === 0) warnOfPattern(caller, role);
  return sent;
}

/** Sends a batch, and returns a result or an error for each message. */
export async function sendMany(
  caller: Caller,
  role: string,
  messages: Iterable<string | Uint8Array | Outgoing>,
  options: SendManyOptions,
  ifNobody?: IfNobody,
): Promise<(Sent | RolecastError)[]> {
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
  const data = encodeBatch(items, payloads);
  call.body = { data, length: data.length, headers: [] };
  call.headers = { "content-type": "application/vnd.rolecast.batch" };
  const { results } = await caller.json<{ results: (WireSent | Problem)[] }>(call);
  if ((results[0] as WireSent | undefined)?.holders === 0) warnOfPattern(caller, role);
  const outcomes: (Sent | RolecastError)[] = [];
  for (const result of results) {
    if ("status" in result) outcomes.push(errorOfProblem(result));
    else addRun(outcomes, result);
  }
  return outcomes;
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
  return { keep: toSeconds(keep), delay: toSeconds(delay), replace: replace || undefined };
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
  const exact = options.exact || undefined;
  Object.assign(query, place, { to, exact, sticky, prefer_site: options.preferSite });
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
  const body = bodyOf(payload, { headers, group });
  if (!ArrayBuffer.isView(body.data)) throw new TypeError("a batch takes no stream or Blob");
  const item = { payload: body.length, headers: Object.fromEntries(body.headers), id, key, group };
  return { json: JSON.stringify(item), bytes: body.data, hasId: Boolean(id) };
}

/** Adds the messages for which one result stands. The last numbers of their ids count up. */
function addRun(outcomes: (Sent | RolecastError)[], wire: WireSent): void {
  outcomes.push(sentOf(wire));
  const { id = "", count = 1 } = wire;
  if (count === 1) return;
  const prefix = id.slice(0, id.lastIndexOf("/") + 1);
  const first = Number(id.slice(prefix.length));
  for (let index = 1; index < count; index++) {
    wire.id = `${prefix}${first + index}`;
    outcomes.push(sentOf(wire));
  }
}

function sentOf(wire: WireSent): Sent {
  return {
    id: wire.id ?? undefined,
    holders: wire.holders ?? ("position" in wire ? 0 : 1),
    node: wire.node ?? undefined,
    position: wire.position ?? undefined,
    roles: wire.roles
      ? Object.fromEntries(wire.roles.map(({ role, holders }) => [role, holders]))
      : {},
    acknowledged: wire.acknowledged ?? undefined,
    lost: wire.lost ?? [],
    skipped: wire.skipped ?? [],
    isDuplicate: wire.duplicate ?? false,
    hasEvictedId: wire.evicted_id ?? false,
    outcome: wire.outcome ?? undefined,
    reason: wire.reason ?? undefined,
  };
}
