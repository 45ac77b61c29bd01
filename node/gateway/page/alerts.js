// The list of what is wrong, at the top of the page.

import { pollSoon } from "./api.js";
import { button, byId, element, follow } from "./dom.js";
import { count, numberOf, ROWS_MAX, timeOfDay } from "./format.js";
import { keptTrouble } from "./kept.js";
import { factElement } from "./members.js";
import { lookUpRole } from "./roles.js";
import { isInternal, isPattern, isShortened, lacksWorker, leaderOf, memberOf, mesh, nameOf, queueName, seatsOf, suffixes, unlistedRoles } from "./state.js";

export const TROUBLES_MS = 1_000;

/** What mends itself within this time, such as a restart, is not shown as trouble. */
const TROUBLE_MS = 5_000;

/** The page remembers this many failed members. The node knows nothing of members that are gone. */
const FAILURES_MAX = 20;
/** In a mesh with shortened lists of roles, the page asks the node about this many roles of a failed member. */
const LOOKUPS_MAX = 4;

/**
 * Remembers the roles of a member that was declared down.
 * @param {string} node
 * @param {number} unix_ms
 */
export function noteFailure(node, unix_ms) {
  const member = memberOf(node);
  if (!member) return;
  const roles = member.roles.filter((role) => !isInternal(role) || /^rolecast:(worker|elector):/.test(role));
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

/** What nobody does without these roles. */
function missing(roles) {
  const missed = [
    ["holds", roles.filter((role) => !isInternal(role) && !isPattern(role))],
    ["subscribes to", roles.filter(isPattern)],
    ["works for", suffixes(roles, "rolecast:worker:")],
    // The other electors, if there are any, say themselves who is missing.
    ["is elector", mesh.electors.length ? [] : suffixes(roles, "rolecast:elector:")],
  ];
  return missed.filter(([, names]) => names.length).map(([does, names]) => `nobody ${does} ${names.join(", ")}`).join(", and ");
}

function lostRoles() {
  return [...mesh.failures].filter(([, { unheld }]) => missing(unheld)).map(([node, { name, unix_ms, unheld }]) => ({
    key: node,
    text: [`Since ${name} failed at ${timeOfDay(unix_ms)}, ${missing(unheld)}.`],
    dismiss: () => mesh.failures.delete(node),
  }));
}

function unreachable() {
  const nodes = [...mesh.members.values()].filter(({ link }) => link === "unreachable").map(({ node }) => ({ node }));
  const more = nodes.length > 3 ? [{ only: "unreachable", text: `and ${count(nodes.length - 3)} more` }] : [];
  return nodes.length ? [{ key: "unreachable", text: ["This node does not reach", ...nodes.slice(0, 3), ...more] }] : [];
}

function idleQueues() {
  return mesh.queues.filter(lacksWorker).map(({ queue, all_waiting: waiting }) => ({
    key: `queue ${queue}`,
    text: [`${numberOf(waiting, "job")} of ${queueName(queue)} cannot begin, since nobody works for it.`],
  }));
}

function missingElectors() {
  const seats = seatsOf(mesh.electors);
  const empty = seats.filter(({ state }) => state === "empty" || state === "silent").map(({ seat }) => seat);
  if (seats.length && !leaderOf(mesh.electors)) return [{ key: "leader", text: ["No elector leads, so nothing is decided."] }];
  if (empty.length === 0) return [];
  const who = empty.length === 1 ? `Elector ${empty[0]} of ${seats.length} is` : `Electors ${empty.join(", ")} of ${seats.length} are`;
  return [{ key: "seats", text: [`${who} missing.`] }];
}

function failingPrograms() {
  return mesh.programs.filter(({ state }) => state === "failing").map(({ program }) => ({
    key: `program ${program}`,
    text: [`The program ${program} fails, and is started again and again.`],
  }));
}

function keptTroubles() {
  const full = mesh.keepers.filter(({ room_bytes, state }) => room_bytes === 0 && ["leads", "follows"].includes(state));
  return [
    ...(keptTrouble() ? [{ key: "kept", text: [keptTrouble()] }] : []),
    ...full.map(({ seat }) => ({ key: `keeper ${seat}`, text: [`The store of keeper ${seat} is full.`] })),
    ...mesh.kept.filter(({ bytes, bytes_max }) => bytes_max != null && bytes >= bytes_max).slice(0, ROWS_MAX)
      .map(({ role }) => ({ key: `limit ${role}`, text: [`The role ${role} is at its limit, and refuses new kept messages.`] })),
  ];
}

const showTroubleLines = follow(byId("trouble-list"), ({ key }) => key, () => {
  const root = element("li");
  let told = "";
  const update = ({ text, dismiss }) => {
    if (told === JSON.stringify(text)) return;
    told = JSON.stringify(text);
    const end = dismiss && button("Dismiss", () => { dismiss(); showTroubles(); });
    root.replaceChildren(...text.map(factElement), ...(end ? [end] : []));
  };
  return { root, update };
});

/** Since when there is which trouble, in the time of the page. */
const troubledSince = new Map();

export async function showTroubles() {
  const found = [...unreachable(), ...lostRoles(), ...idleQueues(), ...failingPrograms(), ...missingElectors(), ...keptTroubles()];
  for (const key of troubledSince.keys()) if (!found.some((trouble) => trouble.key === key)) troubledSince.delete(key);
  const now = performance.now();
  // What is wrong when the page opens has most likely been so for a while.
  for (const { key } of found) if (!troubledSince.has(key)) troubledSince.set(key, now < TROUBLE_MS ? -TROUBLE_MS : now);
  const lasting = found.filter(({ key }) => now - troubledSince.get(key) >= TROUBLE_MS);
  byId("troubles").hidden = lasting.length === 0 || byId("main").hidden;
  showTroubleLines(lasting);
}
