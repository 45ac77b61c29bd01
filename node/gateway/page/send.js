// The form that sends a message or a request.

import { call, Problem, pollSoon } from "./api.js";
import { byId, element, fieldById, follow, say } from "./dom.js";
import { count, duration, numberOf } from "./format.js";
import { lookUpRole, searchRoles } from "./roles.js";
import { covers, isPattern, mesh, nameAndHost, nameOf } from "./state.js";

const SHOWN_BYTES_MAX = 65_536;
const SUGGESTIONS_MAX = 30;

/**
 * Who gets what is sent to the role in the form, or null while that is unknown.
 * @type {{ address: string, holders: string[], subscribers: string[], isPartial: boolean } | null}
 */
let audience = null;

/** Suggests roles that are held, and says who would get a message. */
export async function refreshAudience() {
  const address = fieldById("role").value.trim();
  if (!address && document.activeElement !== byId("role")) return;
  try {
    const found = await searchRoles(isPattern(address) ? address.slice(0, -1) : address);
    showSuggestions([
      { role: "*", holders: [] },
      ...found.roles.filter(({ role }) => role !== "*").slice(0, SUGGESTIONS_MAX),
    ]);
    audience = address ? await audienceOf(address, found) : null;
  } catch {
    // The status line tells of a node that does not answer, and sending tells of an invalid name.
    audience = null;
  }
  showHolders();
}

const showSuggestions = follow(
  byId("roles"),
  ({ role }) => role,
  ({ role }) => {
    const root = element("option", { value: role });
    return {
      root,
      update: ({ holders }) =>
        say(root, role === "*" ? "every node" : numberOf(holders.length, isPattern(role) ? "subscriber" : "holder")),
    };
  },
);

const showChoices = follow(
  byId("holder"),
  (node) => node,
  (node) => {
    const root = element("option", { value: node });
    return { root, update: () => say(root, node ? nameAndHost(node) : "any") };
  },
);

/** A sender's pattern stands for the matching roles that have holders. */
async function audienceOf(address, found) {
  if (address === "*") return { address, holders: [...mesh.members.keys()], subscribers: [], isPartial: false };
  const roles = isPattern(address)
    ? found.roles.filter(({ role }) => !isPattern(role) && covers(address, role))
    : [await lookUpRole(address)];
  return {
    address,
    holders: [...new Set(roles.flatMap(({ holders }) => holders))],
    subscribers: [...new Set(roles.flatMap(({ subscribers }) => subscribers))],
    isPartial: isPattern(address) && found.total > found.roles.length,
  };
}

function audienceText({ holders, subscribers, isPartial }, how) {
  const held = holders.length ? numberOf(holders.length, "holder") : "nobody holds it";
  if (isPartial) return holders.length ? `at least ${held}` : "";
  // Subscribers get only what is sent to all.
  return how === "all" && subscribers.length ? `${held}, ${numberOf(subscribers.length, "subscriber")}` : held;
}

const chosenMode = () => String(new FormData(/** @type {HTMLFormElement} */ (byId("message"))).get("how"));

export function showHolders() {
  const known = audience?.address === fieldById("role").value.trim() ? audience : null;
  const holders = known?.holders ?? [];
  const how = chosenMode();
  say(byId("holders"), known ? audienceText(known, how) : "");
  byId("one").hidden = how === "all";
  say(byId("submit"), how === "ask" ? "Ask" : "Send");
  showChoices(how === "all" ? [""] : ["", ...holders]);
}

/** @param {string} role */
export function writeTo(role) {
  fieldById("role").value = role;
  showHolders();
  pollSoon("audience");
  byId("payload").focus();
}

