"use strict";

// The live page of a node. It shows what the HTTP API says, and knows nothing else.
// Names, roles, headers and payloads come from other nodes: they only ever become text nodes and attributes, never markup.

/** What the node said last, and what the reader chose to see. */
const mesh = { self: "", members: new Map(), queues: [], electors: [], owners: [], ownersError: null, programs: [], kept: [], keptError: null, keepers: [] };
const view = { list: "members", words: "", link: "all", chosen: "", withInternal: false };

const MEMBERS_MS = 5_000;
const QUEUES_MS = 2_000;
const TROUBLES_MS = 1_000;
/** After an answer, events wait this long, so that a burst of them costs few requests. */
const CALM_MS = 300;
const RETRY_MS = 2_000;
/** A node that says nothing for so long is taken to be unreachable. */
const PATIENCE_MS = 8_000;
/** A stream of events begins with an event at once. */
const FIRST_EVENT_MS = 3_000;
/** The node sends a keep-alive comment every 4 s, so a stream that is silent for this long is not live. */
const SILENCE_MS = 7_500;
/** A silent stream is replaced after this long. */
const DEAD_MS = 20_000;
/** A browser has few connections to one node, and forgotten tabs give theirs back. */
const AWAY_MS = 600_000;
const EVENTS_MAX = 200;
const SHOWN_BYTES_MAX = 65_536;
/** What mends itself within this time, such as a restart, is not shown as trouble. */
const TROUBLE_MS = 5_000;
const SITES_MAX = 40;
/** The tables of unique roles and of clients show no more rows. */
const ROWS_MAX = 200;
const NO_SITE = "no site";

// Elements

const byId = (id) => document.getElementById(id);

/** An element with attributes and children; strings become text. */
function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  set(made, attributes);
  made.append(...children);
  return made;
}

function drawn(name, attributes = {}) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  set(made, attributes);
  return made;
}

function button(text, onClick, attributes = {}) {
  const made = element("button", { type: "button", class: "plain", ...attributes }, text);
  made.addEventListener("click", onClick);
  return made;
}

/** Writes only what differs: a selection of text survives, and the browser lays out nothing in vain. */
function say(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

function set(target, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    const text = typeof value === "number" ? String(Math.round(value * 10) / 10) : String(value);
    if (target.getAttribute(name) !== text) target.setAttribute(name, text);
  }
}

/**
 * Children of `parent` that follow a list. `create` makes `{ root, update }` for an item whose `key` is not there yet.
 * The child with the focus is never moved, since a moved element loses it: the others move around it.
 */
function follow(parent, key, create) {
  const known = new Map();
  return (items) => {
    const gone = new Set(known.keys());
    const roots = items.map((item) => {
      const name = key(item);
      gone.delete(name);
      if (!known.has(name)) known.set(name, create(item));
      known.get(name).update(item);
      return known.get(name).root;
    });
    for (const name of gone) {
      known.get(name).root.remove();
      known.delete(name);
    }
    arrange(parent, roots);
  };
}

function arrange(parent, roots) {
  if (roots.length === 0) return;
  const fixed = Math.max(0, roots.findIndex((root) => root.contains(document.activeElement)));
  if (roots[fixed].parentNode !== parent) parent.append(roots[fixed]);
  for (let at = fixed - 1; at >= 0; at--) {
    if (roots[at].nextSibling !== roots[at + 1]) parent.insertBefore(roots[at], roots[at + 1]);
  }
  for (let at = fixed + 1; at < roots.length; at++) {
    if (roots[at].previousSibling !== roots[at - 1]) roots[at - 1].after(roots[at]);
  }
}

/** Makes many buttons one stop of the Tab key; the arrow keys go from one to the next. */
function oneStop(container, selector) {
  const stops = () => [...container.querySelectorAll(selector)];
  container.addEventListener("focusin", ({ target }) => {
    if (!target.matches(selector)) return;
    for (const stop of container.querySelectorAll(`${selector}[tabindex="0"]`)) stop.tabIndex = -1;
    target.tabIndex = 0;
  });
  container.addEventListener("keydown", (press) => {
    const step = { ArrowDown: 1, ArrowUp: -1, PageDown: 10, PageUp: -10, Home: -Infinity, End: Infinity }[press.key];
    if (!step || !press.target.matches(selector)) return;
    press.preventDefault();
    const seen = stops().filter((stop) => stop.offsetParent);
    const to = seen.indexOf(press.target) + step;
    seen[Math.min(Math.max(to, 0), seen.length - 1)].focus();
  });
  return () => {
    const stop = container.querySelector(`${selector}[tabindex="0"]`);
    if (!stop?.offsetParent) stops().find((stop) => stop.offsetParent)?.setAttribute("tabindex", "0");
  };
}

/**
 * Fills the heads of a table, which sort it, and returns what sorts its rows. The first column tells one row from another.
 * Numbers begin with the largest. Fresh ones move no row that the pointer is about to click.
 */
function sorter(heads, columns, first, show) {
  let [chosen, isDescending, places] = [columns.find(({ key }) => key === first), false, new Map()];
  const id = columns[0].value;
  const mark = () => columns.forEach((column, at) => {
    if (column === chosen) set(heads.children[at], { "aria-sort": isDescending ? "descending" : "ascending" });
    else heads.children[at].removeAttribute("aria-sort");
  });
  const choose = (column) => {
    isDescending = column === chosen ? !isDescending : column.isNumber === true;
    chosen = column;
    mark();
    show();
  };
  heads.prepend(...columns.map((column) =>
    element("th", { scope: "col", "data-key": column.key, class: column.isNumber ? "number" : "" }, button(column.title, () => choose(column), { class: "" }))));
  mark();
  const byColumn = (one, other) => {
    const [a, b] = [chosen.value(one), chosen.value(other)];
    // What is empty comes last in either direction.
    if ((a === "") !== (b === "")) return a === "" ? 1 : -1;
    return (isDescending ? -1 : 1) * (typeof a === "number" ? a - b : order(a, b)) || order(id(one), id(other));
  };
  const byPlace = (one, other) => (places.get(id(one)) ?? places.size) - (places.get(id(other)) ?? places.size);
  return (rows, isFresh) => {
    const isHeld = isFresh && heads.closest("table").querySelector("tbody:hover");
    const sorted = [...rows].sort(isHeld ? byPlace : byColumn);
    places = new Map(sorted.map((row, place) => [id(row), place]));
    return sorted;
  };
}

// Words and numbers

const order = new Intl.Collator("en", { numeric: true }).compare;
const count = (number) => Number(number ?? 0).toLocaleString("en", number < 1e6 ? {} : { notation: "compact", maximumSignificantDigits: 4 });
const numberOf = (number, thing) => `${count(number)} ${thing}${number === 1 ? "" : "s"}`;
const shortId = (id) => String(id ?? "").slice(0, 10);
const timeOfDay = (unix_ms) => new Date(unix_ms).toLocaleTimeString("en-GB");

/** Three digits or so, as the command line shows them. */
function duration(ms) {
  if (ms < 10) return `${ms.toFixed(2)} ms`;
  if (ms < 1_000) return `${ms.toFixed(0)} ms`;
  if (ms < 60_000) return `${(ms / 1_000).toFixed(1)} s`;
  if (ms >= 172_800_000) return `${(ms / 86_400_000).toFixed(1)} d`;
  return ms < 3_600_000 ? `${(ms / 60_000).toFixed(0)} min` : `${(ms / 3_600_000).toFixed(1)} h`;
}

/** A member's service and instance, such as `db/2`. */
const serviceOf = ({ service, instance }) => (service && instance ? `${service}/${instance}` : service || "");

const withoutPort = (address) => address.replace(/:\d+$/, "");
/** A member's host name, or its IP address if it was given none. */
const hostOf = ({ host, addr }) => host || withoutPort(addr);

/** Who joined, until they are gone: a command is often gone before the members are asked for again. */
const newcomers = new Map();
/** The members of the answer before the last: the event that one has gone may come after an answer without it. */
let former = new Map();
const memberOf = (id) => mesh.members.get(id) ?? newcomers.get(id) ?? former.get(id);

/** What people call a node: its service, if it says one, and the start of its id. */
function nameOf(id, member = memberOf(id)) {
  return `${member ? serviceOf(member) : ""} ${shortId(id)}`.trim();
}

/** The same with the node's host, where there is room for it. */
function nameAndHost(id) {
  const host = memberOf(id)?.host;
  return host ? `${nameOf(id)} on ${host}` : nameOf(id);
}

/** How long ago a moment was. The node's clock may be ahead of the browser's. */
function age(unix_ms) {
  const ms = Math.max(0, Date.now() - unix_ms);
  return ms < 59_500 ? `${(ms / 1_000).toFixed(0)} s` : duration(Math.max(ms, 60_000));
}

// Requests

/** The node's root as the browser sees it. A proxy may serve the page at `/mesh/`, or at `/mesh` without a redirect. */
const BASE_PATH = location.pathname.replace(/\/?$/, "/");
/** Nodes behind one proxy share an origin, and must not get each other's tokens. */
const TOKEN_KEY = `rolecast-token ${BASE_PATH}`;

