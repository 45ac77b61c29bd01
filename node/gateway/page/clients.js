// The HTTP clients of this node.

import { load, sourceNote } from "./api.js";
import { byId, element, follow, say, tableBody } from "./dom.js";
import { age, count, numberOf, order, ROWS_MAX, rowsLeftOut, sum, withoutPort } from "./format.js";

export async function refreshClients() {
  const answer = await load("clients", "v1/clients");
  if (answer) showClients(answer.clients);
  else say(byId("client-note"), sourceNote("clients"));
}

/**
 * What a request says of its client: the first pattern that matches its method and path.
 * @type {[RegExp, (name: string, query: URLSearchParams) => string][]}
 */
const ACTIVITIES = [
  [/^GET v1\/roles\/([^/]+)\/messages$/, (role, query) => `${readerVerb(query)} ${role}`],
  [/^POST v1\/roles\/([^/]+)\/messages$/, (role) => `sends to ${role}`],
  [/^POST v1\/roles\/([^/]+)\/requests$/, (role) => `asks ${role}`],
  [/^POST v1\/queues\/([^/]+)\/take$/, (queue) => `works on ${queue}`],
  [/^POST v1\/queues\/([^/]+)\/jobs$/, (queue) => `submits to ${queue}`],
  [/^POST v1\/programs\/([^/]+)\//, (program) => `changes the program ${program}`],
  [/^(?:POST|DELETE) v1\/kept\/([^/]+)\//, (role) => `changes the kept messages of ${role}`],
  [/^POST v1\/jobs\//, () => "reports on jobs"],
  [/^POST v1\/requests\//, () => "replies to requests"],
  [/^POST v1\/claims\//, () => "renews a claim"],
  [/^DELETE v1\/claims\//, () => "releases a claim"],
  [/^GET v1\/tickets\//, () => "follows a ticket"],
  [/^DELETE v1\/tickets\//, () => "cancels a job"],
  [/^GET v1\/payloads\//, () => "fetches a payload"],
  [/^(?:GET|POST) v1\/connection$/, () => "is connected"],
  [/^GET metrics$/, () => "collects metrics"],
  [/^(?:GET|HEAD) (?:healthz|readyz)$/, () => "checks health"],
  [/^GET (?:v1\/|favicon\.ico$|$)/, () => "watches the mesh"],
];
const ACTIVITIES_MAX = 8;

function readerVerb(query) {
  const isSet = (flag) => /^(|true|1|yes)$/i.test(query.get(flag) ?? "no");
  if (isSet("observe")) return "observes";
  return isSet("unique") ? "claims" : "reads";
}

function activityOf(request) {
  const [, method, path = "", query] = /^(\S*) ?([^?]*)\??(.*)$/s.exec(request) ?? [];
  // A proxy may leave its own path in front of the node's.
  const resource = path.replace(/^.*?\/(?=v1\/|(?:metrics|healthz|readyz)$|$)/, "");
  for (const [pattern, describe] of ACTIVITIES) {
    const found = pattern.exec(`${method} ${resource}`);
    if (found) return describe(unescaped(found[1] ?? ""), new URLSearchParams(query));
  }
  return request;
}

function unescaped(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** A browser's long `User-Agent` as its name and version, and any other as it is. */
function agentName(agent) {
  const found = ["Firefox", "Edg", "Chrome", "Safari"]
    .map((name) => new RegExp(`^Mozilla/.*(${name})/(\\d+)`).exec(agent))
    .find(Boolean);
  return found ? ({ Edg: `Edge ${found[2]}`, Safari: "Safari" }[found[1]] ?? `${found[1]} ${found[2]}`) : agent;
}

/** What a program has open on its connection. */
function activitiesOf({ subscriptions, workers, locks }) {
  return [
    ...subscriptions.map((role) => `reads ${role}`),
    ...workers.map(({ queue, jobs }) => `works on ${queue} (${numberOf(jobs, "job")})`),
    ...locks.map(({ role, fence }) => `${fence === null ? "waits for" : "owns"} ${role}`),
  ];
}

/** Connections with the same program, machine and `User-Agent` count as one client. */
function clientsOf(connections) {
  const clients = new Map();
  for (const { address, forwarded_for, agent, since_ms, requests, last_request, program } of connections) {
    const peer = withoutPort(address);
    const from = forwarded_for ? `${forwarded_for} via ${peer}` : peer;
    const name = program?.name ?? "";
    const key = JSON.stringify([name, from, agent]);
    if (!clients.has(key))
      clients.set(key, {
        key,
        name,
        from,
        agent: agent ?? "",
        since_ms,
        connections: 0,
        requests: 0,
        activities: new Set(),
      });
    const client = clients.get(key);
    client.since_ms = Math.min(client.since_ms, since_ms);
    client.connections += 1;
    client.requests += requests;
    const open = program ? activitiesOf(program) : [];
    for (const activity of open.length ? open : [activityOf(last_request)]) client.activities.add(activity);
  }
  return [...clients.values()].sort((a, b) => order(a.key, b.key));
}

function showClients(connections) {
  // Browsers and proxies open connections ahead of need, which say nothing of a client.
  const clients = clientsOf(connections.filter(({ last_request }) => last_request));
  const unused = connections.length - sum(clients.map((client) => client.connections));
  showClientRows(clients.slice(0, ROWS_MAX));
  say(
    byId("client-note"),
    `${rowsLeftOut(clients)} ${unused ? `${numberOf(unused, "connection")} without a request.` : ""}`.trim(),
  );
}

const showClientRows = follow(
  tableBody("client-table"),
  ({ key }) => key,
  ({ name: program, from, agent }) => {
    const name = element("span", { title: agent }, program || agentName(agent) || "no User-Agent");
    const [does, since] = [element("td"), element("td", { class: "number" })];
    const [connections, requests] = [element("span"), element("small")];
    const root = element(
      "tr",
      {},
      element("td", {}, name, element("small", {}, program ? `${agentName(agent)}, ${from}` : from)),
      does,
      element("td", { class: "number" }, connections, requests),
      since,
    );
    const update = (client) => {
      const activities = [...client.activities].sort(order);
      const rest = activities.splice(ACTIVITIES_MAX);
      say(does, [...activities, ...(rest.length ? [`and ${count(rest.length)} more`] : [])].join(", "));
      say(connections, count(client.connections));
      say(requests, numberOf(client.requests, "request"));
      say(since, age(client.since_ms));
    };
    return { root, update };
  },
);
