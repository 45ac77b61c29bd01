// The charts of queues.

import { drawn, element, say, set } from "./dom.js";
import { count, sum } from "./format.js";
import { mesh } from "./state.js";

/** The node keeps no history, so the page samples the queues. The charts' span grows minute by minute up to this. */
const CHART_MS = 300_000;
/** Samples that are further apart, as when the tab was hidden, have a gap between them. */
const GAP_MS = 30_000;
/** The rate of done jobs is the mean over so many samples. */
const RATE_SAMPLES = 3;
const CHART_BOX = { width: 300, height: 40 };
/** The time that all charts show. */
export const chart = { end_ms: 0, span_ms: 60_000 };

/**
 * @param {Queue[]} queues
 * @param {number} now
 */
export function sampleQueues(queues, now) {
  // A partial answer has no counts of workers.
  for (const { queue, all_waiting: waiting, workers } of queues.filter(({ partial }) => !partial)) {
    const samples = mesh.samples.get(queue) ?? [];
    const last = samples.at(-1);
    const isJoined = last !== undefined && now > last.at && now - last.at <= GAP_MS;
    // The queue's own count falls when a worker leaves, so each worker is compared with itself.
    const counts = new Map(workers.map((worker) => [worker.node, worker]));
    const increase = (key) =>
      isJoined
        ? sum(workers.map((worker) => Math.max(0, worker[key] - (last.counts?.get(worker.node)?.[key] ?? 0))))
        : 0;
    samples.push({
      at: now,
      waiting,
      done: increase("done"),
      failed: increase("failed"),
      counts,
      after_ms: isJoined ? now - last.at : 0,
    });
    if (last) last.counts = null;
    mesh.samples.set(queue, samples);
  }
  let first = now;
  for (const [queue, samples] of mesh.samples) {
    while (samples.length && samples[0].at < now - CHART_MS) samples.shift();
    if (samples.length === 0) mesh.samples.delete(queue);
    else first = Math.min(first, samples[0].at);
  }
  Object.assign(chart, { end_ms: now, span_ms: Math.max(1, Math.ceil((now - first) / 60_000)) * 60_000 });
}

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
    return { at, value: (1_000 * sum(recent.map(({ done }) => done))) / sum(recent.map(({ after_ms }) => after_ms)) };
  });
}

/**
 * Done jobs per second at the end of a queue's chart. The node's own rate also counts failures.
 * @param {QueueSample[]} samples
 */
export const doneRate = (samples) => ratesOf(runsOf(samples).at(-1) ?? []).at(-1)?.value ?? 0;

/** The path through runs of `{ at, value }`, as lines or as the areas below them, and the largest value. */
function plot(runs, isArea) {
  const { width, height } = CHART_BOX;
  const peak = Math.max(0, ...runs.flat().map(({ value }) => value));
  const x = ({ at }) => (width * (1 - (chart.end_ms - at) / chart.span_ms)).toFixed(1);
  const y = ({ value }) => (height - (peak ? ((height - 2) * value) / peak : 0)).toFixed(1);
  const paths = runs
    .filter((run) => run.length)
    .map(
      (run) => `M${run.map((point) => `${x(point)} ${y(point)}`).join("L")}${isArea ? `V${height}H${x(run[0])}Z` : ""}`,
    );
  return { d: peak ? paths.join("") : "", peak };
}

export function chartCell() {
  const [area, line] = [drawn("path", { class: "waiting" }), drawn("path", { class: "done" })];
  const [waitingText, doneText] = [element("span", { class: "waiting" }), element("span", { class: "done" })];
  const graph = drawn("svg", {
    viewBox: `0 0 ${CHART_BOX.width} ${CHART_BOX.height}`,
    preserveAspectRatio: "none",
    "aria-hidden": true,
  });
  graph.append(area, line);
  const update = (samples) => {
    const runs = runsOf(samples);
    const waiting = plot(
      runs.map((run) => run.map(({ at, waiting }) => ({ at, value: waiting }))),
      true,
    );
    const done = plot(runs.map(ratesOf), false);
    set(area, { d: waiting.d });
    set(line, { d: done.d });
    graph.classList.toggle("empty", !waiting.peak && !done.peak);
    say(waitingText, waiting.peak ? `up to ${count(waiting.peak)} waiting` : "");
    say(
      doneText,
      done.peak ? `${count(sum(samples.map(({ done }) => done)))} done, up to ${done.peak.toFixed(1)}/s` : "",
    );
  };
  return { root: element("td", { class: "chart" }, graph, element("small", {}, waitingText, doneText)), update };
}