/** An answer that says what is wrong. */
class Problem extends Error {
  constructor(status, { title, detail, may_have_arrived } = {}) {
    super(detail || title || `A proxy answers with status ${status} in place of the node`);
    this.isFromNode = Boolean(detail || title);
    this.mayHaveArrived = may_have_arrived;
  }
}

/** Asks the node for a path below its root. Without a token that it accepts, asks the reader for one first, and then goes on. */
async function call(path, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const signal = options.signal ?? AbortSignal.timeout(PATIENCE_MS);
  const response = await fetch(location.origin + BASE_PATH + path, { cache: "no-store", ...options, headers, signal });
  if (response.status === 401) {
    // Another request may have brought a better token while this one was in flight.
    if (token === sessionStorage.getItem(TOKEN_KEY)) await tokenFromReader(token !== null);
    return call(path, options);
  }
  if (!response.ok) throw new Problem(response.status, await response.json().catch(() => ({})));
  return response;
}

const read = async (path) => (await call(path)).json();

let tokenAsked = null;

function tokenFromReader(wasRefused) {
  tokenAsked ??= new Promise((resolve) => {
    showAccess(true);
    byId("refused").hidden = !wasRefused;
    say(byId("refused"), wasRefused ? "The node does not accept this token." : "");
    byId("access").onsubmit = (submit) => {
      submit.preventDefault();
      sessionStorage.setItem(TOKEN_KEY, byId("token").value.trim());
      byId("token").value = "";
      showAccess(false);
      tokenAsked = null;
      resolve();
    };
  });
  return tokenAsked;
}

function showAccess(isAsked) {
  byId("access").hidden = !isAsked;
  byId("main").hidden = isAsked;
  showStatus();
  if (isAsked) byId("token").focus();
}

// Keeping up

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** A page that nobody sees asks for nothing. */
async function seen() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** Runs `task` again and again. The function that it returns makes it run soon. */
function keep(task, interval_ms) {
  let isDue = false;
  let wake = () => {};
  (async () => {
    for (;;) {
      await seen();
      isDue = false;
      const wait_ms = (await task().catch(console.error)) ?? interval_ms;
      await pause(CALM_MS);
      if (!isDue) await new Promise((resolve) => { wake = resolve; setTimeout(resolve, wait_ms - CALM_MS); });
    }
  })();
  return () => { isDue = true; wake(); };
}

/** The last request for the members: when it began, why it failed if it did, and when the failures began. */
const contact = { askedAt: 0, error: null, failsSince: null };
/** The stream of events is `connecting`, `live`, `silent` or `broken`, and has been so `since` a time. */
const feed = { state: "connecting", since: Date.now(), heardAt: Date.now(), error: null };

function setFeed(state, error = null) {
  if (state !== feed.state) Object.assign(feed, { state, since: Date.now() });
  feed.error = error;
  showStatus();
}

/** The style and the text of the status line. The page is live only while requests are answered and events arrive. */
function statusLine() {
  const stale = "What you see is from before. Trying again.";
  const { error, failsSince, askedAt } = contact;
  if (!byId("access").hidden) return ["", ""];
  if (error?.isFromNode) return ["bad", `The node refuses: ${error.message}`];
  if (error instanceof Problem) return ["bad", `${error.message}. ${stale}`];
  if (error) return ["bad", `This node has not answered since ${timeOfDay(failsSince)}. ${stale}`];
  if (feed.state === "live") return ["good", "Live"];
  if (feed.state === "connecting") return ["", "Connecting"];
  // Only an answer to a later request shows that the fault is the stream's, and not the node's.
  if (askedAt < feed.since) return ["bad", `Nothing has come from this node since ${timeOfDay(feed.heardAt)}. ${stale}`];
  const why = feed.state === "silent"
    ? "A proxy may be buffering them; for nginx, set proxy_buffering off."
    : `${feed.error instanceof Problem ? feed.error.message : "Their stream breaks off"}.`;
  return ["warning", `The node answers, but no events arrive. ${why} The tables are refreshed every few seconds.`];
}

/** Screen readers hear of the status only when it changes. */
function showStatus() {
  const [style, text] = statusLine();
  byId("status").className = style;
  say(byId("status"), text);
  say(byId("events-state"), feed.state === "silent" || feed.state === "broken" ? "interrupted, trying again" : "");
}

function noteContact(askedAt, error) {
  Object.assign(contact, { askedAt, error, failsSince: error ? contact.failsSince ?? askedAt : null });
  showStatus();
}

let meetMembers;
const membersMet = new Promise((resolve) => { meetMembers = resolve; });

async function refreshMembers() {
  const askedAt = Date.now();
  let answer;
  try {
    answer = await read("v1/members");
    noteContact(askedAt, null);
  } catch (error) {
    noteContact(askedAt, error);
    return RETRY_MS;
  }
  mesh.self = answer.seen_by;
  former = mesh.members;
  mesh.members = new Map(answer.members.map((member) => [member.node, prepared(member)]));
  showSelf();
  showMembers(true);
  showRoles([...mesh.members.values()]);
  meetMembers();
  return MEMBERS_MS;
}

/** A member with what the filter looks through besides its roles. A narrow column shows first what its program holds. */
function prepared(member) {
  const { node, addr, site, host, labels, link, state } = member;
  const roles = [...member.roles].sort((a, b) => isInternal(a) - isInternal(b));
  const pairs = Object.entries(labels ?? {}).map((pair) => pair.join("="));
  const words = [node, addr, site || NO_SITE, host, serviceOf(member), link, state, dutiesOf(member), ...pairs];
  return { ...member, roles, pairs, words: words.join(" ").toLowerCase() };
}

// If one of these fails, so do the members, which say what is wrong.
async function refreshQueues() {
  const answer = await read("v1/queues").catch(() => null);
  if (!answer) return;
  // The page lists a queue that has only kept messages with those.
  const isShown = ({ workers, waiting, retrying }) => workers.length || waiting || retrying;
  mesh.queues = answer.queues.filter(isShown).map((queue) => ({ ...queue, waiting: queue.all_waiting ?? queue.waiting }));
  sampleQueues(answer.queues, Date.now());
  showQueues(true);
}

async function refreshPrograms() {
  const answer = await read("v1/programs").catch(() => null);
  if (!answer) return;
  mesh.programs = answer.programs.map((program) => ({ ...program, mayChange: answer.may_change }));
  byId("programs").hidden = mesh.programs.length === 0;
  byId("programs-locked").hidden = answer.may_change;
  showProgramRows(mesh.programs);
}

async function refreshElectors() {
  const answer = await read("v1/electors").catch(() => null);
  if (!answer) return;
  mesh.electors = answer.electors;
  showElectors();
  await refreshOwners();
}

/** Only a leading elector knows the owners. Without one, the node would wait and then refuse. */
async function refreshOwners() {
  try {
    const owners = leaderOf(mesh.electors) ? (await read("v1/owners")).owners : [];
    Object.assign(mesh, { owners, ownersError: null });
  } catch (error) {
    if (error.isFromNode) Object.assign(mesh, { owners: [], ownersError: error });
  }
  showOwners();
}

async function refreshClients() {
  const answer = await read("v1/clients").catch(() => null);
  if (answer) showClients(answer.clients);
}

// Members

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
  { key: "roles", title: "Roles", value: (member) => `${shownRoles(member.roles).join(" ")} ${dutiesOf(member)}`.trim() },
  { key: "link", title: "Link", value: (member) => LINKS.findIndex(({ has }) => has(member)) },
  { key: "rtt", title: "Round trip", value: (member) => member.rtt_ms ?? "" },
];

const hasLink = (member) => LINKS.find(({ key }) => key === view.link).has(member);

/** Whether a text has all words of the filter. `role=db:1` asks for this very role, and not for `db:10`. */
function isLike(text, roles) {
  return view.words.split(/\s+/).every((word) => text.includes(word) || roles.some((role) => `role=${role.toLowerCase()}` === word));
}

function isShown(member) {
  const roles = shownRoles(member.roles);
  return hasLink(member) && isLike(`${member.words} ${roles.join(" ").toLowerCase()}`, roles);
}

const sortMembers = sorter(byId("member-heads"), COLUMNS, "service", () => showMembers());

function showMembers(isFresh = false) {
  const all = [...mesh.members.values()];
  const shown = sortMembers(all.filter(isShown), isFresh);
  showRows(shown);
  showLists({ members: [shown, all], roles: [showRoleTable(all, isFresh), rolesOf(all)] });
  keepMemberStop();
  keepRoleStop();
  showLinkCounts(all);
  showMap(all);
  clearTimeout(addressTimer);
  addressTimer = setTimeout(showAddress, CALM_MS);
}

function showLists(lists) {
  for (const choice of byId("lists").children) {
    const [shown, all] = lists[choice.value];
    const isChosen = choice.value === view.list;
    set(choice, { "aria-pressed": isChosen });
    say(choice.lastChild, shown.length === all.length ? count(all.length) : `${count(shown.length)} of ${count(all.length)}`);
    byId({ members: "member-table", roles: "role-table" }[choice.value]).hidden = !isChosen;
    if (!isChosen) continue;
    byId("no-member").hidden = shown.length > 0;
    say(byId("no-member"), all.length ? "Nothing is like this." : "No node holds a role.");
  }
}

