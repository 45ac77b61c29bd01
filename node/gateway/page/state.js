// What the node said last, what the user chose to see, and what follows from these.

import { serviceOf, shortId } from "./format.js";

/** @type {MeshState} */
export const mesh = {
  self: "",
  members: new Map(),
  queues: [],
  electors: [],
  owners: [],
  programs: [],
  kept: [],
  keepers: [],
  hadKeepers: false,
  errors: new Map(),
};

/** @type {ViewState} */
export const view = { list: "members", words: "", link: "all", chosen: "", withInternal: false };

/** Who joined, until they are gone: a command is often gone before the members are asked for again. */
export const newcomers = new Map();
/** The members of the answer before the last: the event that one has gone may come after an answer without it. */
let former = new Map();
export const memberOf = (id) => mesh.members.get(id) ?? newcomers.get(id) ?? former.get(id);

/** What people call a node: its service, if it says one, and the start of its id. */
export function nameOf(id, member = memberOf(id)) {
  return `${member ? serviceOf(member) : ""} ${shortId(id)}`.trim();
}

/** The same with the node's host, where there is room for it. */
export function nameAndHost(id) {
  const host = memberOf(id)?.host;
  return host ? `${nameOf(id)} on ${host}` : nameOf(id);
}

export function setMembers(members) {
  former = mesh.members;
  mesh.members = members;
}

/** Roles that queues, electors and daemons hold for themselves. */
export const isInternal = (role) => role.startsWith("rolecast:");
export const isShownRole = (role) => view.withInternal || !isInternal(role);
/** A pattern, such as `orders:*`, is among the roles of its subscribers. */
export const isPattern = (role) => role.length > 1 && role.endsWith("*");
export const covers = (pattern, role) => isPattern(pattern) && role !== "*" && !isInternal(role) && role.startsWith(pattern.slice(0, -1));
export const shownRoles = (roles) => roles.filter(isShownRole);
/** What follows the prefix in those roles that have it. */
export const suffixes = (roles, prefix) => roles.filter((role) => role.startsWith(prefix)).map((role) => role.slice(prefix.length));

/** The queue of a consumer of kept messages has an internal name. */
export const queueName = (queue) => queue.replace(/^rolecast:kept:([^:]+):(.*)$/s, "$2 as $1");

/** What a member's internal roles mean to a user. */
export function dutiesOf({ roles }) {
  const [queues, seats] = [suffixes(roles, "rolecast:worker:"), suffixes(roles, "rolecast:elector:")];
  const duties = [queues.length && `works on ${queues.map(queueName).join(" ")}`, seats.length && `elector ${seats[0]}`,
    suffixes(roles, "rolecast:keeper:").length && "keeper", roles.includes("rolecast:host") && "daemon"];
  return duties.filter(Boolean).join(", ");
}

export const leaderOf = (electors) => electors.find(({ state }) => state === "leads");

/** All seats, also those that no elector has. */
export function seatsOf(electors) {
  const most = Math.max(0, ...electors.map(({ seat, seats }) => Math.max(seat, leaderOf(electors)?.seats ?? seats)));
  const bySeat = new Map(electors.map((elector) => [elector.seat, elector]));
  return Array.from({ length: most }, (_, at) => bySeat.get(at + 1) ?? { seat: at + 1, state: "empty" });
}
