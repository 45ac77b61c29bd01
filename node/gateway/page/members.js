// The table of members, its filter, and the page's address, which restores what it shows.

import { CALM_MS, MEMBERS_MS, noteContact, pollSoon, RETRY_MS, read, sourceNote } from "./api.js";
import { button, byId, element, fieldById, follow, oneStop, say, set, sorter } from "./dom.js";
import { shownOwners, showOwners } from "./electors.js";
import { keepEventStop, lines } from "./events.js";
import { count, duration, hostOf, NO_SITE, numberOf, ROWS_MAX, serviceOf, shortId } from "./format.js";
import { openDead } from "./kept.js";
import { showMap } from "./map.js";
import { revealQueue } from "./queues.js";
import { filterWords, hasWord, keepRoleStop, showRoleTable } from "./roles.js";
import { writeTo } from "./send.js";
import {
  dutiesOf,
  isInternal,
  isShortened,
  MEMBER_ROLES_MAX,
  mesh,
  nameAndHost,
  queueName,
  rolesText,
  setMembers,
  shownRoles,
  unlistedRoles,
  view,
} from "./state.js";

let meetMembers;
export const membersMet = new Promise((resolve) => {
  meetMembers = resolve;
});

export async function refreshMembers() {
  const askedAt = Date.now();
  let answer;
  try {
    answer = await read(`v1/members?roles_max=${MEMBER_ROLES_MAX}`);
    noteContact(askedAt, null);
  } catch (error) {
    noteContact(askedAt, error);
    return RETRY_MS;
  }
  mesh.self = answer.seen_by;
  setMembers(new Map(answer.members.map((member) => [member.node, prepared(member)])));
  showSelf();
  showMembers(true);
  meetMembers();
  return MEMBERS_MS;
}

/** A member with what the filter looks through besides its roles. A narrow column shows first what its program holds. */
function prepared(member) {
  const { node, addr, site, host, labels, link, state } = member;
  const roles = [...member.roles].sort((a, b) => Number(isInternal(a)) - Number(isInternal(b)));
  const pairs = Object.entries(labels ?? {}).map((pair) => pair.join("="));
  const words = [node, addr, site || NO_SITE, host, serviceOf(member), link, state, dutiesOf(member), ...pairs];
  return { ...member, roles, pairs, words: words.join(" ").toLowerCase() };
}

/** How members are reached, trouble first. */
const LINKS = [
  { key: "unreachable", title: "Unreachable", has: ({ link }) => link === "unreachable" },
  { key: "suspect", title: "Suspect", has: ({ state }) => state === "suspect" },
  { key: "via", title: "Relayed", has: ({ link }) => link === "via" },
  { key: "resting", title: "Resting", has: ({ link }) => link === "resting" },
  { key: "daemon", title: "Over daemons", has: ({ link }) => link === "daemon" },
  { key: "direct", title: "Direct", has: ({ link }) => link === "direct" },
  { key: "all", title: "All", has: () => true },
];

const COLUMNS = [
  { key: "node", title: "Node", value: (member) => member.node },
  { key: "service", title: "Service", value: serviceOf },
  { key: "host", title: "Host", value: hostOf },
  { key: "site", title: "Site", value: (member) => member.site ?? "" },
  { key: "roles", title: "Roles", value: (member) => `${rolesText(member)} ${dutiesOf(member)}`.trim() },
  { key: "link", title: "Link", value: (member) => LINKS.findIndex(({ has }) => has(member)) },
  { key: "rtt", title: "Round trip", value: (member) => member.rtt_ms ?? "" },
];

/** @param {Member} member */
export const hasLink = (member) => LINKS.find(({ key }) => key === view.link)?.has(member);

/**
 * Whether a member passes the filter.
 * @param {Member} member
 */
export function isShown(member) {
  const roles = shownRoles(member.roles);
  const text = `${member.words} ${roles.join(" ").toLowerCase()}`;
  return (
    hasLink(member) &&
    filterWords().every((word) => hasWord(text, roles, word) || mesh.matches.get(word)?.holders.has(member.node))
  );
}

const sortMembers = sorter(byId("member-heads"), COLUMNS, "service", () => showMembers());

export function showMembers(isFresh = false) {
  const all = [...mesh.members.values()];
  const shown = sortMembers(all.filter(isShown), isFresh);
  showRows(shown);
  showLists({
    members: { shown: shown.length, all: all.length, note: memberNote(all) },
    roles: showRoleTable(isFresh),
  });
  keepMemberStop();
  keepRoleStop();
  showLinkCounts(all);
  showMap(all);
  clearTimeout(addressTimer);
  addressTimer = setTimeout(showAddress, CALM_MS);
}

/** The filter finds a member by an unlisted role only if the node's search has returned that role. */
function memberNote(all) {
  if (!all.some(isShortened)) return "";
  const matches = filterWords().map((word) => mesh.matches.get(word));
  if (matches.includes(undefined)) return sourceNote("roles") || "Searching.";
  const isPartial = matches.some((match) => match && match.total > match.roles.length);
  return isPartial ? `More than ${count(ROWS_MAX)} roles match, so some of their holders may be missing.` : "";
}