function showSelf() {
  const self = mesh.members.get(mesh.self);
  const parts = [nameAndHost(mesh.self), self?.addr, self?.site && `in ${self.site}`];
  say(byId("self"), `as seen by ${parts.filter(Boolean).join(", ")}`);
  document.title = `${nameOf(mesh.self)} - Rolecast`;
}

/** The numbers at the top are the mesh's health, the drawing's legend, and filters. */
const showLinks = follow(byId("links"), ({ key }) => key, ({ key, title }) => {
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
});

function showLinkCounts(all) {
  showLinks(LINKS.map((link) => ({ ...link, number: all.filter(link.has).length })).reverse());
}

const showRows = follow(byId("member-table"), ({ node }) => node, ({ node }) => {
  const cells = COLUMNS.map(() => element("td"));
  const open = button(shortId(node), () => choose(node), { class: "plain id name", tabindex: -1, title: node });
  const [mark, link] = [element("span"), element("span")];
  const [held, duties] = [element("span", { class: "held" }), element("span", { class: "duties" })];
  let details;
  const row = element("tr", { class: "member" }, ...cells);
  const root = element("tbody", {}, row);
  // The whole row is a target for a finger or a pointer, unless it has just selected text.
  row.addEventListener("click", ({ target }) => target !== open && getSelection().isCollapsed && choose(node));
  cells[0].append(open);
  cells[4].append(held, duties);
  cells[5].append(mark, link);
  const update = (member) => {
    [serviceOf(member), hostOf(member), member.site ?? ""].forEach((text, at) => {
      say(cells[at + 1], text);
      set(cells[at + 1], { title: text });
    });
    cells[2].className = member.host ? "" : "dim";
    say(held, shownRoles(member.roles).join(" "));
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
});

function linkText({ link, via, state }) {
  const text = { self: "this node", daemon: "over daemons", via: `via ${shortId(via)}` }[link] ?? link;
  // Who is unreachable is soon suspect as well.
  return state === "suspect" && link !== "unreachable" ? `${text}, suspect` : text;
}

function factsOf(member) {
  const { node, addr, site, host, epoch, pairs, via } = member;
  const roles = shownRoles(member.roles);
  const jobs = mesh.queues.flatMap(({ queue, workers }) =>
    workers.filter((worker) => worker.node === node).map((worker) => `${queue}: ${workOf(worker)}`));
  const elector = mesh.electors.find((elector) => elector.node === node);
  const facts = [
    ["Holds", ...(roles.length ? roles.map((role) => ({ role })) : ["no role"])],
    ["Reached", ...(via ? ["via", { node: via }] : [linkText(member)])], ["State", member.state],
    ["Attached to", ...(member.daemon ? [{ node: member.daemon }] : [])],
    ["Daemon of", ...[...mesh.members.values()].filter(({ daemon }) => daemon === node).map(({ node }) => ({ node }))],
    ["Owns", ...shownOwners().filter((owner) => owner.node === node).map(({ role, fence }) => `${role} with fence ${fence}`)],
    ["Works for", ...jobs],
    ["Elector", ...(elector ? [`${elector.seat} of ${elector.seats}, ${elector.state}`] : [])],
    ["Service", serviceOf(member)], ["Site", site], ["Address", addr], ["Host", host], ["Labels", ...pairs], ["Id", node], ["Epoch", epoch],
  ];
  return facts.filter(([, first]) => first != null && first !== "");
}

const workOf = ({ running, done, failed }) => `${count(running)} running, ${count(done)} done, ${count(failed)} failed`;

/** A row below another one, with facts such as `["Holds", "one", "two"]`. Only what changes is built anew. */
function detailsRow(colspan) {
  const list = element("dl");
  const update = follow(list, ([name]) => JSON.stringify(name), ([name]) => {
    const text = element("dd");
    let told = "";
    const update = ([, ...values]) => {
      if (told !== JSON.stringify(values)) text.replaceChildren(...values.map(factElement));
      told = JSON.stringify(values);
    };
    return { root: element("div", {}, element("dt", {}, factElement(name)), text), update };
  });
  return { root: element("tr", { class: "details" }, element("td", { colspan }, list)), update };
}

/** A role leads to the form that sends to it, a node to its row, a kind of link to its members, and all else is text. */
function factElement(fact) {
  if (fact.role) return button(fact.role, () => writeTo(fact.role), { title: "Send to this role" });
  if (fact.node) return button(nameAndHost(fact.node), () => reveal(fact.node));
  if (fact.only) return button(fact.text, () => { view.link = fact.only; showMembers(); });
  return element("span", {}, String(fact));
}

function choose(node) {
  view.chosen = view.chosen === node ? "" : node;
  showMembers();
}

/** Shows a member that was found elsewhere on the page, even if the filter hides it. */
function reveal(node) {
  const member = mesh.members.get(node);
  if (!member) return;
  if (!isShown(member)) {
    Object.assign(view, { words: "", link: "all" });
    byId("filter").value = "";
  }
  Object.assign(view, { list: "members", chosen: node });
  showMembers();
  const root = byId("member-table").querySelector("tbody.chosen");
  root.querySelector(".name").focus({ preventScroll: true });
  root.scrollIntoView({ block: "nearest" });
}

// The address

/** What the address leaves out. It says all else that the reader chose to see, so that a link leads there, at any node. */
const UNSAID = { list: "members", filter: "", link: "all", node: "", internal: "no" };
/** Browsers refuse an address that changes with every letter. */
let addressTimer;

function showAddress() {
  const node = mesh.members.has(view.chosen) ? view.chosen : "";
  const now = { list: view.list, filter: view.words, link: view.link, node, internal: view.withInternal ? "yes" : "no" };
  const told = String(new URLSearchParams(Object.entries(now).filter(([name, value]) => value !== UNSAID[name])));
  if (told !== location.hash.slice(1)) history.replaceState(null, "", told ? `#${told}` : location.pathname);
}

function readAddress() {
  const { list, filter, link, node, internal } = { ...UNSAID, ...Object.fromEntries(new URLSearchParams(location.hash.slice(1))) };
  const isGone = node !== "" && !mesh.members.has(node);
  Object.assign(view, {
    list: list === "roles" ? list : UNSAID.list,
    link: LINKS.some(({ key }) => key === link) ? link : UNSAID.link,
    chosen: isGone ? "" : node,
  });
  showInternal(internal === "yes");
  // A filter for a member that is gone says so.
  filterBy(isGone ? node : filter);
  if (view.list === "members") reveal(node);
}

// Roles

/** Roles that queues, electors and daemons hold for themselves. */
const isInternal = (role) => role.startsWith("rolecast:");
const isShownRole = (role) => view.withInternal || !isInternal(role);
/** A pattern, such as `orders:*`, is among the roles of its subscribers. */
const isPattern = (role) => role.length > 1 && role.endsWith("*");
const covers = (pattern, role) => isPattern(pattern) && role !== "*" && !isInternal(role) && role.startsWith(pattern.slice(0, -1));
const shownRoles = (roles) => roles.filter(isShownRole);
/** What follows the prefix in those roles that have it. */
const suffixes = (roles, prefix) => roles.filter((role) => role.startsWith(prefix)).map((role) => role.slice(prefix.length));

/** The queue of a consumer of kept messages has an internal name. */
const queueName = (queue) => queue.replace(/^rolecast:kept:([^:]+):(.*)$/s, "$2 as $1");

/** What a member's internal roles mean to a user. */
function dutiesOf({ roles }) {
  const [queues, seats] = [suffixes(roles, "rolecast:worker:"), suffixes(roles, "rolecast:elector:")];
  const duties = [queues.length && `works on ${queues.map(queueName).join(" ")}`, seats.length && `elector ${seats[0]}`,
    suffixes(roles, "rolecast:keeper:").length && "keeper", roles.includes("rolecast:host") && "daemon"];
  return duties.filter(Boolean).join(", ");
}

function showInternal(isWanted) {
  view.withInternal = isWanted;
  byId("with-internal").checked = isWanted;
  showMembers();
  showRoles([...mesh.members.values()]);
  showOwners();
  for (const { update } of [...lines.internal, ...lines.other]) update();
  keepEventStop();
}

/** The roles that members hold, each with how many do where. */
function rolesOf(members) {
  const roles = new Map();
  for (const { site, link, roles: held } of members) {
    for (const role of shownRoles(held)) {
      if (!roles.has(role)) roles.set(role, { role, holders: 0, unreachable: 0, sites: new Map() });
      const told = roles.get(role);
      told.holders += 1;
      told.unreachable += link === "unreachable";
      told.sites.set(site || NO_SITE, (told.sites.get(site || NO_SITE) ?? 0) + 1);
    }
  }
  return [...roles.values()].map((told) => ({ ...told, sites: [...told.sites].sort(([a], [b]) => order(a, b)).map((site) => site.join(" ")).join(", ") }));
}

const sortRoles = sorter(byId("role-heads"), [
  { key: "role", title: "Role", value: ({ role }) => role },
  { key: "holders", title: "Holders", value: ({ holders }) => holders, isNumber: true },
  { key: "sites", title: "Sites", value: ({ sites }) => sites },
], "role", () => showMembers());

function showRoleTable(members, isFresh) {
  const shown = rolesOf(members.filter(hasLink)).filter(({ role, sites }) => isLike(`${role} ${sites}`.toLowerCase(), [role]));
  if (view.list === "roles") showRoleRows(sortRoles(shown, isFresh));
  return shown;
}

const showRoleRows = follow(byId("role-table"), ({ role }) => role, ({ role }) => {
  const [number, unreachable, sites] = [element("span"), element("small"), element("td")];
  const showHolders = () => {
    view.list = "members";
    filterBy(`role=${role}`);
    // The button that had the focus is hidden.
    byId("lists").firstElementChild.focus();
  };
  const root = element("tbody", {}, element("tr", {},
    element("td", {}, button(role, showHolders, { title: "Show its holders", tabindex: -1 })),
    element("td", { class: "number" }, number, unreachable), sites,
    element("td", {}, button("Send", () => writeTo(role), { title: "Send to this role", tabindex: -1 }))));
  const update = (told) => {
    say(number, isPattern(role) ? numberOf(told.holders, "subscriber") : count(told.holders));
    say(unreachable, told.unreachable ? `${count(told.unreachable)} unreachable` : "");
    say(sites, told.sites);
    set(sites, { title: told.sites });
  };
  return { root, update };
});

// The drawing

/** For each site, who sits where. Members keep their seats, so that the drawing moves only where somebody comes or goes. */
const seats = new Map();

function sitesOf(all) {
  const sites = new Map();
  for (const { node, site } of all) {
    const name = site || NO_SITE;
    if (!sites.has(name)) sites.set(name, []);
    sites.get(name).push(node);
  }
  const own = mesh.members.get(mesh.self)?.site || NO_SITE;
  const bySize = ([a, { length: few }], [b, { length: many }]) => (b === own) - (a === own) || many - few || order(a, b);
  const sorted = [...sites].sort(bySize);
  const rest = sorted.splice(SITES_MAX).flatMap(([, nodes]) => nodes);
  if (rest.length) sorted.push(["other sites", rest]);
  for (const name of seats.keys()) if (!sorted.some(([site]) => site === name)) seats.delete(name);
  return sorted.map(([name, nodes]) => ({ name, count: nodes.length, seats: seated(name, nodes) }));
}

function seated(site, nodes) {
  const present = new Set(nodes);
  const known = seats.get(site) ?? [];
  // Once most seats are empty, all move together.
  const taken = (known.length > 2 * nodes.length ? [] : known).map((node) => (present.delete(node) ? node : null));
  // This node sits in the middle, which is the first seat.
  const newcomers = [...present].sort((a, b) => (b === mesh.self) - (a === mesh.self) || order(a, b));
  for (const node of newcomers) {
    const free = taken.indexOf(null);
    taken[free < 0 ? taken.length : free] = node;
  }
  while (taken.at(-1) === null) taken.pop();
  seats.set(site, taken);
  return taken;
}

/** The first points of a triangular grid, from its origin outwards in the shape of a box, and around their own middle. */
function grid(number) {
  const reach = Math.ceil(Math.sqrt(number)) + 1;
  const points = [];
  for (let row = -reach; row <= reach; row++) {
    for (let column = -reach; column <= reach; column++) points.push([column + (row & 1) / 2, row * 0.87]);
  }
  const distance = ([x, y]) => Math.max(Math.abs(x) / 1.1, Math.abs(y)) + Math.hypot(x, y) / 100;
  const near = points.sort((a, b) => distance(a) - distance(b)).slice(0, number);
  const middle = [0, 1].map((axis) => (Math.min(...near.map((p) => p[axis])) + Math.max(...near.map((p) => p[axis]))) / 2);
  return near.map(([x, y]) => [x - middle[0], y - middle[1]]);
}

/** Places boxes one after the other, each where a spiral from the middle first has room for it. */
function pack(boxes, aspect) {
  const placed = [];
  const isFree = (box) => placed.every((other) =>
    Math.abs(box.x - other.x) * 2 >= box.width + other.width || Math.abs(box.y - other.y) * 2 >= box.height + other.height);
  for (const box of boxes) {
    let [angle, radius] = [0, 0];
    do {
      Object.assign(box, { x: radius * Math.cos(angle) * aspect, y: radius * Math.sin(angle) });
      angle += 8 / Math.max(radius, 8);
      radius = angle * 2;
    } while (!isFree(box));
    placed.push(box);
  }
  return placed;
}

/** Finds the largest drawing that fits: where sites and members are, and how far apart. */
function layout(sites, width, height) {
  const grids = sites.map((site) => grid(site.seats.length));
  for (const pitch of [92, 78, 66, 56, 48, 41, 35, 30, 25, 21, 18, 15, 13, 11, 9, 7]) {
    const boxes = sites.map((site, at) => {
      const hasLabels = pitch > LABEL_PITCH;
      const margin = Math.min(pitch, 40) + 14;
      const extent = (axis) => Math.max(...grids[at].map((point) => point[axis])) * 2 * pitch;
      const inner = {
        width: Math.max(extent(0) + (hasLabels ? pitch : margin), shortened(site.name, SITE_NAME_MAX).length * 6.6 + 46),
        height: extent(1) + margin + (hasLabels ? 14 : 0),
      };
      return { site, inner, points: grids[at], width: inner.width + 12, height: inner.height + 32 };
    });
    const isLast = pitch === 7;
    if (!isLast && boxes.reduce((sum, box) => sum + box.width * box.height, 0) > width * height) continue;
    pack(boxes, width / height);
    const [left, top] = [Math.min(...boxes.map((b) => b.x - b.width / 2)), Math.min(...boxes.map((b) => b.y - b.height / 2))];
    const right = Math.max(...boxes.map((b) => b.x + b.width / 2));
    const bottom = Math.max(...boxes.map((b) => b.y + b.height / 2));
    const frame = { x: (left + right) / 2, y: (top + bottom) / 2, width: right - left, height: bottom - top };
    if (isLast || (frame.width <= width && frame.height <= height)) return { pitch, boxes, frame };
  }
}

/** Members this far apart have room for a name. */
const LABEL_PITCH = 60;
/** A site with a longer name would take the room of all others. */
const SITE_NAME_MAX = 20;
let plan = { told: "" };

function showMap(all) {
  const { clientWidth: width, clientHeight: height } = byId("map");
  if (!width || !height || all.length === 0) return;
  const sites = sitesOf(all);
  const told = JSON.stringify([width, height, sites.map(({ name, seats }) => [name, seats.length])]);
  if (plan.told !== told) plan = { told, ...layout(sites, width, height) };
  const { frame, pitch, boxes } = plan;
  const [wide, high] = [Math.max(width, frame.width), Math.max(height, frame.height)];
  set(byId("map"), { viewBox: [frame.x - wide / 2, frame.y - high / 2, wide, high].map(Math.round).join(" ") });
  boxes.forEach((box, at) => { box.site = sites[at]; });
  const spots = new Map();
  for (const { site, points, x, y } of boxes) {
    const lift = pitch > LABEL_PITCH ? 1 : 8;
    site.seats.forEach((node, at) => {
      if (node) spots.set(node, { x: x + points[at][0] * pitch, y: y + lift + points[at][1] * pitch });
    });
  }
  showSites(boxes);
  showNodes(all.map((member) => ({ member, pitch, ...spots.get(member.node) })));
  showLines(linesOf(all, spots, boxes));
}

const showSites = follow(byId("map-sites"), ({ site }) => site.name, ({ site }) => {
  const [root, frame, name, hint] = [drawn("g", { class: "site" }), drawn("rect", { rx: 6 }), drawn("text"), drawn("title")];
  root.append(frame, name, hint);
  root.addEventListener("click", () => filterBy(view.words === site.name.toLowerCase() ? "" : site.name));
  const update = ({ site, inner, x, y }) => {
    const top = y - inner.height / 2 + 8;
    set(frame, { x: x - inner.width / 2, y: top, width: inner.width, height: inner.height });
    set(name, { x, y: top - 6 });
    say(name, `${shortened(site.name, SITE_NAME_MAX)} ${count(site.count)}`);
    say(hint, `${site.name}: ${numberOf(site.count, "member")}`);
  };
  return { root, update };
});

const showNodes = follow(byId("map-nodes"), ({ member }) => member.node, ({ member: { node } }) => {
  const [root, shape, ring] = [drawn("g"), drawn("path"), drawn("circle")];
  const [name, hint] = [drawn("text"), drawn("title")];
  root.append(ring, shape, name, hint);
  root.addEventListener("click", () => reveal(node));
  const update = ({ member, pitch, x, y }) => {
    const radius = Math.max(Math.min(pitch * 0.27, 11), member.link === "self" ? 5 : 0);
    const states = [member.link, member.state, node === view.chosen && "chosen", !isShown(member) && "faded"];
    set(root, { class: ["node", ...states.filter(Boolean)].join(" "), transform: `translate(${x.toFixed(1)} ${y.toFixed(1)})` });
    set(shape, { d: outline(member.link, radius) });
    set(ring, { r: radius + Math.min(4, pitch * 0.15) });
    set(name, { y: radius + 15 });
    say(name, pitch > LABEL_PITCH ? shortened(serviceOf(member) || member.host || shortId(node), pitch / 6) : "");
    const rtt = member.rtt_ms == null ? "" : `, ${duration(member.rtt_ms)}`;
    const roles = shownRoles(member.roles);
    say(hint, `${nameAndHost(node)}: ${linkText(member)}${rtt}${roles.length ? `\nholds ${roles.join(" ")}` : ""}`);
  };
  return { root, update };
});

const shortened = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

/** Disc, diamond, ring or cross: the marks of the table, for a radius. */
function outline(link, radius) {
  const r = radius.toFixed(1);
  if (link === "via") return `M0 -${r}L${r} 0L0 ${r}L-${r} 0Z`;
  if (link === "daemon") return `M-${r * 0.8} -${r * 0.8}H${r * 0.8}V${r * 0.8}H-${r * 0.8}Z`;
  if (link === "unreachable") return `M-${r * 0.7} -${r * 0.7}L${r * 0.7} ${r * 0.7}M-${r * 0.7} ${r * 0.7}L${r * 0.7} -${r * 0.7}`;
  return `M-${r} 0A${r} ${r} 0 1 0 ${r} 0A${r} ${r} 0 1 0 -${r} 0Z`;
}

const showLines = follow(byId("map-lines"), ({ key }) => key, () => {
  const root = drawn("line");
  return { root, update: ({ link, from, to }) => set(root, { class: link, x1: from.x, y1: from.y, x2: to.x, y2: to.y }) };
});

/** Links from this node, and from those that relay for it. In a large mesh, those that lead to one site are drawn as one. */
function linesOf(all, spots, boxes) {
  const lines = new Map();
  const boxOf = new Map(boxes.flatMap((box) => box.site.seats.map((node) => [node, box])));
  for (const { node, link, via, daemon } of all) {
    const from = { direct: spots.get(mesh.self), via: spots.get(via), daemon: spots.get(daemon ?? via) }[link];
    const isAlone = all.length <= LINES_MAX;
    const key = isAlone ? node : `${link} ${via} ${boxOf.get(node).site.name}`;
    if (from) lines.set(key, { key, link, from, to: isAlone ? spots.get(node) : boxOf.get(node) });
  }
  return [...lines.values()];
}

const LINES_MAX = 60;

function filterBy(words) {
  view.words = words.toLowerCase();
  byId("filter").value = view.words;
  showMembers();
}

// Programs

const PROGRAM_STYLES = { ready: "good", failing: "bad", idle: "dim", stopped: "dim" };

const showProgramRows = follow(byId("program-table"), ({ program }) => program, ({ program: name }) => {
  const cells = [element("td"), ...[0, 1, 2].map(() => element("td", { class: "number" }))];
  const [outcome, failure] = [element("small", { role: "status" }), element("small")];
  let shown;
  const change = async (action) => {
    if (action !== "start" && !confirm(`${action === "stop" ? "Stop" : "Revert"} ${name}?`)) return;
    outcome.className = "dim";
    say(outcome, `Waiting for the ${action}.`);
    try {
      // A change takes as long as the program needs, so this request has no timeout.
      await call(`v1/programs/${encodeURIComponent(name)}/${action}`, { method: "POST", signal: new AbortController().signal });
      say(outcome, "");
    } catch (error) {
      outcome.className = "bad";
      say(outcome, error.message);
    }
    await refreshPrograms();
  };
  const toggle = button("", () => change(isOff(shown) ? "start" : "stop"));
  const revert = button("Revert", () => change("revert"), { "aria-label": `Revert ${name}` });
  const actions = element("tr", { class: "actions" }, element("td", { colspan: 5 }, toggle, revert, outcome, failure));
  const update = (program) => {
    shown = program;
    const { state, ready, instances, version, restarts, last_exit, mayChange } = program;
    [state, `${ready}/${instances}`, String(version), count(restarts)].forEach((text, at) => say(cells[at], text));
    cells[0].className = PROGRAM_STYLES[state] ?? "warning";
    say(toggle, isOff(program) ? "Start" : "Stop");
    set(toggle, { "aria-label": `${toggle.textContent} ${name}` });
    toggle.hidden = !mayChange;
    revert.hidden = !mayChange || version === 1;
    failure.className = state === "failing" ? "bad" : "dim";
    say(failure, last_exit ? `Failed at ${timeOfDay(last_exit.at_ms)}: ${last_exit.reason}. ${last_exit.output.trimEnd().split("\n").pop()}` : "");
    actions.hidden = !mayChange && !last_exit;
  };
  return { root: element("tbody", {}, element("tr", {}, element("td", {}, name), ...cells), actions), update };
});

const isOff = ({ state }) => state === "stopped" || state === "idle";

function failingPrograms() {
  return mesh.programs.filter(({ state }) => state === "failing").map(({ program }) => ({
    key: `program ${program}`,
    text: [`The program ${program} fails, and is started again and again.`],
  }));
}

// Queues

const sortQueues = sorter(byId("queue-heads"), [
  { key: "queue", title: "Queue", value: ({ queue }) => queue },
  { key: "waiting", title: "Waiting", value: ({ waiting }) => waiting, isNumber: true },
  { key: "running", title: "Running", value: ({ running }) => running, isNumber: true },
  { key: "done", title: "Done", value: ({ done }) => done, isNumber: true },
  { key: "failed", title: "Failed", value: ({ failed }) => failed, isNumber: true },
], "queue", () => showQueues());

function showQueues(isFresh = false) {
  showQueueRows(sortQueues(mesh.queues, isFresh));
  say(byId("chart-span"), `Last ${duration(chart.span_ms)}`);
  byId("queue-table").hidden = mesh.queues.length === 0;
  byId("no-queue").hidden = mesh.queues.length > 0;
}

const showQueueRows = follow(byId("queue-table"), ({ queue }) => queue, () => {
  const [name, graph] = [button("", () => toggle(), { "aria-expanded": false }), chartCell()];
  const numbers = [0, 1, 2, 3].map(() => [element("span"), element("small")]);
  const cells = numbers.map((parts) => element("td", { class: "number" }, ...parts));
  const workers = detailsRow(6);
  const root = element("tbody", {}, element("tr", { class: "queue" }, element("td", {}, name), ...cells, graph.root));
  const toggle = () => {
    const isOpen = !workers.root.parentNode;
    set(name, { "aria-expanded": isOpen });
    if (isOpen) root.append(workers.root);
    else workers.root.remove();
  };
  const update = (queue) => {
    say(name, queueName(queue.queue));
    queueNumbers(queue).forEach((texts, at) => texts.forEach((text, part) => say(numbers[at][part], text)));
    numbers[1][1].className = queue.workers.length ? "" : "bad";
    numbers[3][0].className = queue.failed ? "bad" : "";
    graph.update(chart.samples.get(queue.queue) ?? []);
    const failure = queue.last_failure ? [["Last failure", queue.last_failure]] : [];
    workers.update([...queue.workers.map((worker) => [{ node: worker.node }, workOf(worker)]), ...failure]);
  };
  return { root, update };
});

function queueNumbers({ waiting, oldest_ms, running, workers, done, rate, failed }) {
  return [
    [count(waiting), waiting ? `for ${duration(oldest_ms)}` : ""],
    [count(running), workers.length ? numberOf(workers.length, "worker") : "no worker"],
    [count(done), rate ? `${rate.toFixed(1)}/s` : ""],
    [count(failed), ""],
  ];
}

// The charts of queues

/** The node keeps no history, so the page samples the queues. The charts' span grows minute by minute up to this. */
const CHART_MS = 300_000;
/** Samples that are further apart, as when the tab was hidden, have a gap between them. */
const GAP_MS = 10_000;
/** The rate of done jobs is the mean over so many samples. */
const RATE_SAMPLES = 3;
const CHART_BOX = { width: 300, height: 40 };
/** Each queue's samples, oldest first, and the time that all charts show. */
const chart = { samples: new Map(), end_ms: 0, span_ms: 60_000 };

function sampleQueues(queues, now) {
  // A partial answer has no counts of workers.
  for (const { queue, waiting, workers } of queues.filter(({ partial }) => !partial)) {
    const samples = chart.samples.get(queue) ?? [];
    const last = samples.at(-1);
    const isJoined = last !== undefined && now > last.at && now - last.at <= GAP_MS;
    // The queue's own count falls when a worker leaves, so each worker is compared with itself.
    const counts = new Map(workers.map(({ node, done }) => [node, done]));
    const done = isJoined ? sum([...counts].map(([node, done]) => Math.max(0, done - (last.counts.get(node) ?? 0)))) : 0;
    if (last) last.counts = null;
    chart.samples.set(queue, [...samples, { at: now, waiting, done, counts, after_ms: isJoined ? now - last.at : 0 }]);
  }
  let first = now;
  for (const [queue, samples] of chart.samples) {
    while (samples.length && samples[0].at < now - CHART_MS) samples.shift();
    if (samples.length === 0) chart.samples.delete(queue);
    else first = Math.min(first, samples[0].at);
  }
  Object.assign(chart, { end_ms: now, span_ms: Math.max(1, Math.ceil((now - first) / 60_000)) * 60_000 });
}

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** Splits samples at their gaps. */
function runsOf(samples) {
  const runs = [];
  for (const sample of samples) {
    if (sample.after_ms === 0 || runs.length === 0) runs.push([]);
    runs.at(-1).push(sample);
  }
  return runs;
}

/** Done jobs per second at each sample of a run but the first, which has nothing to be compared with. */
function ratesOf(run) {
  return run.slice(1).map(({ at }, index, rest) => {
    const recent = rest.slice(Math.max(0, index + 1 - RATE_SAMPLES), index + 1);
    return { at, value: 1_000 * sum(recent.map(({ done }) => done)) / sum(recent.map(({ after_ms }) => after_ms)) };
  });
}

/** The path through runs of `{ at, value }`, as lines or as the areas below them, and the largest value. */
function plot(runs, isArea) {
  const { width, height } = CHART_BOX;
  const peak = Math.max(0, ...runs.flat().map(({ value }) => value));
  const x = ({ at }) => (width * (1 - (chart.end_ms - at) / chart.span_ms)).toFixed(1);
  const y = ({ value }) => (height - (peak ? (height - 2) * value / peak : 0)).toFixed(1);
  const paths = runs.filter((run) => run.length).map((run) =>
    `M${run.map((point) => `${x(point)} ${y(point)}`).join("L")}${isArea ? `V${height}H${x(run[0])}Z` : ""}`);
  return { d: peak ? paths.join("") : "", peak };
}

function chartCell() {
  const [area, line] = [drawn("path", { class: "waiting" }), drawn("path", { class: "done" })];
  const [waitingText, doneText] = [element("span", { class: "waiting" }), element("span", { class: "done" })];
  const graph = drawn("svg", { viewBox: `0 0 ${CHART_BOX.width} ${CHART_BOX.height}`, preserveAspectRatio: "none", "aria-hidden": true });
  graph.append(area, line);
  const update = (samples) => {
    const runs = runsOf(samples);
    const waiting = plot(runs.map((run) => run.map(({ at, waiting }) => ({ at, value: waiting }))), true);
    const done = plot(runs.map(ratesOf), false);
    set(area, { d: waiting.d });
    set(line, { d: done.d });
    say(waitingText, waiting.peak ? `up to ${count(waiting.peak)} waiting` : "none waiting");
    say(doneText, done.peak ? `${count(sum(samples.map(({ done }) => done)))} done, up to ${done.peak.toFixed(1)}/s` : "none done");
  };
  return { root: element("td", { class: "chart" }, graph, element("small", {}, waitingText, doneText)), update };
}

// Kept messages

/** The role whose dead letters are open, the position at which they begin, and that of the next page. */
const dead = { role: null, from: 0, next: null, asked: 0 };
const DEAD_PAGE = 20;
const LETTER_CHARS_MAX = 2_000;

/** Only a leading keeper knows the roles. Without one, the node would wait and then refuse. */
async function refreshKept() {
  const hasKeeper = [...mesh.members.values()].some(({ roles }) => suffixes(roles, "rolecast:keeper:").length);
  try {
    mesh.keepers = hasKeeper ? (await read("v1/kept/keepers")).keepers : [];
    Object.assign(mesh, { kept: leaderOf(mesh.keepers) ? (await read("v1/kept")).kept : [], keptError: null });
  } catch (error) {
    if (error.isFromNode) Object.assign(mesh, { kept: [], keptError: error });
  }
  // Once there were keepers, their absence is news.
  if (hasKeeper) byId("kept").hidden = false;
  // Dead letters come first, so that the limit on rows does not hide them.
  showKeptRows([...mesh.kept].sort((a, b) => (b.dead > 0) - (a.dead > 0)).slice(0, ROWS_MAX).sort((a, b) => order(a.role, b.role)));
  showKeepers(seatsOf(mesh.keepers));
  byId("kept-table").hidden = mesh.kept.length === 0;
  byId("keeper-table").hidden = mesh.keepers.length === 0;
  byId("kept-note").className = keptTrouble() ? "bad" : "dim";
  say(byId("kept-note"), keptTrouble() || (mesh.kept.length ? rowsLeftOut(mesh.kept) : "No role has kept messages."));
}

function keptTrouble() {
  if (mesh.keptError) return `Kept messages are unknown: ${mesh.keptError.message}`;
  return byId("kept").hidden || leaderOf(mesh.keepers) ? "" : "No keeper leads, so no message is stored or delivered from disk.";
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

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1_024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** The row of a role, or of one of its consumers. */
function keptRow(kind, name, role) {
  const cells = [0, 1, 2, 3, 4].map(() => element("td", { class: "number" }));
  const [open, none] = [button("", () => openDead(role), { title: `Show the dead letters of ${role}` }), element("span", {}, "0")];
  const note = element("span", { class: "dim" });
  cells[3].append(open, none);
  const update = ({ waiting, oldest_ms, bytes, bytes_max, dead, expired, where = [] }) => {
    [count(waiting), waiting && oldest_ms != null ? duration(oldest_ms) : "", bytes == null ? "" : size(bytes)].forEach((text, at) => say(cells[at], text));
    say(note, where.length ? ` where ${where.join(", ")}` : bytes_max == null ? "" : ` limit ${size(bytes_max)}`);
    say(cells[4], count(expired));
    cells[4].classList.toggle("bad", expired > 0);
    say(open, count(dead));
    [open.hidden, none.hidden] = [dead === 0, dead > 0];
  };
  return { root: element("tr", { class: kind }, element("td", {}, element("span", {}, name), note), ...cells), update };
}

const showKeptRows = follow(byId("kept-table"), ({ role }) => role, ({ role }) => {
  const root = element("tbody");
  const showOwn = follow(root, ({ name }) => name ?? "", ({ name }) => keptRow(name ? "consumer" : "kept", name ?? role, role));
  return { root, update: (kept) => showOwn([kept, ...kept.consumers]) };
});

const showKeepers = follow(byId("keeper-table").tBodies[0], ({ seat }) => seat, ({ seat }) => {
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
});

async function openDead(role, from = 0) {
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
  const answer = await read(`v1/kept/${encodeURIComponent(dead.role)}/dead?from=${dead.from}&limit=${DEAD_PAGE}`).catch((error) => ({ error }));
  if (asked !== dead.asked) return;
  dead.next = answer.next;
  byId("dead-list").replaceChildren(...(answer.dead ?? []).map((letter) => letterElement(dead.role, letter)));
  byId("dead-more").hidden = answer.next == null;
  say(byId("dead-note"), answer.error?.message ?? (answer.dead.length ? "" : `There are no ${dead.from ? "more " : ""}dead letters.`));
}

function letterElement(role, { position, consumer, attempts, reason, id, key, age_ms, headers, payload, payload_hex }) {
  const names = [id && `id ${id}`, key && `key ${key}`, `stored ${duration(age_ms)} ago`, ...Object.entries(headers).map((pair) => pair.join("="))];
  const text = payload ?? payload_hex.slice(0, LETTER_CHARS_MAX).replace(/..(?!$)/g, "$& ");
  const again = () => sendAgain(role, `?${new URLSearchParams({ as: consumer, position })}`);
  return element("li", {},
    button("Send again", again, { "aria-label": `Send ${position} again to ${consumer}` }),
    element("p", {}, element("b", {}, `${position} `), `${consumer} gave up after ${numberOf(attempts, "attempt")}: `, element("span", { class: "bad" }, reason)),
    element("p", { class: "dim" }, ...names.filter(Boolean).flatMap((name, at) => [at ? ", " : "", element("span", {}, name)])),
    ...(text ? [element("pre", { tabindex: 0 }, shortened(text, LETTER_CHARS_MAX))] : []));
}

async function sendAgain(role, query) {
  const outcome = byId("dead-outcome");
  try {
    const { again } = await (await call(`v1/kept/${encodeURIComponent(role)}/again${query}`, { method: "POST" })).json();
    outcome.replaceChildren(element("span", { class: "good" }, `Sent ${numberOf(again, "message")} again.`));
  } catch (error) {
    outcome.replaceChildren(...failureText(error, false));
  }
  // The button that had the focus is about to go.
  byId("dead-title").focus();
  await Promise.all([refreshDead(), refreshKept()]);
}

// Unique roles and electors

const shownOwners = () => mesh.owners.filter(({ role }) => isShownRole(role));

function showOwners() {
  const owners = shownOwners();
  showOwnerRows(owners.slice(0, ROWS_MAX));
  byId("owner-table").hidden = owners.length === 0;
  byId("owner-note").className = mesh.ownersError ? "bad" : "dim";
  say(byId("owner-note"), ownerNote(owners));
}

function ownerNote(owners) {
  if (mesh.ownersError) return `The owners are unknown: ${mesh.ownersError.message}`;
  if (mesh.electors.length === 0) return "No node is an elector, so no role is unique.";
  if (!leaderOf(mesh.electors)) return "The owners are unknown while no elector leads.";
  return owners.length ? rowsLeftOut(owners) : "No unique role has an owner.";
}

const rowsLeftOut = (rows) => (rows.length > ROWS_MAX ? `${count(rows.length - ROWS_MAX)} more are not shown.` : "");

const showOwnerRows = follow(byId("owner-table").tBodies[0], ({ role }) => role, ({ role }) => {
  let shown;
  const owner = button("", () => reveal(shown.node));
  const numbers = [0, 1, 2].map(() => element("td", { class: "number" }));
  const name = button(role, () => writeTo(role), { title: "Send to this role" });
  const update = (told) => {
    shown = told;
    say(owner, nameAndHost(told.node));
    // A fence is compared digit by digit, so it is never rounded.
    [String(told.fence), age(told.since_ms), count(told.waiting)].forEach((text, at) => say(numbers[at], text));
  };
  return { root: element("tr", {}, element("td", {}, name), element("td", {}, owner), ...numbers), update };
});

const leaderOf = (electors) => electors.find(({ state }) => state === "leads");

/** All seats, also those that no elector has. */
function seatsOf(electors) {
  const most = Math.max(0, ...electors.map(({ seat, seats }) => Math.max(seat, leaderOf(electors)?.seats ?? seats)));
  const bySeat = new Map(electors.map((elector) => [elector.seat, elector]));
  return Array.from({ length: most }, (_, at) => bySeat.get(at + 1) ?? { seat: at + 1, state: "empty" });
}

function showElectors() {
  const { electors } = mesh;
  const leader = leaderOf(electors);
  const summary = byId("elector-summary");
  byId("electors").hidden = electors.length === 0;
  summary.className = leader ? "dim" : "bad";
  if (leader) say(summary, `Elector ${leader.seat} leads, with ${numberOf(leader.channels, "ordered channel")}.`);
  else say(summary, "No elector leads, so nothing is decided.");
  showSeats(seatsOf(electors));
}

const showSeats = follow(byId("elector-table").tBodies[0], ({ seat }) => seat, ({ seat }) => {
  let sitter = "";
  const node = button("", () => reveal(sitter));
  const [state, decided] = [element("td"), element("td", { class: "number" })];
  const root = element("tr", {}, element("td", {}, String(seat)), element("td", {}, node), state, decided);
  const update = (elector) => {
    sitter = elector.node;
    node.hidden = !sitter;
    say(node, nameAndHost(sitter));
    say(state, elector.state);
    state.className = { leads: "good", votes: "", waits: "warning", empty: "warning" }[elector.state] ?? "bad";
    say(decided, elector.decided == null || elector.state === "silent" ? "" : count(elector.decided));
  };
  return { root, update };
});

// HTTP clients

/** What a request says of its client: the first pattern that matches its method and path. */
const ACTIVITIES = [
  [/^GET v1\/roles\/([^/]+)\/messages$/, (role, query) => `${/^(|true|1|yes)$/i.test(query.get("unique") ?? "no") ? "claims" : "reads"} ${role}`],
  [/^POST v1\/roles\/([^/]+)\/messages$/, (role) => `sends to ${role}`],
  [/^POST v1\/roles\/([^/]+)\/requests$/, (role) => `asks ${role}`],
  [/^POST v1\/queues\/([^/]+)\/take$/, (queue) => `works on ${queue}`],
  [/^POST v1\/queues\/([^/]+)\/jobs$/, (queue) => `submits to ${queue}`],
  [/^POST v1\/programs\/([^/]+)\//, (program) => `changes the program ${program}`],
  [/^(?:POST|DELETE) v1\/kept\/([^/]+)\//, (role) => `changes the kept messages of ${role}`],
  [/^POST v1\/jobs\//, () => "reports on jobs"],
  [/^POST v1\/requests\//, () => "replies to requests"],
  [/^POST v1\/claims\//, () => "renews a claim"],
  [/^DELETE v1\/claims\//, () => "releases a claim"],
  [/^GET v1\/tickets\//, () => "follows a ticket"],
  [/^DELETE v1\/tickets\//, () => "cancels a job"],
  [/^GET v1\/payloads\//, () => "fetches a payload"],
  [/^GET metrics$/, () => "collects metrics"],
  [/^(?:GET|HEAD) (?:healthz|readyz)$/, () => "checks health"],
  [/^GET (?:v1\/|favicon\.ico$|$)/, () => "watches the mesh"],
];
const ACTIVITIES_MAX = 8;

function activityOf(request) {
  const [, method, path, query] = /^(\S*) ?([^?]*)\??(.*)$/s.exec(request);
  // A proxy may leave its own path in front of the node's.
  const resource = path.replace(/^.*?\/(?=v1\/|(?:metrics|healthz|readyz)$|$)/, "");
  for (const [pattern, describe] of ACTIVITIES) {
    const found = pattern.exec(`${method} ${resource}`);
    if (found) return describe(unescaped(found[1] ?? ""), new URLSearchParams(query));
  }
  return request;
}

function unescaped(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** A browser's long `User-Agent` as its name and version, and any other as it is. */
function agentName(agent) {
  const found = ["Firefox", "Edg", "Chrome", "Safari"].map((name) => new RegExp(`^Mozilla/.*(${name})/(\\d+)`).exec(agent)).find(Boolean);
  return found ? { Edg: `Edge ${found[2]}`, Safari: "Safari" }[found[1]] ?? `${found[1]} ${found[2]}` : agent;
}

/** Connections with the same machine and `User-Agent` count as one client, since the node cannot tell processes apart. */
function clientsOf(connections) {
  const clients = new Map();
  for (const { address, forwarded_for, agent, since_ms, requests, last_request } of connections) {
    const peer = withoutPort(address);
    const from = forwarded_for ? `${forwarded_for} via ${peer}` : peer;
    const key = JSON.stringify([from, agent]);
    if (!clients.has(key)) clients.set(key, { key, from, agent: agent ?? "", since_ms, connections: 0, requests: 0, activities: new Set() });
    const client = clients.get(key);
    client.since_ms = Math.min(client.since_ms, since_ms);
    client.connections += 1;
    client.requests += requests;
    client.activities.add(activityOf(last_request));
  }
  return [...clients.values()].sort((a, b) => order(a.key, b.key));
}

function showClients(connections) {
  // Browsers and proxies open connections ahead of need, which say nothing of a client.
  const clients = clientsOf(connections.filter(({ last_request }) => last_request));
  const unused = connections.length - sum(clients.map((client) => client.connections));
  showClientRows(clients.slice(0, ROWS_MAX));
  say(byId("client-note"), `${rowsLeftOut(clients)} ${unused ? `${numberOf(unused, "connection")} without a request.` : ""}`.trim());
}

const showClientRows = follow(byId("client-table").tBodies[0], ({ key }) => key, ({ from, agent }) => {
  const name = element("span", { title: agent }, agentName(agent) || "no User-Agent");
  const [does, since] = [element("td"), element("td", { class: "number" })];
  const [connections, requests] = [element("span"), element("small")];
  const root = element("tr", {}, element("td", {}, name, element("small", {}, from)), does, element("td", { class: "number" }, connections, requests), since);
  const update = (client) => {
    const activities = [...client.activities].sort(order);
    const rest = activities.splice(ACTIVITIES_MAX);
    say(does, [...activities, ...(rest.length ? [`and ${count(rest.length)} more`] : [])].join(", "));
    say(connections, count(client.connections));
    say(requests, numberOf(client.requests, "request"));
    say(since, age(client.since_ms));
  };
  return { root, update };
});

// Trouble

/** Roles that nobody has held since a member failed, each with that member. The node knows nothing of members that are gone. */
const lost = new Map();

function noteFailure(node, unix_ms) {
  const others = [...mesh.members.values()].filter((member) => member.node !== node);
  for (const role of memberOf(node)?.roles ?? []) {
    if (!others.some(({ roles }) => roles.includes(role))) lost.set(role, { node, unix_ms, name: nameOf(node) });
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
  const held = new Set([...mesh.members.values()].flatMap(({ roles }) => roles));
  const byNode = new Map();
  for (const [role, failure] of lost) {
    if (!held.has(role)) byNode.set(failure.node, { ...failure, roles: [...(byNode.get(failure.node)?.roles ?? []), role] });
  }
  return [...byNode.values()].filter(({ roles }) => missing(roles)).map(({ node, name, unix_ms, roles }) => ({
    key: node,
    text: [`Since ${name} failed at ${timeOfDay(unix_ms)}, ${missing(roles)}.`],
    dismiss: () => roles.forEach((role) => lost.delete(role)),
  }));
}

function unreachable() {
  const nodes = [...mesh.members.values()].filter(({ link }) => link === "unreachable").map(({ node }) => ({ node }));
  const more = nodes.length > 3 ? [{ only: "unreachable", text: `and ${count(nodes.length - 3)} more` }] : [];
  return nodes.length ? [{ key: "unreachable", text: ["This node does not reach", ...nodes.slice(0, 3), ...more] }] : [];
}

function idleQueues() {
  return mesh.queues.filter(({ waiting, workers }) => waiting && !workers.length).map(({ queue, waiting }) => ({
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

async function showTroubles() {
  const found = [...unreachable(), ...lostRoles(), ...idleQueues(), ...failingPrograms(), ...missingElectors(), ...keptTroubles()];
  for (const key of troubledSince.keys()) if (!found.some((trouble) => trouble.key === key)) troubledSince.delete(key);
  const now = performance.now();
  // What is wrong when the page opens has most likely been so for a while.
  for (const { key } of found) if (!troubledSince.has(key)) troubledSince.set(key, now < TROUBLE_MS ? -TROUBLE_MS : now);
  const lasting = found.filter(({ key }) => now - troubledSince.get(key) >= TROUBLE_MS);
  byId("troubles").hidden = lasting.length === 0 || byId("main").hidden;
  showTroubleLines(lasting);
}

// Events

const EVENT_STYLES = {
  joined: "good", restarted: "warning", alive: "good", down: "bad", suspect: "warning", left: "dim",
  watching: "dim", "link-up": "dim", "link-down": "dim", renewed: "warning", lagged: "warning", closed: "bad",
};
/** Lines on the page, oldest first; links and internal roles have lists of their own, so that they push out no others. */
const lines = { link: [], internal: [], other: [] };

/** What an event says, given the roles that its member held before. */
function eventText({ event, addr, host, site, roles: all = [], events, reason }, held) {
  const [roles, before] = [shownRoles(all), shownRoles(held)];
  const listed = (word, roles) => roles.length > 0 && `${word} ${roles.join(" ")}`;
  const joined = (...parts) => parts.filter(Boolean).join(", ");
  switch (event) {
    case "watching": return "shows what happens from here on";
    case "joined":
    case "restarted": return joined(host && `on ${host}`, addr, site && `in ${site}`, listed("holds", roles));
    case "roles": {
      const taken = roles.filter((role) => !before.includes(role));
      const dropped = before.filter((role) => !roles.includes(role));
      return joined(listed("registered", taken), listed("dropped", dropped)) || listed("holds", roles) || "holds no role";
    }
    case "left":
    case "down": return joined(listed("held", before));
    case "suspect": return "does not answer at the moment";
    case "alive": return "answers again";
    case "renewed": return "The mesh had declared this node down; it goes on with a new epoch";
    case "lagged": return `${numberOf(events, "event")} could not be shown`;
    default: return reason ?? "";
  }
}

function showEvent(data) {
  const kind = kindOf(data);
  const at = data.unix_ms ?? Date.now();
  const line = element("li", { class: kind },
    element("time", { datetime: new Date(at).toISOString() }, timeOfDay(at)),
    element("span", { class: EVENT_STYLES[data.event] ?? "" }, data.event));
  const text = element("span");
  if (data.node) text.append(button(nameOf(data.node, data.service ? data : undefined), () => reveal(data.node), { tabindex: -1, class: "plain name" }), " ");
  const [said, before] = [element("span"), memberOf(data.node)?.roles ?? []];
  const update = () => {
    say(said, eventText(data, before));
    line.hidden = kind === "internal" && !view.withInternal;
  };
  update();
  text.append(said);
  line.append(text);
  byId("event-list").prepend(line);
  lines[kind].push({ line, update });
  if (lines[kind].length > EVENTS_MAX) lines[kind].shift().line.remove();
}

function kindOf({ event, node, roles }) {
  if (event.startsWith("link-")) return "link";
  if (event !== "roles") return "other";
  const before = memberOf(node)?.roles ?? [];
  const changed = [...roles.filter((role) => !before.includes(role)), ...before.filter((role) => !roles.includes(role))];
  // The members may have been fetched since the change, which leaves only the roles themselves to judge by.
  return (changed.length ? changed : roles).every(isInternal) ? "internal" : "other";
}

/** Takes server-sent events apart, however the network has cut them. */
function eventParser(take) {
  let rest = "";
  let fields = {};
  return (chunk) => {
    const parts = (rest + chunk).split("\n");
    rest = parts.pop();
    for (const part of parts.map((part) => part.replace(/\r$/, ""))) {
      const [, name, value] = /^([^:]*):? ?(.*)$/.exec(part);
      if (part !== "") fields[name] = name === "data" && fields.data != null ? `${fields.data}\n${value}` : value;
      else if (fields.data != null) take(fields);
      if (part === "") fields = {};
    }
  };
}

function takeEvent({ event, data }) {
  try {
    const told = JSON.parse(data);
    showEvent({ event, ...told });
    if (event === "down") noteFailure(told.node, told.unix_ms);
    for (const role of told.roles ?? []) lost.delete(role);
    // The next event is compared with this one, even if it comes before the members are asked for again.
    const member = memberOf(told.node);
    if (member && told.roles) member.roles = told.roles;
    if (["left", "down"].includes(event) && [...mesh.owners, ...mesh.electors].some(({ node }) => node === told.node)) electorsSoon();
    if (event === "joined") newcomers.set(told.node, told);
    if (event === "left" || event === "down") [newcomers, mesh.members].forEach((members) => members.delete(told.node));
  } catch {
    // An event that this page cannot read says at least that something has changed.
  }
  membersSoon();
}

/** Reads events with fetch, since an EventSource cannot send a token. */
async function readEvents() {
  const stop = new AbortController();
  let alarms = [];
  const expect = (within_ms) => {
    alarms.forEach(clearTimeout);
    alarms = [setTimeout(noteSilence, within_ms), setTimeout(() => stop.abort(), DEAD_MS)];
  };
  expect(FIRST_EVENT_MS);
  // A page that the browser keeps for its Back button would hold on to one of the few connections.
  addEventListener("pagehide", () => stop.abort("left"), { signal: stop.signal });
  let seenAt = Date.now();
  try {
    const response = await call("v1/events", { signal: stop.signal });
    newcomers.clear();
    const take = eventParser(takeEvent);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      expect(SILENCE_MS);
      feed.heardAt = Date.now();
      setFeed("live");
      take(part.value);
      keepEventStop();
      if (!document.hidden) seenAt = Date.now();
      if (Date.now() - seenAt > AWAY_MS) return setFeed("connecting");
    }
    setFeed("broken");
  } catch (error) {
    if (stop.signal.reason === "left") setFeed("connecting");
    else setFeed(stop.signal.aborted ? "silent" : "broken", error);
  } finally {
    alarms.forEach(clearTimeout);
    stop.abort();
  }
}

/** The members say whether it is the node that is silent, or only its stream. */
function noteSilence() {
  setFeed("silent");
  membersSoon();
}

async function followEvents() {
  await readEvents();
  membersSoon();
}

// Sending

let holdersOf = new Map();

/** Suggests the roles that are held, and says who would get a message. */
function showRoles(all) {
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

function showHolders() {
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

function writeTo(role) {
  byId("role").value = role;
  showHolders();
  byId("payload").focus();
}

async function submitMessage(submit) {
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

function failureText(error, wasStopped) {
  const isUnsent = error instanceof Problem && error.mayHaveArrived === false;
  const reason = wasStopped ? "You stopped waiting" : error instanceof Problem ? error.message : "The node did not answer";
  const advice = isUnsent ? "Nothing reached a program: trying again is safe." : "It may have arrived.";
  return [element("span", { class: "bad" }, `${reason}. `), advice];
}

// Beginning

const keepMemberStop = oneStop(byId("member-table"), ".name");
const keepRoleStop = oneStop(byId("role-table"), "tbody button");
const keepEventStop = oneStop(byId("event-list"), ".name");
for (const choice of byId("lists").children) {
  choice.addEventListener("click", () => {
    view.list = choice.value;
    showMembers();
  });
}
byId("filter").addEventListener("input", ({ target }) => {
  view.words = target.value.trim().toLowerCase();
  showMembers();
});
byId("with-internal").addEventListener("change", ({ target }) => showInternal(target.checked));
byId("with-links").addEventListener("change", ({ target }) => {
  byId("event-list").classList.toggle("calm", !target.checked);
  keepEventStop();
});
byId("message").addEventListener("input", showHolders);
byId("message").addEventListener("submit", submitMessage);
byId("payload").addEventListener("keydown", (press) => {
  if (press.key === "Enter" && (press.ctrlKey || press.metaKey)) byId("message").requestSubmit();
});
byId("dead-again").addEventListener("click", () => confirm(`Send all dead letters of ${dead.role} again?`) && sendAgain(dead.role, ""));
byId("dead-more").addEventListener("click", () => openDead(dead.role, dead.next));
byId("dead-close").addEventListener("click", () => { byId("dead").hidden = true; });
new ResizeObserver(() => showMap([...mesh.members.values()])).observe(byId("map"));

let electorsSoon;
const membersSoon = keep(refreshMembers, MEMBERS_MS);
// All else names nodes as the members do, and so waits for the first answer.
membersMet.then(() => {
  if (location.hash) readAddress();
  addEventListener("hashchange", readAddress);
  keep(refreshQueues, QUEUES_MS);
  keep(refreshPrograms, QUEUES_MS);
  keep(refreshKept, QUEUES_MS);
  electorsSoon = keep(refreshElectors, MEMBERS_MS);
  keep(refreshClients, MEMBERS_MS);
  keep(showTroubles, TROUBLES_MS);
  keep(followEvents, RETRY_MS);
});
