// What the node said last, what the user chose to see, and what follows from these.

import { numberOf, serviceOf, shortId } from "./format.js";

/** @type {MeshState} */
export const mesh = {
  self: "",
  members: new Map(),
  roles: { roles: [], total: 0 },
  matches: new Map(),
  queues: [],
  queuesOfWorker: new Map(),
  samples: new Map(),
  electors: [],
  owners: [],
  programs: [],
  kept: [],
  keepers: [],
  hadKeepers: false,
  rates: [],
  reported: [],
  failures: new Map(),
  errors: new Map(),
};

/** @type {ViewState} */
export const view = { list: "members", words: "", link: "all", chosen: "", withInternal: false, queue: "" };

/** The page requests at most this many of a member's roles, and as many of its internal ones. */
export const MEMBER_ROLES_MAX = 32;

/** Who joined, until they are gone: a command is often gone before the members are asked for again. */
export const newcomers = new Map();
/** The members of the answer before the last: the event that one has gone may come after an answer without it. */
let former = new Map();
/**
 * @param {string} id
 * @returns {Member | undefined}
 */
export const memberOf = (id) => mesh.members.get(id) ?? newcomers.get(id) ?? former.get(id);

/**
 * What people call a node: its service, if it says one, and the start of its id.
 * @param {string} id
 */
export function nameOf(id, member = memberOf(id)) {
  return `${member ? serviceOf(member) : ""} ${shortId(id)}`.trim();
}

/**
 * The same with the node's host, where there is room for it.
 * @param {string} id
 */
export function nameAndHost(id) {
  const host = memberOf(id)?.host;
  return host ? `${nameOf(id)} on ${host}` : nameOf(id);
}

/** @param {Map<string, Member>} members */
export function setMembers(members) {
  former = mesh.members;
  mesh.members = members;
}

/**
 * Roles that queues, electors and daemons hold for themselves.
 * @param {string} role
 */
export const isInternal = (role) => role.startsWith("rolecast:");
/** @param {string} role */
export const isShownRole = (role) => view.withInternal || !isInternal(role);
/**
 * A pattern, such as `orders:*`, is among the roles of its subscribers.
 * @param {string} role
 */
export const isPattern = (role) => role.length > 1 && role.endsWith("*");
/**
 * @param {string} pattern
 * @param {string} role
 */
export const covers = (pattern, role) =>
  isPattern(pattern) && role !== "*" && !isInternal(role) && role.startsWith(pattern.slice(0, -1));
/** @param {string[]} roles */
export const shownRoles = (roles) => roles.filter(isShownRole);
/**
 * What follows the prefix in those roles that have it.
 * @param {string[]} roles
 * @param {string} prefix
 */
export const suffixes = (roles, prefix) =>
  roles.filter((role) => role.startsWith(prefix)).map((role) => role.slice(prefix.length));

/**
 * The queue of a consumer of kept messages has an internal name.
 * @param {string} queue
 */
export const queueName = (queue) => queue.replace(/^rolecast:kept:([^:]+):(.*)$/s, "$2 as $1");

/** @param {string} queue */
export const roleOfQueue = (queue) => queue.replace(/^rolecast:kept:[^:]+:/, "");

/**
 * @param {string} role
 * @param {string} consumer
 */
export const queueOfConsumer = (role, consumer) =>
  consumer === "default" ? role : `rolecast:kept:${consumer}:${role}`;

/**
 * Whether jobs are due and no worker exists. Scheduled jobs need none yet.
 * @param {Queue} queue
 */
export const lacksWorker = ({ all_waiting, all_retrying, workers, partial }) =>
  all_waiting + all_retrying > 0 && workers.length === 0 && !partial;

/**
 * How long the oldest waiting job has been in its queue, or 0 if that is unknown.
 * The keepers know only the age of the oldest unfinished job, which says nothing if that one may be scheduled or retrying.
 * @param {Queue} queue
 */
export function waitedMs({ all_waiting, oldest_ms, kept }) {
  const stored_ms = kept?.waiting && !kept.scheduled && !kept.retrying ? kept.oldest_ms : 0;
  return all_waiting ? Math.max(oldest_ms, stored_ms) : 0;
}

/**
 * How many of a member's roles are missing from its list, without the internal ones.
 * @param {RoleList} member
 */
export const unlistedRoles = ({ roles, role_count }) =>
  Math.max(0, (role_count ?? 0) - roles.filter((role) => !isInternal(role)).length);

/**
 * The node does not count internal roles, so a full list of them may be incomplete.
 * @param {RoleList} member
 */
const mayLackInternalRoles = ({ roles }) => roles.filter(isInternal).length >= MEMBER_ROLES_MAX;

/** @param {RoleList} member */
export const isShortened = (member) => unlistedRoles(member) > 0 || mayLackInternalRoles(member);

/**
 * A member's roles on one line. A shortened list begins with the count, since a narrow column cuts off the end.
 * @param {RoleList} member
 */
export function rolesText(member) {
  const names = shownRoles(member.roles).join(" ");
  if (unlistedRoles(member)) return `${numberOf(member.role_count ?? 0, "role")}: ${names} …`;
  return view.withInternal && mayLackInternalRoles(member) ? `${names} …` : names;
}

/**
 * What a member's internal roles mean to a user. The other tables fill in what a shortened list lacks.
 * @param {Member} member
 */
export function dutiesOf(member) {
  const { node, roles } = member;
  const queues = mayLackInternalRoles(member)
    ? (mesh.queuesOfWorker.get(node) ?? [])
    : suffixes(roles, "rolecast:worker:");
  const seat = suffixes(roles, "rolecast:elector:")[0] ?? mesh.electors.find((elector) => elector.node === node)?.seat;
  const isKeeper =
    suffixes(roles, "rolecast:keeper:").length > 0 || mesh.keepers.some((keeper) => keeper.node === node);
  const work = queues.length > MEMBER_ROLES_MAX ? numberOf(queues.length, "queue") : queues.map(queueName).join(" ");
  const duties = [
    work && `works on ${work}`,
    seat && `elector ${seat}`,
    isKeeper && "keeper",
    roles.includes("rolecast:host") && "daemon",
  ];
  return duties.filter(Boolean).join(", ");
}

/** @param {Seat[]} electors */
export const leaderOf = (electors) => electors.find(({ state }) => state === "leads");

/**
 * All seats, also those that no elector has.
 * @param {Seat[]} electors
 * @returns {Seat[]}
 */
export function seatsOf(electors) {
  const most = Math.max(
    0,
    ...electors.map(({ seat, seats }) => Math.max(seat, leaderOf(electors)?.seats ?? seats ?? 0)),
  );
  const bySeat = new Map(electors.map((elector) => [elector.seat, elector]));
  return Array.from({ length: most }, (_, at) => bySeat.get(at + 1) ?? { seat: at + 1, state: "empty" });
}
