// Unique roles, and the electors that grant them.

import { intervalFor, load, MEMBERS_MS, sourceNote } from "./api.js";
import { button, byId, element, follow, say, tableBody } from "./dom.js";
import { age, count, numberOf, ROWS_MAX, rowsLeftOut } from "./format.js";
import { reveal } from "./members.js";
import { writeTo } from "./send.js";
import { isShownRole, leaderOf, mesh, nameAndHost, seatsOf } from "./state.js";

export async function refreshElectors() {
  const answer = await load("electors", "v1/electors");
  if (!answer) return;
  mesh.electors = answer.electors;
  showElectors();
  await refreshOwners();
  return intervalFor(mesh.owners.length, MEMBERS_MS);
}

/** Only a leading elector knows the owners. Without one, the node would wait and then refuse. */
async function refreshOwners() {
  if (leaderOf(mesh.electors)) {
    mesh.owners = (await load("owners", "v1/owners"))?.owners ?? mesh.owners;
  } else {
    mesh.owners = [];
    mesh.errors.set("owners", null);
  }
  showOwners();
}

export const shownOwners = () => mesh.owners.filter(({ role }) => isShownRole(role));

export function showOwners() {
  const owners = shownOwners();
  showOwnerRows(owners.slice(0, ROWS_MAX));
  byId("owner-table").hidden = owners.length === 0;
  byId("owner-note").className = mesh.errors.get("owners") ? "bad" : "dim";
  say(byId("owner-note"), ownerNote(owners));
}

function ownerNote(owners) {
  if (sourceNote("owners")) return sourceNote("owners");
  if (mesh.electors.length === 0) return "No node is an elector, so no role is unique.";
  if (!leaderOf(mesh.electors)) return "The owners are unknown while no elector leads.";
  return owners.length ? rowsLeftOut(owners) : "No unique role has an owner.";
}

const showOwnerRows = follow(
  tableBody("owner-table"),
  ({ role }) => role,
  ({ role }) => {
    let shown;
    const owner = button("", () => reveal(shown.node));
    const numbers = [0, 1, 2].map(() => element("td", { class: "number" }));
    const name = button(role, () => writeTo(role), { title: "Send to this role" });
    const update = (told) => {
      shown = told;
      say(owner, nameAndHost(told.node));
      // A fence is compared digit by digit, so it is never rounded.
      const texts = [String(told.fence), age(told.since_ms), count(told.waiting)];
      for (const [at, text] of texts.entries()) say(numbers[at], text);
    };
    return { root: element("tr", {}, element("td", {}, name), element("td", {}, owner), ...numbers), update };
  },
);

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

const showSeats = follow(
  tableBody("elector-table"),
  ({ seat }) => seat,
  ({ seat }) => {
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
  },
);
