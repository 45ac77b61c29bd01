// Kept messages, their keepers and dead letters.

import { call, intervalFor, load, QUEUES_MS, read, sourceNote } from "./api.js";
import { showConsumers } from "./consumers.js";
import { button, byId, element, follow, say, tableBody } from "./dom.js";
import { count, duration, numberOf, order, ROWS_MAX, rowsLeftOut, shortened, size } from "./format.js";
import { reveal } from "./members.js";
import { showQueues } from "./queues.js";
import { failureText } from "./send.js";
import { leaderOf, mesh, nameAndHost, seatsOf } from "./state.js";

/** The role whose dead letters are open, the position at which they begin, and that of the next page. */
export const dead = { role: "", from: 0, next: 0, asked: 0 };
const DEAD_PAGE = 20;
const LETTER_CHARS_MAX = 2_000;

/** Only a leading keeper knows the roles. Without one, the node would wait and then refuse. */
export async function refreshKept() {
  mesh.keepers = (await load("keepers", "v1/kept/keepers"))?.keepers ?? mesh.keepers;
  if (leaderOf(mesh.keepers)) {
    mesh.kept = (await load("kept messages", "v1/kept"))?.kept ?? mesh.kept;
  } else {
    mesh.kept = [];
    mesh.errors.set("kept messages", null);
  }
  // Once there were keepers, their absence is news.
  mesh.hadKeepers ||= mesh.keepers.length > 0;
  byId("kept").hidden = !mesh.hadKeepers;
  // Dead letters come first, so that the limit on rows does not hide them.
  showKeptRows(
    [...mesh.kept]
      .sort((a, b) => Number(b.dead > 0) - Number(a.dead > 0))
      .slice(0, ROWS_MAX)
      .sort((a, b) => order(a.role, b.role)),
  );
  showQueues(true);
  showConsumers();
  showKeepers(seatsOf(mesh.keepers));
  byId("kept-table").hidden = mesh.kept.length === 0;
  byId("keeper-table").hidden = mesh.keepers.length === 0;
  byId("kept-note").className = keptTrouble() ? "bad" : "dim";
  say(byId("kept-note"), keptTrouble() || (mesh.kept.length ? rowsLeftOut(mesh.kept) : "No role has kept messages."));
  return intervalFor(mesh.kept.length, QUEUES_MS);
}

function keptTrouble() {
  if (mesh.errors.get("kept messages")) return sourceNote("kept messages");
  return !mesh.hadKeepers || leaderOf(mesh.keepers)
    ? ""
    : "No keeper leads, so no message is stored or delivered from disk.";
}

/** What a role has on disk. Its consumers are in the table of queues. */
const showKeptRows = follow(
  tableBody("kept-table"),
  ({ role }) => role,
  ({ role }) => {
    const cells = [0, 1, 2, 3].map(() => element("td", { class: "number" }));
    const [open, none] = [
      button("", () => openDead(role), { title: `Show the dead letters of ${role}` }),
      element("span", {}, "0"),
    ];
    const note = element("span", { class: "dim" });
    cells[3].append(open, none);
    const update = ({ consumers, messages, bytes, bytes_max, dead }) => {
      say(note, bytes_max == null ? "" : ` limit ${size(bytes_max)}`);
      say(cells[0], count(consumers.length));
      say(cells[1], count(messages));
      say(cells[2], size(bytes));
      say(open, count(dead));
      open.hidden = dead === 0;
      none.hidden = dead > 0;
    };
    return { root: element("tr", {}, element("td", {}, element("span", {}, role), note), ...cells), update };
  },
);

const showKeepers = follow(
  tableBody("keeper-table"),
  ({ seat }) => seat,
  ({ seat }) => {
    let sitter = "";
    const node = button("", () => reveal(sitter));
    const [state, disk] = [element("td"), element("td", { class: "number" })];
    const update = (keeper) => {
      sitter = keeper.node;
      node.hidden = !sitter;
      say(node, nameAndHost(sitter));
      say(state, keeper.reason ?? keeper.state);
      state.className = { leads: "good", follows: "", silent: "bad" }[keeper.state] ?? "warning";
      say(disk, keeper.bytes_max ? `${size(keeper.bytes)} of ${size(keeper.bytes_max)}` : "");
    };
    return { root: element("tr", {}, element("td", {}, String(seat)), element("td", {}, node), state, disk), update };
  },
);