/** @param {Event} submit */
export async function submitMessage(submit) {
  submit.preventDefault();
  const stop = new AbortController();
  const [how, to] = [chosenMode(), fieldById("holder").value];
  const path = `v1/roles/${encodeURIComponent(fieldById("role").value.trim())}/${how === "ask" ? "requests" : "messages"}`;
  const choice = how === "all" ? "" : to ? `&to=${encodeURIComponent(to)}` : how === "one" ? "&to=one" : "";
  // The operator has typed the name, and the form shows whom a pattern reaches.
  const query = `?pattern=true${choice}`;
  const lines = fieldById("headers")
    .value.split("\n")
    .filter((line) => line.trim());
  const pairs = lines.map(
    (line) =>
      /^([^=:]*)[=:](.*)$/s
        .exec(line)
        ?.slice(1)
        .map((part) => part.trim()) ?? [],
  );
  const malformed = pairs.findIndex((pair) => pair.length === 0);
  if (malformed >= 0) {
    const advice = `Not sent: write the header “${lines[malformed]}” as NAME=VALUE.`;
    return byId("answer").replaceChildren(element("span", { class: "bad" }, advice));
  }
  // A browser refuses text beyond Latin-1 in a field, and merges fields with the same name.
  const headers = { ...(pairs.length > 0 && { "Rolecast-Headers": new URLSearchParams(pairs).toString() }) };
  byId("cancel").onclick = () => stop.abort();
  waitForAnswer(true);
  const start = performance.now();
  try {
    const response = await call(path + query, {
      method: "POST",
      headers,
      body: fieldById("payload").value,
      signal: stop.signal,
    });
    const answer = how === "ask" ? await replyFrom(response, start) : sentText(await response.json());
    byId("answer").replaceChildren(...answer);
  } catch (error) {
    byId("answer").replaceChildren(...failureText(error, stop.signal.aborted));
  }
  waitForAnswer(false);
}

function waitForAnswer(isWaiting) {
  byId("cancel").hidden = !isWaiting;
  fieldById("submit").disabled = isWaiting;
  if (isWaiting) say(byId("answer"), "");
}

function sentText({ node, holders }) {
  const number = Array.isArray(holders) ? holders.length : holders;
  return [
    element("span", { class: "good" }, node ? `Sent to ${nameOf(node)}.` : `Sent to ${numberOf(number, "holder")}.`),
  ];
}

async function replyFrom(response, start) {
  const bytes = new Uint8Array(await response.arrayBuffer());
  const node = response.headers.get("Rolecast-Node");
  const head = `${node ? nameOf(node) : "A holder"} replied in ${duration(performance.now() - start)}, ${numberOf(bytes.length, "byte")}`;
  const isCut = bytes.length > SHOWN_BYTES_MAX;
  const headers = [...headersOf(response)].map(([name, value]) =>
    element("li", {}, element("span", { class: "dim" }, `${name}=`), value),
  );
  return [
    element(
      "span",
      { class: "good" },
      isCut ? `${head}. The first ${count(SHOWN_BYTES_MAX)}:` : `${head}${bytes.length ? ":" : "."}`,
    ),
    ...(bytes.length ? [element("pre", { tabindex: 0 }, payloadText(bytes.subarray(0, SHOWN_BYTES_MAX), isCut))] : []),
    ...(headers.length ? [element("ul", { "aria-label": "Headers of the reply", tabindex: 0 }, ...headers)] : []),
  ];
}

/** The headers of a reply. A browser gives the bytes of a field as Latin-1. */
function headersOf(response) {
  const text = (value) => new TextDecoder().decode(Uint8Array.from(value, (byte) => byte.charCodeAt(0)));
  const fields = [...response.headers].filter(([name]) => /^(rolecast-header-|trace(parent|state)$)/.test(name));
  /** @type {[string, string][]} */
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

/**
 * @param {unknown} error
 * @param {boolean} wasStopped
 */
export function failureText(error, wasStopped) {
  const isUnsent = error instanceof Problem && error.mayHaveArrived === false;
  const reason = wasStopped
    ? "You stopped waiting"
    : error instanceof Problem
      ? error.message
      : "The node did not answer";
  const advice = isUnsent ? "Nothing reached a program: trying again is safe." : "It may have arrived.";
  return [element("span", { class: "bad" }, `${reason}. `), advice];
}
