// The consumers of kept messages, and what an operator does to them.

import { call, pollSoon } from "./api.js";
import { button, byId, element, fieldById, follow, say, tableBody } from "./dom.js";
import { count, duration, numberOf, ROWS_MAX, rowsLeftOut } from "./format.js";
import { failureText } from "./send.js";
import { mesh } from "./state.js";

export function showConsumers() {
  const roles = byId("consumers").hasAttribute("open") ? mesh.kept : [];
  const all = roles.flatMap(({ role, consumers }) => consumers.map((consumer) => ({ role, ...consumer })));
  showRows(all.slice(0, ROWS_MAX));
  byId("consumer-table").hidden = all.length === 0;
  say(byId("consumer-note"), rowsLeftOut(all));
}

/** @param {Event} event */
export function saveConsumer(event) {
  event.preventDefault();
  const query = new URLSearchParams();
  new FormData(/** @type {HTMLFormElement} */ (event.target)).forEach((value, name) => {
    if (String(value).trim()) query.append(name, String(value).trim());
  });
  const role = fieldById("consumer-role").value.trim();
  const name = fieldById("consumer-name").value.trim() || "default";
  const where = fieldById("consumer-where").value.trim();
  if (where === "none") {
    query.append("where", "");
  } else if (where) {
    if (!confirm(`Let ${name} discard all messages of ${role} without ${where}?`)) return;
    for (const condition of where.split(/[\s,]+(?=[\w-]+=)/)) query.append("where", condition);
  }
  act(`${pathOf(role, name)}?${query}`, () => `Saved the consumer ${name} of ${role}.`);
}

const showRows = follow(
  tableBody("consumer-table"),
  ({ role, name }) => pathOf(role, name),
  ({ role, name }) => {
    const path = pathOf(role, name);
    let isPaused = false;
    const pause = button("", () => {
      const done = `${isPaused ? "Resumed" : "Paused"} the consumer ${name} of ${role}.`;
      act(`${path}/${isPaused ? "resume" : "pause"}`, () => done);
    });
    const retry = button("Retry now", () =>
      act(`${path}/retry`, ({ retried }) => `Ended the back-off of ${numberOf(retried, "message")}.`),
    );
    const purge = button("Purge finished", () => purgeFinished(role));
    const settings = element("td", { class: "dim" });
    const update = (consumer) => {
      isPaused = consumer.paused;
      say(pause, isPaused ? "Resume" : "Pause");
      say(settings, settingsOf(consumer));
    };
    const actions = element("td", {}, pause, retry, purge);
    return { root: element("tr", {}, element("td", {}, `${role} as ${name}`), settings, actions), update };
  },
);

/** @param {string} role */
function purgeFinished(role) {
  if (!confirm(`Delete the results and the finished messages of ${role}?`)) return;
  const path = `v1/kept/${encodeURIComponent(role)}/purge?finished=true`;
  act(path, ({ purged }) => `Purged ${numberOf(purged, "message")}.`);
}

/** @param {Consumer} consumer */
function settingsOf({ paused, where, attempts, in_order, lease_ms, keep_results_ms, discarded }) {
  const settings = [
    paused && "paused",
    where.length > 0 && `only where ${where.join(" and ")}`,
    attempts && numberOf(attempts, "attempt"),
    in_order && "in order",
    lease_ms && `lease ${duration(lease_ms)}`,
    keep_results_ms !== null && `results stay ${duration(keep_results_ms)}`,
    discarded > 0 && `${count(discarded)} discarded by filters`,
  ];
  return settings.filter(Boolean).join(", ");
}

/**
 * @param {string} role
 * @param {string} name
 */
function pathOf(role, name) {
  return `v1/kept/${encodeURIComponent(role)}/consumers/${encodeURIComponent(name)}`;
}

/**
 * @param {string} path
 * @param {(answer: any) => string} describe
 */
async function act(path, describe) {
  const outcome = byId("consumer-outcome");
  try {
    const response = await call(path, { method: "POST" });
    const answer = response.status === 204 ? {} : await response.json();
    outcome.replaceChildren(element("span", { class: "good" }, describe(answer)));
  } catch (error) {
    outcome.replaceChildren(...failureText(error, false));
  }
  pollSoon("kept");
}
