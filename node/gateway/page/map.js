// The drawing of the members by site.

import { byId, drawn, follow, say, set } from "./dom.js";
import { count, duration, NO_SITE, numberOf, order, serviceOf, shortened, shortId } from "./format.js";
import { filterBy, isShown, linkText, reveal } from "./members.js";
import { mesh, nameAndHost, rolesText, view } from "./state.js";

const SITES_MAX = 40;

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
  const bySize = ([a, { length: few }], [b, { length: many }]) =>
    Number(b === own) - Number(a === own) || many - few || order(a, b);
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
  const newcomers = [...present].sort((a, b) => Number(b === mesh.self) - Number(a === mesh.self) || order(a, b));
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
  const middle = [0, 1].map(
    (axis) => (Math.min(...near.map((p) => p[axis])) + Math.max(...near.map((p) => p[axis]))) / 2,
  );
  return near.map(([x, y]) => [x - middle[0], y - middle[1]]);
}

/** Places boxes one after the other, each where a spiral from the middle first has room for it. */
function pack(boxes, aspect) {
  const placed = [];
  const isFree = (box) =>
    placed.every(
      (other) =>
        Math.abs(box.x - other.x) * 2 >= box.width + other.width ||
        Math.abs(box.y - other.y) * 2 >= box.height + other.height,
    );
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
        width: Math.max(
          extent(0) + (hasLabels ? pitch : margin),
          shortened(site.name, SITE_NAME_MAX).length * 6.6 + 46,
        ),
        height: extent(1) + margin + (hasLabels ? 14 : 0),
      };
      return { site, inner, points: grids[at], width: inner.width + 12, height: inner.height + 32 };
    });
    const isLast = pitch === 7;
    if (!isLast && boxes.reduce((sum, box) => sum + box.width * box.height, 0) > width * height) continue;
    pack(boxes, width / height);
    const [left, top] = [
      Math.min(...boxes.map((b) => b.x - b.width / 2)),
      Math.min(...boxes.map((b) => b.y - b.height / 2)),
    ];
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

/** @param {Member[]} all */
export function showMap(all) {
  const { clientWidth: width, clientHeight: height } = byId("map");
  if (!width || !height || all.length === 0) return;
  const sites = sitesOf(all);
  const told = JSON.stringify([width, height, sites.map(({ name, seats }) => [name, seats.length])]);
  if (plan.told !== told) plan = { told, ...layout(sites, width, height) };
  const { frame, pitch, boxes } = plan;
  const [wide, high] = [Math.max(width, frame.width), Math.max(height, frame.height)];
  set(byId("map"), { viewBox: [frame.x - wide / 2, frame.y - high / 2, wide, high].map(Math.round).join(" ") });
  boxes.forEach((box, at) => {
    box.site = sites[at];
  });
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

const showSites = follow(
  byId("map-sites"),
  ({ site }) => site.name,
  ({ site }) => {
    const [root, frame, name, hint] = [
      drawn("g", { class: "site" }),
      drawn("rect", { rx: 6 }),
      drawn("text"),
      drawn("title"),
    ];
    root.append(frame, name, hint);
    root.addEventListener("click", () => filterBy(view.words === site.name ? "" : site.name));
    const update = ({ site, inner, x, y }) => {
      const top = y - inner.height / 2 + 8;
      set(frame, { x: x - inner.width / 2, y: top, width: inner.width, height: inner.height });
      set(name, { x, y: top - 6 });
      say(name, `${shortened(site.name, SITE_NAME_MAX)} ${count(site.count)}`);
      say(hint, `${site.name}: ${numberOf(site.count, "member")}`);
    };
    return { root, update };
  },
);

const showNodes = follow(
  byId("map-nodes"),
  ({ member }) => member.node,
  ({ member: { node } }) => {
    const [root, shape, ring] = [drawn("g"), drawn("path"), drawn("circle")];
    const [name, hint] = [drawn("text"), drawn("title")];
    root.append(ring, shape, name, hint);
    root.addEventListener("click", () => reveal(node));
    const update = ({ member, pitch, x, y }) => {
      const radius = Math.max(Math.min(pitch * 0.27, 11), member.link === "self" ? 5 : 0);
      const states = [member.link, member.state, node === view.chosen && "chosen", !isShown(member) && "faded"];
      set(root, {
        class: ["node", ...states.filter(Boolean)].join(" "),
        transform: `translate(${x.toFixed(1)} ${y.toFixed(1)})`,
      });
      set(shape, { d: outline(member.link, radius) });
      set(ring, { r: radius + Math.min(4, pitch * 0.15) });
      set(name, { y: radius + 15 });
      say(name, pitch > LABEL_PITCH ? shortened(serviceOf(member) || member.host || shortId(node), pitch / 6) : "");
      const rtt = member.rtt_ms == null ? "" : `, ${duration(member.rtt_ms)}`;
      const roles = rolesText(member);
      say(hint, `${nameAndHost(node)}: ${linkText(member)}${rtt}${roles ? `\nholds ${roles}` : ""}`);
    };
    return { root, update };
  },
);

/** Disc, diamond, ring or cross: the marks of the table, for a radius. */
function outline(link, radius) {
  const r = radius.toFixed(1);
  if (link === "via") return `M0 -${r}L${r} 0L0 ${r}L-${r} 0Z`;
  if (link === "daemon") return `M-${r * 0.8} -${r * 0.8}H${r * 0.8}V${r * 0.8}H-${r * 0.8}Z`;
  if (link === "unreachable")
    return `M-${r * 0.7} -${r * 0.7}L${r * 0.7} ${r * 0.7}M-${r * 0.7} ${r * 0.7}L${r * 0.7} -${r * 0.7}`;
  return `M-${r} 0A${r} ${r} 0 1 0 ${r} 0A${r} ${r} 0 1 0 -${r} 0Z`;
}

const showLines = follow(
  byId("map-lines"),
  ({ key }) => key,
  () => {
    const root = drawn("line");
    return {
      root,
      update: ({ link, from, to }) => set(root, { class: link, x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
    };
  },
);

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
