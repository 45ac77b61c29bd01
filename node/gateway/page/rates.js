// The charts of this node's traffic, from the hour of history that the node keeps.

import { load, sourceNote } from "./api.js";
import { byId, drawn, element, follow, say, set } from "./dom.js";
import { perSecond, sum, timeOfDay } from "./format.js";
import { mesh } from "./state.js";

const HISTORY_MS = 3_600_000;
const BOX = { width: 720, height: 60 };

const TRAFFIC = ["sent", "requests", "delivered"];
const SERIES = [
  { key: "sent", title: "Multicasts sent", hint: "Each counted once, however many holders it has" },
  { key: "requests", title: "Requests sent", hint: "Requests, and messages to one holder" },
  { key: "delivered", title: "Received", hint: "Multicasts, requests and messages to one holder" },
  { key: "internal", title: "Internal", hint: "Sent and received for queues, keepers, electors and daemons" },
  {
    key: "skipped",
    title: "Missed by readers",
    hint: "Events that slow or disconnected HTTP readers have missed",
    isLoss: true,
  },
];

const charts = { node: "", interval_ms: 5_000, span_ms: HISTORY_MS, emptyAnswers: 0 };

export async function refreshRates() {
  // Another node may answer at this address, or the node's clock may have been set back.
  const startsOver = charts.node !== mesh.self || charts.emptyAnswers > 2;
  const known = startsOver ? [] : mesh.rates;
  const answer = await load("rates", `v1/rates?since=${known.at(-1)?.unix_ms ?? 0}`);
  if (answer) {
    const samples = [...known, ...answer.samples];
    mesh.rates = samples.filter(({ unix_ms }) => unix_ms > samples.at(-1).unix_ms - HISTORY_MS);
    charts.node = mesh.self;
    charts.interval_ms = answer.interval_ms;
    charts.emptyAnswers = answer.samples.length ? 0 : charts.emptyAnswers + 1;
  }
  showRates();
  return charts.interval_ms;
}

/** @param {number} span_ms */
export function chooseSpan(span_ms) {
  charts.span_ms = span_ms;
  showRates();
}

/** Times are those of the node's clock, which may differ from the browser's. */
function showRates() {
  const end_ms = mesh.rates.at(-1)?.unix_ms ?? Date.now();
  const samples = mesh.rates.filter(({ unix_ms }) => unix_ms > end_ms - charts.span_ms);
  // The charts of a node that has just started grow minute by minute.
  const minutes = Math.ceil((end_ms - (samples[0]?.unix_ms ?? end_ms)) / 60_000);
  const span_ms = Math.max(1, minutes) * 60_000;
  const shown = SERIES.filter(({ key, isLoss }) => !isLoss || samples.some((sample) => sample[key] > 0));
  showCharts(shown.map((series) => ({ ...series, samples, end_ms, span_ms })));
  for (const choice of byId("spans").querySelectorAll("button"))
    set(choice, { "aria-pressed": Number(choice.value) === charts.span_ms });
  say(byId("rate-note"), sourceNote("rates"));
}

const showCharts = follow(
  byId("rate-charts"),
  ({ key }) => key,
  ({ key, title, hint, isLoss }) => {
    const [value, detail] = [element("b"), element("small")];
    const [from, to] = [element("span"), element("span")];
    const [area, line, cursor] = ["area", "line", "cursor"].map((name) => drawn("path", { class: name }));
    const graph = drawn("svg", {
      viewBox: `0 0 ${BOX.width} ${BOX.height}`,
      preserveAspectRatio: "none",
      "aria-hidden": true,
    });
    graph.append(area, line, cursor);
    const caption = element("figcaption", { title: hint }, element("span", {}, title), value);
    const root = element(
      "figure",
      { class: isLoss ? "loss" : "", "data-key": key },
      caption,
      detail,
      graph,
      element("small", { class: "axis" }, from, to),
    );
    let points = [];
    /** Where the pointer is, in the units of the box. @type {number | null} */
    let pointer = null;

    const showReadout = () => {
      const peak = largest(points, ({ rate }) => rate);
      const pointed = pointer === null ? undefined : largest(points, ({ x }) => -Math.abs(x - (pointer ?? 0)));
      const shown = pointed ?? points.at(-1);
      say(value, shown ? perSecond(shown.rate) : "");
      if (pointed) say(detail, `at ${timeOfDay(pointed.unix_ms)}`);
      else if (!peak) say(detail, "no sample yet");
      else say(detail, peak.rate ? `peak ${perSecond(peak.rate)} at ${timeOfDay(peak.unix_ms)}` : "none in this time");
      set(cursor, { d: pointed ? `M${pointed.x} 0V${BOX.height}` : "" });
    };
    graph.addEventListener("pointermove", ({ clientX }) => {
      const { left, width } = graph.getBoundingClientRect();
      pointer = (BOX.width * (clientX - left)) / width;
      showReadout();
    });
    graph.addEventListener("pointerleave", () => {
      pointer = null;
      showReadout();
    });

    const update = ({ samples, end_ms, span_ms }) => {
      points = samples.map((sample) => ({
        unix_ms: sample.unix_ms,
        rate: rateOf(sample, key),
        x: BOX.width * (1 - (end_ms - sample.unix_ms) / span_ms),
      }));
      const paths = pathsOf(points);
      set(line, { d: paths.line });
      set(area, { d: paths.area });
      say(from, timeOfDay(end_ms - span_ms).slice(0, 5));
      say(to, timeOfDay(end_ms).slice(0, 5));
      showReadout();
    };
    return { root, update };
  },
);

/** The node's rates include its internal traffic, which the page shows apart. */
function rateOf(sample, key) {
  const internal = (key) => sample[`internal_${key}`] ?? 0;
  if (key === "internal") return sum(TRAFFIC.map(internal));
  return Math.max(0, Math.round(100 * (sample[key] - internal(key))) / 100);
}

const largest = (items, measure) =>
  items.reduce((best, item) => (measure(item) > measure(best) ? item : best), items[0]);

/** The curve through points, and the area below it. Both have a gap where the node took no samples. */
function pathsOf(points) {
  const peak = Math.max(1, ...points.map(({ rate }) => rate));
  const runs = [];
  points.forEach((point, at) => {
    if (at === 0 || point.unix_ms - points[at - 1].unix_ms > 3 * charts.interval_ms) runs.push([]);
    runs.at(-1).push(point);
  });
  const y = (rate) => (BOX.height - ((BOX.height - 2) * rate) / peak).toFixed(1);
  const curve = (run) => `M${run.map(({ x, rate }) => `${x.toFixed(1)} ${y(rate)}`).join("L")}`;
  return {
    line: runs.map(curve).join(""),
    area: runs.map((run) => `${curve(run)}V${BOX.height}H${run[0].x.toFixed(1)}Z`).join(""),
  };
}