/** @param {string} role */
export async function openDead(role, from = 0) {
  Object.assign(dead, { role, from });
  say(byId("dead-title"), `Dead letters of ${role}`);
  say(byId("dead-outcome"), "");
  byId("dead-list").replaceChildren();
  byId("dead").hidden = false;
  byId("dead-title").focus();
  await refreshDead();
}

async function refreshDead() {
  const asked = ++dead.asked;
  const answer = await read(`v1/kept/${encodeURIComponent(dead.role)}/dead?from=${dead.from}&limit=${DEAD_PAGE}`).catch(
    (error) => ({ error }),
  );
  if (asked !== dead.asked) return;
  dead.next = answer.next;
  byId("dead-list").replaceChildren(...(answer.dead ?? []).map((letter) => letterElement(dead.role, letter)));
  byId("dead-more").hidden = answer.next == null;
  say(
    byId("dead-note"),
    answer.error?.message ?? (answer.dead.length ? "" : `There are no ${dead.from ? "more " : ""}dead letters.`),
  );
}

function letterElement(role, letter) {
  const { position, consumer, attempts, reason, id, key, age_ms, headers } = letter;
  const names = [
    id && `id ${id}`,
    key && `key ${key}`,
    `stored ${duration(age_ms)} ago`,
    ...Object.entries(headers).map((pair) => pair.join("=")),
  ];
  const again = () => sendAgain(role, `?${new URLSearchParams({ as: consumer, position })}`);
  const remove = async () => {
    await deleteDeadLetter(role, position, byId("dead-outcome"));
    byId("dead-title").focus();
    await Promise.all([refreshDead(), refreshKept()]);
  };
  return element(
    "li",
    {},
    button("Send again", again, { "aria-label": `Send ${position} again to ${consumer}` }),
    button("Delete", remove, { "aria-label": `Delete ${position}` }),
    element(
      "p",
      {},
      element("b", {}, `${position} `),
      `${consumer} gave up after ${numberOf(attempts, "attempt")}: `,
      element("span", { class: "bad" }, reason),
    ),
    element(
      "p",
      { class: "dim" },
      ...names.filter(Boolean).flatMap((name, at) => [at ? ", " : "", element("span", {}, name)]),
    ),
    ...tracebackElements(letter),
    ...payloadElements(letter),
  );
}

/** @param {{ traceback?: string }} letter */
export function tracebackElements({ traceback }) {
  return traceback ? [element("pre", { class: "traceback", tabindex: 0, title: "Traceback" }, traceback)] : [];
}

/** @param {{ payload?: string, payload_hex: string }} message */
export function payloadElements({ payload, payload_hex }) {
  const text = payload ?? payload_hex.slice(0, LETTER_CHARS_MAX).replace(/..(?!$)/g, "$& ");
  const attributes = { class: "payload", tabindex: 0, title: "Payload" };
  return text ? [element("pre", attributes, shortened(text, LETTER_CHARS_MAX))] : [];
}

/**
 * Asks the reader first. The node spares a letter that has been sent again since, or that another consumer still needs.
 * @param {string} role
 * @param {number} position
 * @param {HTMLElement} outcome
 */
export async function deleteDeadLetter(role, position, outcome) {
  if (!confirm(`Delete the dead letter ${position} of ${role}?`)) return;
  try {
    const path = `v1/kept/${encodeURIComponent(role)}/purge?dead=true&position=${position}`;
    const { purged } = await (await call(path, { method: "POST" })).json();
    const text = purged
      ? `Deleted the dead letter ${position}.`
      : `Nothing was deleted: ${position} is no dead letter any more, or another consumer still needs it.`;
    outcome.replaceChildren(element("span", { class: purged ? "good" : "warning" }, text));
  } catch (error) {
    outcome.replaceChildren(...failureText(error, false));
  }
}

/**
 * @param {string} role
 * @param {string} query
 */
export async function sendAgain(role, query) {
  const outcome = byId("dead-outcome");
  try {
    const { again } = await (
      await call(`v1/kept/${encodeURIComponent(role)}/again${query}`, { method: "POST" })
    ).json();
    outcome.replaceChildren(element("span", { class: "good" }, `Sent ${numberOf(again, "message")} again.`));
  } catch (error) {
    outcome.replaceChildren(...failureText(error, false));
  }
  // The button that had the focus is about to go.
  byId("dead-title").focus();
  await Promise.all([refreshDead(), refreshKept()]);
}
