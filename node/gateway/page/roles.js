// The table of roles, and searches for roles.
// A mesh may have many thousands, so the page has only the first ones by name, and lets the node search the rest.

import { load, read, sourceNote } from "./api.js";
import { button, byId, element, follow, oneStop, say, set, sorter } from "./dom.js";
import { count, NO_SITE, numberOf, order, ROWS_MAX } from "./format.js";
import { filterBy, hasLink, showMembers } from "./members.js";
import { writeTo } from "./send.js";
import { isInternal, isPattern, memberOf, mesh, view } from "./state.js";
import { watchRole } from "./tail.js";

export const filterWords = () => view.words.split(/\s+/).filter(Boolean);

/**
 * Whether a text in lower case has a word of the filter. `role=db:1` asks for this very role, and not for `db:10`.
 * @param {string} text
 * @param {string[]} roles
 * @param {string} word
 */
export const hasWord = (text, roles, word) =>
  text.includes(word.toLowerCase()) || roles.some((role) => `role=${role}` === word);

/**
 * The first roles whose names contain a text.
 * @param {string} containing
 * @returns {Promise<RolePage>}
 */
export const searchRoles = (containing, internal = view.withInternal) => read(searchPath(containing, internal));

const searchPath = (containing, internal) =>
  `v1/roles?limit=${ROWS_MAX}&internal=${internal}${containing && `&containing=${encodeURIComponent(containing)}`}`;

/**
 * One role, which has no holders if nobody holds it.
 * @param {string} role
 * @returns {Promise<Role>}
 */
export async function lookUpRole(role) {
  // A path cannot name an internal role. Such a role sorts before the longer ones that begin with it.
  if (!isInternal(role)) return read(`v1/roles/${encodeURIComponent(role)}`);
  const { roles } = await searchRoles(role, true);
  return roles.find((found) => found.role === role) ?? { role, holders: [], subscribers: [] };
}

export async function refreshRoles() {
  const first = await load("roles", searchPath("", view.withInternal));
  if (first) {
    const matches = new Map();
    for (const word of filterWords()) {
      const found = await rolesWithWord(first, word);
      matches.set(word, { ...found, holders: new Set(found.roles.flatMap(({ holders }) => holders)) });
    }
    mesh.roles = first;
    mesh.matches = matches;
  }
  showMembers(true);
}

async function rolesWithWord(first, word) {
  const all = (roles) => ({ roles, total: roles.length });
  if (first.total === first.roles.length)
    return all(first.roles.filter(({ role }) => hasWord(role.toLowerCase(), [role], word)));
  if (!word.startsWith("role=")) return searchRoles(word);
  try {
    return all([await lookUpRole(word.slice("role=".length))].filter(({ holders }) => holders.length));
  } catch (error) {
    // Nobody holds a role with an invalid name.
    if (error.status === 400 || error.status === 404) return all([]);
    throw error;
  }
}

/**
 * Shows the roles that pass the filter. Returns their count, that of all roles, and a note on what the table leaves out.
 * @param {boolean} isFresh
 */
export function showRoleTable(isFresh) {
  const words = filterWords();
  const all = mesh.roles.total;
  const isSearch = all > mesh.roles.roles.length && words.length > 0;
  const pages = isSearch ? words.map((word) => mesh.matches.get(word)) : [mesh.roles];
  const [page] = pages.filter((page) => page !== undefined).sort((a, b) => a.total - b.total);
  const rows = (page?.roles ?? []).map(rowOf).filter(({ role, holders, sites }) => {
    const text = (isSearch ? role : `${role} ${sites}`).toLowerCase();
    return holders > 0 && words.every((word) => hasWord(text, [role], word));
  });
  showRoleRows(view.list === "roles" ? sortRoles(rows, isFresh) : []);
  return { shown: rows.length, all, note: sourceNote("roles") || pageNote(page, isSearch) };
}

function pageNote(page, isSearch) {
  if (!page) return "Searching.";
  const how = "The filter searches all names, and is case-sensitive.";
  if (page.total === page.roles.length) return isSearch ? how : "";
  return `The table has only the first ${count(page.roles.length)} of ${count(page.total)} ${isSearch ? "matching " : ""}roles. ${how}`;
}

/** A role with how many members hold it where. */
function rowOf({ role, holders }) {
  const members = holders.map(memberOf).filter((member) => member && hasLink(member));
  const sites = new Map();
  for (const { site } of members) sites.set(site || NO_SITE, (sites.get(site || NO_SITE) ?? 0) + 1);
  return {
    role,
    holders: members.length,
    unreachable: members.filter(({ link }) => link === "unreachable").length,
    sites: [...sites]
      .sort(([a], [b]) => order(a, b))
      .map((site) => site.join(" "))
      .join(", "),
  };
}

const sortRoles = sorter(
  byId("role-heads"),
  [
    { key: "role", title: "Role", value: ({ role }) => role },
    { key: "holders", title: "Holders", value: ({ holders }) => holders, isNumber: true },
    { key: "sites", title: "Sites", value: ({ sites }) => sites },
  ],
  "role",
  () => showMembers(),
);

const showRoleRows = follow(
  byId("role-table"),
  ({ role }) => role,
  ({ role }) => {
    const [number, unreachable, sites] = [element("span"), element("small"), element("td")];
    const showHolders = () => {
      view.list = "members";
      filterBy(`role=${role}`);
      // The button that had the focus is hidden.
      byId("lists").querySelector("button")?.focus();
    };
    const root = element(
      "tbody",
      {},
      element(
        "tr",
        {},
        element("td", {}, button(role, showHolders, { title: "Show its holders", tabindex: -1 })),
        element("td", { class: "number" }, number, unreachable),
        sites,
        element(
          "td",
          {},
          button("Watch", () => watchRole(role), { title: "Watch its messages", tabindex: -1 }),
          " ",
          button("Send", () => writeTo(role), { title: "Send to this role", tabindex: -1 }),
        ),
      ),
    );
    const update = (told) => {
      say(number, isPattern(role) ? numberOf(told.holders, "subscriber") : count(told.holders));
      say(unreachable, told.unreachable ? `${count(told.unreachable)} unreachable` : "");
      say(sites, told.sites);
      set(sites, { title: told.sites });
    };
    return { root, update };
  },
);

export const keepRoleStop = oneStop(byId("role-table"), "tbody button");