function showLists(lists) {
  for (const choice of byId("lists").querySelectorAll("button")) {
    const { shown, all, note } = lists[choice.value];
    const isChosen = choice.value === view.list;
    set(choice, { "aria-pressed": isChosen });
    say(choice.children[0], shown === all ? count(all) : `${count(shown)} of ${count(all)}`);
    byId(choice.value === "members" ? "member-table" : "role-table").hidden = !isChosen;
    const empty = all ? "Nothing matches the filter." : "No node holds a role.";
    if (isChosen) say(byId("member-note"), note || (shown ? "" : empty));
  }
}

function showSelf() {
  const self = mesh.members.get(mesh.self);
  const parts = [nameAndHost(mesh.self), self?.addr, self?.site && `in ${self.site}`];
  say(byId("self"), `as seen by ${parts.filter(Boolean).join(", ")}`);
}

/** The numbers at the top are the mesh's health, the drawing's legend, and filters. */
const showLinks = follow(
  byId("links"),
  ({ key }) => key,
  ({ key, title }) => {
    const number = element("b");
    const choose = () => {
      view.link = view.link === key ? "all" : key;
      showMembers();
    };
    const root = button("", choose);
    root.append(element("span", { class: `mark ${key}` }), `${title} `, number);
    const update = ({ number: now }) => {
      say(number, count(now));
      root.className = now === 0 ? "none" : "";
      set(root, { "aria-pressed": view.link === key });
    };
    return { root, update };
  },
);

function showLinkCounts(all) {
  showLinks(LINKS.map((link) => ({ ...link, number: all.filter(link.has).length })).reverse());
}

const showRows = follow(
  byId("member-table"),
  ({ node }) => node,
  ({ node }) => {
    const cells = COLUMNS.map(() => element("td"));
    const open = button(shortId(node), () => choose(node), { class: "plain id name", tabindex: -1, title: node });
    const [mark, link] = [element("span"), element("span")];
    const [held, duties] = [element("span", { class: "held" }), element("span", { class: "duties" })];
    let details;
    const row = element("tr", { class: "member" }, ...cells);
    const root = element("tbody", {}, row);
    // The whole row is a target for a finger or a pointer, unless it has just selected text.
    row.addEventListener("click", ({ target }) => target !== open && getSelection()?.isCollapsed && choose(node));
    cells[0].append(open);
    cells[4].append(held, duties);
    cells[5].append(mark, link);
    const update = (member) => {
      [serviceOf(member), hostOf(member), member.site ?? ""].forEach((text, at) => {
        say(cells[at + 1], text);
        set(cells[at + 1], { title: text });
      });
      cells[2].className = member.host ? "" : "dim";
      say(held, rolesText(member));
      say(duties, view.withInternal ? "" : dutiesOf(member));
      set(cells[4], { title: `${held.textContent} ${duties.textContent}`.trim() });
      mark.className = `mark ${member.link}`;
      link.className = { unreachable: "bad" }[member.link] ?? (member.state === "suspect" ? "warning" : "");
      say(link, linkText(member));
      say(cells[6], member.rtt_ms == null ? "" : duration(member.rtt_ms));
      const isChosen = member.node === view.chosen;
      set(open, { "aria-expanded": isChosen });
      root.className = isChosen ? "chosen" : "";
      if (!isChosen) return details?.root.remove();
      details ??= detailsRow(COLUMNS.length);
      details.update(factsOf(member));
      if (!details.root.parentNode) root.append(details.root);
    };
    return { root, update };
  },
);

/** @param {Member} member */
export function linkText({ link, via, state }) {
  const text = { self: "this node", daemon: "over daemons", via: `via ${shortId(via)}` }[link] ?? link;
  // Who is unreachable is soon suspect as well.
  return state === "suspect" && link !== "unreachable" ? `${text}, suspect` : text;
}

function factsOf(member) {
  const { node, addr, site, host, epoch, pairs, via } = member;
  const roles = shownRoles(member.roles);
  const queues = mesh.queuesOfWorker.get(node) ?? [];
  const listed = new Set(queues.slice(0, MEMBER_ROLES_MAX));
  const jobs = mesh.queues
    .filter(({ queue }) => listed.has(queue))
    .flatMap(({ queue, workers }) =>
      workers.filter((worker) => worker.node === node).map((worker) => `${queueName(queue)}: ${workOf(worker)}`),
    );
  const owned = shownOwners().filter((owner) => owner.node === node);
  const more = (number) => (number > 0 ? [`and ${count(number)} more`] : []);
  const elector = mesh.electors.find((elector) => elector.node === node);
  const facts = [
    ["Holds", ...(roles.length ? roles.map((role) => ({ role })) : ["no role"]), ...more(unlistedRoles(member))],
    ["Reached", ...(via ? ["via", { node: via }] : [linkText(member)])],
    ["State", member.state],
    ["Attached to", ...(member.daemon ? [{ node: member.daemon }] : [])],
    ["Daemon of", ...[...mesh.members.values()].filter(({ daemon }) => daemon === node).map(({ node }) => ({ node }))],
    [
      "Owns",
      ...owned.slice(0, MEMBER_ROLES_MAX).map(({ role, fence }) => `${role} with fence ${fence}`),
      ...more(owned.length - MEMBER_ROLES_MAX),
    ],
    ["Works on", ...jobs, ...more(queues.length - listed.size)],
    ["Elector", ...(elector ? [`${elector.seat} of ${elector.seats}, ${elector.state}`] : [])],
    ["Service", serviceOf(member)],
    ["Site", site],
    ["Address", addr],
    ["Host", host],
    ["Labels", ...pairs],
    ["Id", node],
    ["Epoch", epoch],
  ];
  return facts.filter(([, first]) => first != null && first !== "");
}

