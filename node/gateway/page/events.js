// The stream of membership events, and their list.

import { noteFailure } from "./alerts.js";
import { call, eventBlocks, eventData, eventName, feed, pollSoon, setFeed } from "./api.js";
import { button, byId, element, oneStop, say } from "./dom.js";
import { numberOf, timeOfDay } from "./format.js";
import { reveal } from "./members.js";
import {
  isInternal,
  isShortened,
  MEMBER_ROLES_MAX,
  memberOf,
  mesh,
  nameOf,
  newcomers,
  rolesText,
  unlistedRoles,
  view,
} from "./state.js";

/** A stream of events begins with an event at once. */
const FIRST_EVENT_MS = 3_000;
/** The node sends a keep-alive comment every 4 s, so a stream that is silent for this long is not live. */
const SILENCE_MS = 7_500;
/** A silent stream is replaced after this long. */
export const DEAD_MS = 20_000;
/** A browser has few connections to one node, and forgotten tabs give theirs back. */
const AWAY_MS = 600_000;
const EVENTS_MAX = 200;

const EVENT_STYLES = {
  joined: "good",
  restarted: "warning",
  alive: "good",
  down: "bad",
  suspect: "warning",
  left: "dim",
  watching: "dim",
  "link-up": "dim",
  "link-down": "dim",
  renewed: "warning",
  lagged: "warning",
  closed: "bad",
};
/**
 * Lines on the page, oldest first; links and internal roles have lists of their own, so that they push out no others.
 * @type {Record<string, { line: HTMLElement, update: () => void }[]>}
 */
export const lines = { link: [], internal: [], other: [] };

/** What an event says, given the roles that its member held before. */
function eventText({ event, addr, host, site, roles: all = [], role_count, events, reason }, held) {
  const now = { roles: all, role_count };
  const listed = (word, member) => rolesText(member) && `${word} ${rolesText(member)}`;
  const joined = (...parts) => parts.filter(Boolean).join(", ");
  switch (event) {
    case "watching":
      return "shows what happens from here on";
    case "joined":
    case "restarted":
      return joined(host && `on ${host}`, addr, site && `in ${site}`, listed("holds", now));
    case "roles": {
      // A role can enter or leave a shortened list without being registered or dropped.
      if ([now, held].some(view.withInternal ? isShortened : unlistedRoles))
        return `holds ${numberOf(role_count, "role")}`;
      const taken = { roles: all.filter((role) => !held.roles.includes(role)) };
      const dropped = { roles: held.roles.filter((role) => !all.includes(role)) };
      return joined(listed("registered", taken), listed("dropped", dropped)) || listed("holds", now) || "holds no role";
    }
    case "left":
    case "down":
      return listed("held", held);
    case "suspect":
      return "does not answer at the moment";
    case "alive":
      return "answers again";
    case "renewed":
      return "The mesh had declared this node down; it goes on with a new epoch";
    case "lagged":
      return `${numberOf(events, "event")} could not be shown`;
    default:
      return reason ?? "";
  }
}

function showEvent(data) {
  const kind = kindOf(data);
  const at = data.unix_ms ?? Date.now();
  const line = element(
    "li",
    { class: kind },
    element("time", { datetime: new Date(at).toISOString() }, timeOfDay(at)),
    element("span", { class: EVENT_STYLES[data.event] ?? "" }, data.event),
  );
  const text = element("span");
  if (data.node)
    text.append(
      button(nameOf(data.node, data.service ? data : undefined), () => reveal(data.node), {
        tabindex: -1,
        class: "plain name",
      }),
      " ",
    );
  const said = element("span");
  const before = { roles: memberOf(data.node)?.roles ?? [], role_count: memberOf(data.node)?.role_count };
  const update = () => {
    say(said, eventText(data, before));
    line.hidden = kind === "internal" && !view.withInternal;
  };
  update();
  text.append(said);
  line.append(text);
  byId("event-list").prepend(line);
  lines[kind].push({ line, update });
  if (lines[kind].length > EVENTS_MAX) lines[kind].shift()?.line.remove();
}

function kindOf({ event, node, roles, role_count }) {
  if (event.startsWith("link-")) return "link";
  if (event !== "roles" || role_count !== memberOf(node)?.role_count) return "other";
  const before = memberOf(node)?.roles ?? [];
  const changed = [
    ...roles.filter((role) => !before.includes(role)),
    ...before.filter((role) => !roles.includes(role)),
  ];
  // The members may have been fetched since the change, which leaves only the roles themselves to judge by.
  return (changed.length ? changed : roles).every(isInternal) ? "internal" : "other";
}

function takeEvent(block) {
  try {
    const told = eventData(block);
    const { event } = told;
    showEvent(told);
    if (event === "down") noteFailure(told.node, told.unix_ms);
    if (event === "joined" || event === "restarted") mesh.failures.delete(told.node);
    // The next event is compared with this one, even if it comes before the members are asked for again.
    const member = memberOf(told.node);
    if (member && told.roles) Object.assign(member, { roles: told.roles, role_count: told.role_count });
    if (["left", "down"].includes(event) && [...mesh.owners, ...mesh.electors].some(({ node }) => node === told.node))
      pollSoon("electors");
    if (event === "joined") newcomers.set(told.node, told);
    if (event === "left" || event === "down") {
      newcomers.delete(told.node);
      mesh.members.delete(told.node);
    }
  } catch {
    // An event that this page cannot read says at least that something has changed.
  }
  pollSoon("members", "roles", "audience");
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
    const response = await call(`v1/events?roles_max=${MEMBER_ROLES_MAX}`, { signal: stop.signal });
    newcomers.clear();
    for await (const blocks of eventBlocks(response)) {
      expect(SILENCE_MS);
      feed.heardAt = Date.now();
      setFeed("live");
      blocks.filter(eventName).forEach(takeEvent);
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
  pollSoon("members");
}

export async function followEvents() {
  await readEvents();
  pollSoon("members");
}

export const keepEventStop = oneStop(byId("event-list"), ".name");
