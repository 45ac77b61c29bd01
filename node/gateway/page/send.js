// The form that sends a message or a request.

import { call, Problem } from "./api.js";
import { byId, element, follow, say } from "./dom.js";
import { count, duration, numberOf, order } from "./format.js";
import { covers, isPattern, isShownRole, nameAndHost, nameOf } from "./state.js";

const SHOWN_BYTES_MAX = 65_536;

let holdersOf = new Map();

/** Suggests the roles that are held, and says who would get a message. */
export function showRoles(all) {
  holdersOf = new Map([["*", all.map(({ node }) => node)]]);
  for (const { node, roles } of all) {
    for (const role of roles) holdersOf.set(role, [...(holdersOf.get(role) ?? []), node]);
  }
  showSuggestions([...holdersOf].filter(([role]) => isShownRole(role)).sort(([a], [b]) => order(a, b)));
  showHolders();
}

const showSuggestions = follow(byId("roles"), ([role]) => role, ([role]) => {
  const root = element("option", { value: role });
  return { root, update: ([, holders]) => say(root, role === "*" ? "every node" : numberOf(holders.length, isPattern(role) ? "subscriber" : "holder")) };
});

const showChoices = follow(byId("holder"), (node) => node, (node) => {
  const root = element("option", { value: node });
  return { root, update: () => say(root, node ? nameAndHost(node) : "any") };
});

/** Who gets what is sent to a role. A sender's pattern stands for the matching roles that have holders. */
function audienceOf(address) {
  const known = [...holdersOf.keys()];
  const roles = isPattern(address) ? known.filter((role) => !isPattern(role) && covers(address, role)) : [address];
  const nodesOf = (names) => [...new Set(names.flatMap((name) => holdersOf.get(name) ?? []))];
  const patterns = known.filter((pattern) => isPattern(pattern) && roles.some((role) => covers(pattern, role)));
  return { holders: nodesOf(roles), subscribers: nodesOf(patterns) };
}

export function showHolders() {
  const role = byId("role").value.trim();
  const { holders, subscribers } = audienceOf(role);
  const how = byId("message").elements.how.value;
  const held = holders.length ? numberOf(holders.length, "holder") : "nobody holds it";
  // Subscribers get only what is sent to all.
  say(byId("holders"), role && (how === "all" && subscribers.length ? `${held}, ${numberOf(subscribers.length, "subscriber")}` : held));
  byId("one").hidden = how === "all";
  say(byId("submit"), how === "ask" ? "Ask" : "Send");
  showChoices(how === "all" ? [""] : ["", ...holders]);
}

export function writeTo(role) {
  byId("role").value = role;
  showHolders();
  byId("payload").focus();
}

export async function submitMessage(submit) {
  submit.preventDefault();
  const stop = new AbortController();
  const [how, to] = [byId("message").elements.how.value, byId("holder").value];
  const path = `v1/roles/${encodeURIComponent(byId("role").value.trim())}/${how === "ask" ? "requests" : "messages"}`;
  const query = how === "all" ? "" : to ? `?to=${encodeURIComponent(to)}` : how === "one" ? "?to=one" : "";
  const lines = byId("headers").value.split("\n").filter((line) => line.trim());
  const pairs = lines.map((line) => /^([^=:]*)[=:](.*)$/s.exec(line)?.slice(1).map((part) => part.trim()));
  if (pairs.includes(undefined)) {
    const advice = `Not sent: write the header “${lines[pairs.indexOf(undefined)]}” as NAME=VALUE.`;
    return byId("answer").replaceChildren(element("span", { class: "bad" }, advice));
  }
  // A browser refuses text beyond Latin-1 in a field, and merges fields with the same name.
  const headers = pairs.length ? { "Rolecast-Headers": new URLSearchParams(pairs).toString() } : {};
  byId("cancel").onclick = () => stop.abort();
  waitForAnswer(true);
  const start = performance.now();
  try {
    const response = await call(path + query, { method: "POST", headers, body: byId("payload").value, signal: stop.signal });
    const answer = how === "ask" ? await replyFrom(response, start) : sentText(await response.json());
    byId("answer").replaceChildren(...answer);
  } catch (error) {
    byId("answer").replaceChildren(...failureText(error, stop.signal.aborted));
  }
  waitForAnswer(false);
}

function waitForAnswer(isWaiting) {
  byId("cancel").hidden = !isWaiting;
  byId("submit").disabled = isWaiting;
  if (isWaiting) say(byId("answer"), "");
}

function sentText({ node, holders }) {
  const number = Array.isArray(holders) ? holders.length : holders;
  return [element("span", { class: "good" }, node ? `Sent to ${nameOf(node)}.` : `Sent to ${numberOf(number, "holder")}.`)];
}

async function replyFrom(response, start) {
  const bytes = new Uint8Array(await response.arrayBuffer());
  const node = response.headers.get("Rolecast-Node");
  const head = `${node ? nameOf(node) : "A holder"} replied in ${duration(performance.now() - start)}, ${numberOf(bytes.length, "byte")}`;
  const isCut = bytes.length > SHOWN_BYTES_MAX;
  const headers = [...headersOf(response)].map(([name, value]) => element("li", {}, element("span", { class: "dim" }, `${name}=`), value));
  return [
    element("span", { class: "good" }, isCut ? `${head}. The first ${count(SHOWN_BYTES_MAX)}:` : `${head}${bytes.length ? ":" : "."}`),
    ...(bytes.length ? [element("pre", { tabindex: 0 }, payloadText(bytes.subarray(0, SHOWN_BYTES_MAX), isCut))] : []),
    ...(headers.length ? [element("ul", { "aria-label": "Headers of the reply", tabindex: 0 }, ...headers)] : []),
  ];
}

/** The headers of a reply. A browser gives the bytes of a field as Latin-1. */
function headersOf(response) {
  const text = (value) => new TextDecoder().decode(Uint8Array.from(value, (byte) => byte.charCodeAt(0)));
  const fields = [...response.headers].filter(([name]) => /^(rolecast-header-|trace(parent|state)$)/.test(name));
  const plain = fields.map(([name, value]) => [name.replace(/^rolecast-header-/, ""), text(value)]);
  return new Map([...plain, ...new URLSearchParams(response.headers.get("Rolecast-Headers") ?? "")]);
}

/** Bytes as text if they are UTF-8, and in hexadecimal digits otherwise. */
function payloadText(bytes, isCut) {
  try {
    // A text that was cut may end within a character.
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes, { stream: isCut });
  } catch {
    return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
  }
}

export function failureText(error, wasStopped) {
  const isUnsent = error instanceof Problem && error.mayHaveArrived === false;
  const reason = wasStopped ? "You stopped waiting" : error instanceof Problem ? error.message : "The node did not answer";
  const advice = isUnsent ? "Nothing reached a program: trying again is safe." : "It may have arrived.";
  return [element("span", { class: "bad" }, `${reason}. `), advice];
}
