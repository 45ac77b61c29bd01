// The list of what is wrong, at the top of the page.

import { contact, load, pollSoon } from "./api.js";
import { button, byId, element, follow, say } from "./dom.js";
import { findingsOf, problemCount, summaryOf } from "./findings.js";
import { count } from "./format.js";
import { factElement } from "./members.js";
import { lookUpRole } from "./roles.js";
import { isInternal, isShortened, memberOf, mesh, nameOf, unlistedRoles } from "./state.js";

export const ALERTS_MS = 1_000;
/** What fixes itself within this time, such as a restart, is not shown. */
const GRACE_MS = 5_000;
/** The page remembers this many failed members. The node does not remember their roles. */
const FAILURES_MAX = 20;
/** In a mesh with shortened lists of roles, the page asks the node about this many roles of a failed member. */
const LOOKUPS_MAX = 4;

export async function refreshFindings() {
  mesh.reported = (await load("findings", "v1/findings"))?.findings ?? mesh.reported;
}

/**
 * Remembers the roles of a member that was declared down.
 * @param {string} node
 * @param {number} unix_ms
 */
export function noteFailure(node, unix_ms) {
  const member = memberOf(node);
  if (!member) return;
  const roles = member.roles.filter((role) => !isInternal(role) || role.startsWith("rolecast:worker:"));
  mesh.failures.set(node, { name: nameOf(node), unix_ms, roles, unheld: [], unlisted: unlistedRoles(member) });
  for (const oldest of [...mesh.failures.keys()].slice(0, -FAILURES_MAX)) mesh.failures.delete(oldest);
  pollSoon("failures");
}

/** Finds the roles of failed members that nobody else holds, and forgets the others. */
export async function refreshFailures() {
  for (const [node, failure] of mesh.failures) {
    const others = [...mesh.members.values()].filter((member) => member.node !== node);
    const held = new Set(others.flatMap(({ roles }) => roles));
    let unheld = failure.roles.filter((role) => !held.has(role));
    if (others.some(isShortened)) {
      const found = await Promise.all(unheld.slice(0, LOOKUPS_MAX).map(lookUpRole));
      for (const { role, holders } of found) if (holders.some((holder) => holder !== node)) held.add(role);
      unheld = found.map(({ role }) => role).filter((role) => !held.has(role));
    }
    failure.roles = failure.roles.filter((role) => !held.has(role));
    failure.unheld = unheld;
    if (failure.roles.length === 0) mesh.failures.delete(node);
  }
}

const showAlertLines = follow(
  byId("trouble-list"),
  ({ key }) => key,
  () => {
    const [label, text, advice, links] = [
      element("b"),
      element("span"),
      element("span", { class: "dim" }),
      element("span", { class: "links" }),
    ];
    let shown = "";
    const update = (finding) => {
      say(label, finding.severity === "critical" ? "Critical" : "Warning");
      label.className = finding.severity === "critical" ? "bad" : "warning";
      say(text, finding.text);
      // The counts in the text change all the time, which must not take the focus from a link.
      if (shown === JSON.stringify([finding.advice, finding.links])) return;
      shown = JSON.stringify([finding.advice, finding.links]);
      advice.replaceChildren(
        ...finding.advice.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part)),
      );
      links.replaceChildren(...finding.links.map(factElement));
      if (finding.failure) links.append(button("Dismiss", () => dismiss(finding.failure)));
    };
    return { root: element("li", {}, label, element("p", {}, text, " ", advice, " ", links)), update };
  },
);

function dismiss(node) {
  mesh.failures.delete(node);
  pollSoon("alerts");
}

/** When each finding was first seen, in the time of the page. */
let firstSeen = new Map();

export async function showAlerts() {
  const now = performance.now();
  const found = findingsOf(mesh);
  // What is wrong when the page opens has most likely been so for a while.
  const since = now < GRACE_MS ? -GRACE_MS : now;
  firstSeen = new Map(found.map(({ key }) => [key, firstSeen.get(key) ?? since]));
  const lasting = found.filter(({ key }) => now - firstSeen.get(key) >= GRACE_MS);
  showAlertLines(lasting);

  const isBlind = contact.error !== null;
  const summary = isBlind
    ? "The state of the mesh is unknown, because the page cannot read it from this node."
    : summaryOf(lasting, mesh.errors);
  say(byId("trouble-summary"), summary);
  byId("troubles").className = isBlind
    ? "critical"
    : (lasting[0]?.severity ?? (summary.startsWith("Nothing") ? "healthy" : ""));
  const problems = isBlind ? "?" : lasting.length && count(problemCount(lasting));
  document.title = `${problems ? `(${problems}) ` : ""}${nameOf(mesh.self)} - Rolecast`;
}