/** @param {WorkerCounts} worker */
export const workOf = ({ running, done, failed }) =>
  `${count(running)} running, ${count(done)} done, ${numberOf(failed, "failed attempt")}`;

/**
 * A row below another one, with facts such as `["Holds", "one", "two"]`. Only what changes is built anew.
 * @param {number} colspan
 */
export function detailsRow(colspan) {
  const list = element("dl");
  const update = follow(
    list,
    ([name]) => JSON.stringify(name),
    ([name]) => {
      const text = element("dd");
      let told = "";
      const update = ([, ...values]) => {
        if (told !== JSON.stringify(values)) text.replaceChildren(...values.map(factElement));
        told = JSON.stringify(values);
      };
      return { root: element("div", {}, element("dt", {}, factElement(name)), text), update };
    },
  );
  return { root: element("tr", { class: "details" }, element("td", { colspan }, list)), update };
}

/**
 * A role leads to the form that sends to it, any other link to its place on the page, and all else is text.
 * @param {Fact} fact
 */
export function factElement(fact) {
  const { role, node, queue, dead, only, text = "" } = fact;
  if (role) return button(role, () => writeTo(role), { title: "Send to this role" });
  if (node) return button(nameAndHost(node), () => reveal(node));
  if (queue) return button(text, () => revealQueue(queue));
  if (dead) return button(text, () => openDead(dead));
  if (only) return button(text, () => showOnly(only));
  return element("span", {}, String(fact));
}

function showOnly(link) {
  Object.assign(view, { list: "members", link });
  filterBy("");
  byId("members").scrollIntoView({ block: "nearest" });
}

function choose(node) {
  view.chosen = view.chosen === node ? "" : node;
  showMembers();
}

/**
 * Shows a member that was found elsewhere on the page, even if the filter hides it.
 * @param {string} node
 */
export function reveal(node) {
  const member = mesh.members.get(node);
  if (!member) return;
  if (!isShown(member)) {
    Object.assign(view, { words: "", link: "all" });
    fieldById("filter").value = "";
  }
  Object.assign(view, { list: "members", chosen: node });
  showMembers();
  const root = byId("member-table").querySelector("tbody.chosen");
  root?.querySelector("button")?.focus({ preventScroll: true });
  root?.scrollIntoView({ block: "nearest" });
}

/** @param {string} words */
export function filterBy(words) {
  view.words = words.trim();
  if (fieldById("filter").value.trim() !== view.words) fieldById("filter").value = view.words;
  pollSoon("roles");
  showMembers();
}

/** What the address leaves out. It says all else that the reader chose to see, so that a link leads there, at any node. */
const UNSAID = { list: "members", filter: "", link: "all", node: "", internal: "no", queue: "" };
/** Browsers refuse an address that changes with every letter. */
let addressTimer;

export function showAddress() {
  const node = mesh.members.has(view.chosen) ? view.chosen : "";
  const now = {
    list: view.list,
    filter: view.words,
    link: view.link,
    node,
    internal: view.withInternal ? "yes" : "no",
    queue: view.queue,
  };
  const told = String(new URLSearchParams(Object.entries(now).filter(([name, value]) => value !== UNSAID[name])));
  if (told !== location.hash.slice(1)) history.replaceState(null, "", told ? `#${told}` : location.pathname);
}

export function readAddress() {
  const { list, filter, link, node, internal, queue } = {
    ...UNSAID,
    ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))),
  };
  const isGone = node !== "" && !mesh.members.has(node);
  Object.assign(view, {
    list: list === "roles" ? list : UNSAID.list,
    link: LINKS.some(({ key }) => key === link) ? link : UNSAID.link,
    chosen: isGone ? "" : node,
    queue,
  });
  pollSoon("jobs");
  showInternal(internal === "yes");
  // A filter for a member that is gone says so.
  filterBy(isGone ? node : filter);
  if (view.list === "members") reveal(node);
}

/** @param {boolean} isWanted */
export function showInternal(isWanted) {
  view.withInternal = isWanted;
  fieldById("with-internal").checked = isWanted;
  showMembers();
  pollSoon("roles", "audience");
  showOwners();
  for (const { update } of [...lines.internal, ...lines.other]) update();
  keepEventStop();
}

const keepMemberStop = oneStop(byId("member-table"), ".name");
