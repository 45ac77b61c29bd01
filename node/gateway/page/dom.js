// Elements, and lists and tables that follow their data.
// Names, roles, headers and payloads come from other nodes: they only ever become text nodes and attributes, never markup.

import { order } from "./format.js";

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * An input, a text area, a select or a button.
 * @param {string} id
 */
export const fieldById = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** @param {string} id */
export const tableBody = (id) => /** @type {HTMLTableElement} */ (byId(id)).tBodies[0];

/**
 * An element with attributes and children; strings become text.
 * @param {string} name
 * @param {Attributes} attributes
 * @param {...(Node | string)} children
 */
export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  set(made, attributes);
  made.append(...children);
  return made;
}

/**
 * @param {string} name
 * @param {Attributes} attributes
 */
export function drawn(name, attributes = {}) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  set(made, attributes);
  return made;
}

/**
 * @param {string} text
 * @param {() => unknown} onClick
 * @param {Attributes} attributes
 */
export function button(text, onClick, attributes = {}) {
  const made = element("button", { type: "button", class: "plain", ...attributes }, text);
  made.addEventListener("click", onClick);
  return made;
}

/**
 * Writes only what differs: a selection of text survives, and the browser lays out nothing in vain.
 * @param {Element} target
 * @param {string} text
 */
export function say(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/**
 * @param {Element} target
 * @param {Attributes} attributes
 */
export function set(target, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    const text = typeof value === "number" ? String(Math.round(value * 10) / 10) : String(value);
    if (target.getAttribute(name) !== text) target.setAttribute(name, text);
  }
}

/**
 * Children of `parent` that follow a list. `create` makes `{ root, update }` for an item whose `key` is not there yet.
 * The child with the focus is never moved, since a moved element loses it: the others move around it.
 * @param {Element} parent
 * @param {(item: any) => unknown} key
 * @param {(item: any) => { root: Element, update: (item: any) => unknown }} create
 * @returns {(items: unknown[]) => void}
 */
export function follow(parent, key, create) {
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
  const fixed = Math.max(
    0,
    roots.findIndex((root) => root.contains(document.activeElement)),
  );
  if (roots[fixed].parentNode !== parent) parent.append(roots[fixed]);
  for (let at = fixed - 1; at >= 0; at--) {
    if (roots[at].nextSibling !== roots[at + 1]) parent.insertBefore(roots[at], roots[at + 1]);
  }
  for (let at = fixed + 1; at < roots.length; at++) {
    if (roots[at].previousSibling !== roots[at - 1]) roots[at - 1].after(roots[at]);
  }
}

/**
 * Makes many buttons one stop of the Tab key; the arrow keys go from one to the next.
 * @param {HTMLElement} container
 * @param {string} selector
 */
export function oneStop(container, selector) {
  const stops = () => /** @type {HTMLElement[]} */ ([...container.querySelectorAll(selector)]);
  container.addEventListener("focusin", ({ target }) => {
    if (!(target instanceof HTMLElement && target.matches(selector))) return;
    for (const stop of stops()) stop.tabIndex = stop === target ? 0 : -1;
  });
  container.addEventListener("keydown", (press) => {
    const { target, key } = press;
    const step = { ArrowDown: 1, ArrowUp: -1, PageDown: 10, PageUp: -10, Home: -Infinity, End: Infinity }[key];
    if (!(step && target instanceof HTMLElement && target.matches(selector))) return;
    press.preventDefault();
    const seen = stops().filter((stop) => stop.offsetParent);
    const to = seen.indexOf(target) + step;
    seen[Math.min(Math.max(to, 0), seen.length - 1)].focus();
  });
  return () => {
    const all = stops();
    if (!all.some((stop) => stop.tabIndex === 0 && stop.offsetParent))
      all.find((stop) => stop.offsetParent)?.setAttribute("tabindex", "0");
  };
}

/**
 * Fills the heads of a table, which sort it, and returns what sorts its rows. The first column tells one row from another.
 * Numbers begin with the largest. Fresh ones move no row that the pointer is about to click.
 * @param {HTMLElement} heads
 * @param {Column[]} columns
 * @param {string} first
 * @param {() => void} show
 * @returns {<Row>(rows: Row[], isFresh: boolean) => Row[]}
 */
export function sorter(heads, columns, first, show) {
  let chosen = columns.find(({ key }) => key === first) ?? columns[0];
  let isDescending = false;
  let places = new Map();
  const id = (row) => String(columns[0].value(row));
  const mark = () =>
    columns.forEach((column, at) => {
      if (column === chosen) set(heads.children[at], { "aria-sort": isDescending ? "descending" : "ascending" });
      else heads.children[at].removeAttribute("aria-sort");
    });
  const choose = (column) => {
    isDescending = column === chosen ? !isDescending : column.isNumber === true;
    chosen = column;
    mark();
    show();
  };
  heads.prepend(
    ...columns.map((column) =>
      element(
        "th",
        { scope: "col", "data-key": column.key, class: column.isNumber ? "number" : "" },
        button(column.title, () => choose(column), { class: "" }),
      ),
    ),
  );
  mark();
  const byColumn = (one, other) => {
    const [a, b] = [chosen.value(one), chosen.value(other)];
    // What is empty comes last in either direction.
    if ((a === "") !== (b === "")) return a === "" ? 1 : -1;
    return (
      (isDescending ? -1 : 1) * (typeof a === "number" ? a - Number(b) : order(a, String(b))) ||
      order(id(one), id(other))
    );
  };
  const byPlace = (one, other) => (places.get(id(one)) ?? places.size) - (places.get(id(other)) ?? places.size);
  return (rows, isFresh) => {
    const isHeld = isFresh && heads.closest("table")?.querySelector("tbody:hover");
    const sorted = [...rows].sort(isHeld ? byPlace : byColumn);
    places = new Map(sorted.map((row, place) => [id(row), place]));
    return sorted;
  };
}
