// The live view of the messages of a role or a pattern.
// The page only observes: it does not hold the role, and takes no request from its holders.
// It reads at full speed even while it is paused, and parses only the events that it shows.

import { call, eventBlocks, eventData, eventName, Problem } from "./api.js";
import { byId, element, fieldById, say } from "./dom.js";
import { DEAD_MS } from "./events.js";
import { count, numberOf, shortened, size, timeOfDay } from "./format.js";
import { nameOf } from "./state.js";

const MESSAGES_MAX = 100;
const PAYLOAD_CHARS_MAX = 2_000;
const HEADER_CHARS_MAX = 500;
/** A longer event is shortened when it arrives, and not only when it is shown. */
const BLOCK_CHARS_MAX = 100_000;
const RENDER_MS = 250;
/** Observing costs the senders bandwidth, so it ends when the tab has been hidden for this long. */
const HIDDEN_MS = 30_000;

const SHOWN_EVENTS = new Set(["message", "large", "gap", "lagged", "missed"]);
const TOO_SLOW =
  "Stopped, because messages arrive faster than this tab can read them. Choose a narrower pattern, or filter by a header.";

/**
 * @typedef {object} Tail
 * @property {string} role
 * @property {AbortController} stop Its reason is the text that the page shows.
 * @property {(string | TailLine)[]} pending The newest events that are not shown yet, oldest first.
 * @property {number} received
 * @property {number} heardAt
 * @property {boolean} isOpen
 * @property {boolean} isPaused
 */

/** @type {Tail | null} */
let current = null;

/** @param {string} role */
export function watchRole(role) {
  fieldById("tail-role").value = role;
  byId("tail-role").focus();
  return startTail();
}

export async function startTail() {
  stopTail("Stopped.");
  const role = fieldById("tail-role").value.trim();
  const tail = {
    role,
    stop: new AbortController(),
    pending: [],
    received: 0,
    heardAt: Date.now(),
    isOpen: false,
    isPaused: false,
  };
  current = tail;
  byId("tail-list").replaceChildren();
  const { signal } = tail.stop;
  // A page that the browser keeps for its Back button, or has frozen, cannot read.
  addEventListener("pagehide", () => tail.stop.abort("Stopped, because you left the page."), { signal });
  document.addEventListener("freeze", () => tail.stop.abort("Stopped, because the tab was hidden."), { signal });
  let seenAt = Date.now();
  const timer = setInterval(() => {
    if (!document.hidden) seenAt = Date.now();
    if (Date.now() - seenAt > HIDDEN_MS) tail.stop.abort("Stopped, because the tab was hidden.");
    if (Date.now() - tail.heardAt > DEAD_MS) tail.stop.abort("Stopped, because nothing comes from the node.");
    showTail();
  }, RENDER_MS);
  showTail();
  try {
    await readMessages(tail);
    tail.stop.abort("Stopped, because the node has ended the stream.");
  } catch (error) {
    tail.stop.abort(error instanceof Problem ? `${error.message}.` : "Stopped, because the connection has broken.");
  }
  clearInterval(timer);
  showTail();
}

/** @param {string} reason */
export function stopTail(reason) {
  current?.stop.abort(reason);
}

export function togglePause() {
  if (current) current.isPaused = !current.isPaused;
  showTail();
}

/** @param {Tail} tail */
async function readMessages(tail) {
  const conditions = fieldById("tail-where").value.split(/\s+/).filter(Boolean);
  const where = conditions.map((condition) => `&where=${encodeURIComponent(condition)}`).join("");
  const response = await call(`v1/roles/${encodeURIComponent(tail.role)}/messages?observe=true&release=true${where}`, {
    signal: tail.stop.signal,
  });
  for await (const blocks of eventBlocks(response)) {
    tail.isOpen = true;
    tail.heardAt = Date.now();
    for (const block of blocks) {
      const name = eventName(block) ?? "";
      // A reader that stays behind makes the node buffer for it, and appears in the senders' receipts.
      if (name === "skipped") return tail.stop.abort(TOO_SLOW);
      if (name === "closed") return tail.stop.abort(`Stopped by the node: ${eventData(block).reason}.`);
      if (name === "message" || name === "large") tail.received += 1;
      if (SHOWN_EVENTS.has(name) && !tail.isPaused)
        tail.pending.push(block.length > BLOCK_CHARS_MAX ? lineOf(block) : block);
    }
    tail.pending = tail.pending.slice(-MESSAGES_MAX);
  }
}

/**
 * What the list shows of an event. A payload that the event only points to is never fetched.
 * @param {string} block
 * @returns {TailLine}
 */
function lineOf(block) {
  const { event, unix_ms, role, origin, headers, payload, payload_hex, bytes, problem } = eventData(block);
  const line = { unix_ms: unix_ms ?? Date.now(), role, origin, headers: "", text: "", note: "" };
  if (event !== "message" && event !== "large") return { ...line, note: "some messages did not reach this node" };
  const isCut = (payload?.length ?? (payload_hex?.length ?? 0) * 1.5) > PAYLOAD_CHARS_MAX;
  const text = payload ?? payload_hex?.slice(0, PAYLOAD_CHARS_MAX).replace(/..(?!$)/g, "$& ");
  const notes = [
    bytes != null && size(bytes),
    payload_hex && "binary",
    isCut && "shortened",
    text == null && (problem ?? "too large to show"),
    text === "" && "empty",
  ];
  return {
    ...line,
    headers: shortened(
      Object.entries(headers)
        .map((pair) => pair.join("="))
        .join(" "),
      HEADER_CHARS_MAX,
    ),
    // A slice would keep the whole payload in memory, so this makes a copy.
    text: [...shortened(text ?? "", PAYLOAD_CHARS_MAX)].join(""),
    note: notes.filter(Boolean).join(", "),
  };
}

/** @param {TailLine} line */
function lineElement({ unix_ms, role, origin, headers, text, note }) {
  const facts = [origin ? `from ${nameOf(origin)}` : "", headers, note].filter(Boolean);
  return element(
    "li",
    {},
    element(
      "time",
      { datetime: new Date(unix_ms).toISOString() },
      `${timeOfDay(unix_ms)}.${String(unix_ms % 1_000).padStart(3, "0")}`,
    ),
    element("b", {}, role ?? ""),
    ...facts.map((fact) => element("span", { class: "dim" }, fact)),
    ...(text ? [element("pre", {}, text)] : []),
  );
}

function showTail() {
  if (!current) return;
  const { role, stop, pending, received, isOpen, isPaused } = current;
  const list = byId("tail-list");
  const lines = pending.splice(0).map((event) => lineElement(typeof event === "string" ? lineOf(event) : event));
  list.prepend(...lines.reverse());
  while (list.children.length > MESSAGES_MAX) list.lastElementChild?.remove();

  const isStopped = stop.signal.aborted;
  const active = isPaused ? "Paused. New messages are counted and discarded." : `Watching ${role}.`;
  say(byId("tail-state"), isStopped ? stop.signal.reason : isOpen ? active : "Connecting.");
  byId("tail-state").className = isStopped && stop.signal.reason !== "Stopped." ? "bad" : "";
  const shown = received > list.children.length ? `, ${count(list.children.length)} shown` : "";
  say(byId("tail-count"), isOpen ? `${numberOf(received, "message")}${shown}` : "");
  say(byId("tail-pause"), isPaused ? "Resume" : "Pause");
  for (const control of [byId("tail-pause"), byId("tail-stop")]) {
    if (isStopped && document.activeElement === control) byId("tail-start").focus();
    control.hidden = isStopped;
  }
  byId("tail-scroll").hidden = list.children.length === 0;
}
