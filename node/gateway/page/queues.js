// The table of queues, with one row for each queue or consumer of kept messages, and the jobs of the open one.

import { intervalFor, load, pollSoon, QUEUES_MS, sourceNote } from "./api.js";
import { chart, chartCell, doneRate, sampleQueues } from "./charts.js";
import { button, byId, element, fieldById, follow, oneStop, say, set, sorter } from "./dom.js";
import { count, duration, numberOf, perSecond, shortened } from "./format.js";
import { ERROR_CHARS_MAX, jobList, loadJobs, matchesFilter } from "./jobs.js";
import { openDead } from "./kept.js";
import { detailsRow, showAddress, workOf } from "./members.js";
import { lacksWorker, mesh, queueName, queueOfConsumer, roleOfQueue, view, waitedMs } from "./state.js";

/** Each row has a chart, so this table has fewer rows than the others. */
const QUEUE_ROWS_MAX = 50;

/** The consumers of kept messages by the names of their queues. @type {Map<string, Consumer>} */
let consumers = new Map();

export async function refreshQueues() {
  const answer = await load("queues", "v1/queues");
  if (answer) {
    mesh.queues = answer.queues;
    mesh.queuesOfWorker = queuesByWorker(answer.queues);
    sampleQueues(answer.queues, Date.now());
  }
  showQueues(true);
  return intervalFor(mesh.queues.length, QUEUES_MS);
}

function queuesByWorker(queues) {
  const byNode = new Map();
  for (const { queue, workers } of queues) {
    for (const { node } of workers) {
      if (!byNode.has(node)) byNode.set(node, []);
      byNode.get(node).push(queue);
    }
  }
  return byNode;
}

export async function refreshJobs() {
  const wait_ms = await loadJobs();
  if (view.queue) showQueues(true);
  return wait_ms;
}

/** The node lists no queue for a consumer that has neither a worker nor a message, so the page adds those. */
function allQueues() {
  consumers = new Map(
    mesh.kept.flatMap(({ role, consumers }) =>
      consumers.map((consumer) => [queueOfConsumer(role, consumer.name), consumer]),
    ),
  );
  const listed = new Set(mesh.queues.map(({ queue }) => queue));
  const counts = { all_waiting: 0, all_retrying: 0, scheduled: 0, running: 0, done: 0, failed: 0, oldest_ms: 0 };
  const idle = [...consumers.keys()].filter((queue) => !listed.has(queue));
  return [...mesh.queues, ...idle.map((queue) => ({ queue, ...counts, workers: [], kept: null }))];
}

const sortQueues = sorter(
  byId("queue-heads"),
  [
    { key: "queue", title: "Queue", value: ({ queue }) => queueName(queue) },
    { key: "waiting", title: "Waiting", value: ({ all_waiting }) => all_waiting, isNumber: true },
    { key: "running", title: "Running", value: ({ running }) => running, isNumber: true },
    { key: "retrying", title: "Retrying", value: ({ all_retrying }) => all_retrying, isNumber: true },
    { key: "scheduled", title: "Scheduled", value: ({ scheduled }) => scheduled, isNumber: true },
    { key: "done", title: "Done", value: ({ done }) => done, isNumber: true },
    { key: "failed", title: "Failed attempts", value: ({ failed }) => failed, isNumber: true },
  ],
  "queue",
  () => showQueues(),
);

export function showQueues(isFresh = false) {
  const all = allQueues();
  const matching = sortQueues(
    all.filter(({ queue }) => matchesFilter(queue)),
    isFresh,
  );
  const shown = matching.filter(({ queue }, at) => at < QUEUE_ROWS_MAX || queue === view.queue);
  showQueueRows(shown);
  keepQueueStop();
  say(byId("chart-span"), `Last ${duration(chart.span_ms)}`);
  say(byId("queue-count"), all.length ? count(all.length) : "");
  byId("queue-table").hidden = shown.length === 0;
  say(byId("queue-note"), sourceNote("queues") || queueNote(shown.length, matching.length, all.length));
}

function queueNote(shown, matching, all) {
  if (all === 0) return "No queue has a worker or a job.";
  if (matching === 0) return "No queue matches the filter.";
  return shown < matching
    ? `The table shows ${count(shown)} of ${count(matching)} queues. Filter or sort it to see others.`
    : "";
}

/** @param {string} queue The queue whose jobs to show, or an empty text for none. */
function openQueue(queue) {
  view.queue = queue;
  pollSoon("jobs");
  showQueues();
  showAddress();
}

/**
 * Opens a queue that was found elsewhere on the page, even if the filter hides it.
 * @param {string} queue
 */
export function revealQueue(queue) {
  fieldById("queue-filter").value = "";
  openQueue(queue);
  const root = byId("queue-table").querySelector("tbody.chosen");
  root?.querySelector("button")?.focus({ preventScroll: true });
  root?.scrollIntoView({ block: "nearest" });
}

const showQueueRows = follow(
  byId("queue-table"),
  ({ queue }) => queue,
  ({ queue: key }) => {
    const name = button(queueName(key), () => openQueue(view.queue === key ? "" : key), {
      class: "plain name",
      tabindex: -1,
    });
    const dead = button("", () => openDead(roleOfQueue(key)), { class: "plain bad", title: "Show the dead letters" });
    const [kept, expired] = [element("span"), element("span", { class: "bad" })];
    const titles = ["Waiting", "Running", "Retrying", "Scheduled", "Done", "Failed attempts"];
    const cells = titles.map((title) =>
      element("td", { class: "number", "data-title": title }, element("span"), element("small")),
    );
    const graph = chartCell();
    const root = element(
      "tbody",
      {},
      element(
        "tr",
        { class: "queue" },
        element("td", {}, name, element("small", {}, kept, dead, expired)),
        ...cells,
        graph.root,
      ),
    );
    let details;
    const update = (queue) => {
      queueCells(queue).forEach(({ number, note = "", style = "", noteStyle = "" }, at) => {
        const [top, bottom] = cells[at].children;
        say(top, number === null ? "?" : count(number));
        say(bottom, note);
        top.className = number ? style : "dim";
        bottom.className = noteStyle;
      });
      const consumer = consumers.get(key);
      say(kept, consumer?.paused ? "paused" : queue.kept || consumer ? "kept" : "");
      say(expired, consumer?.expired ? `${count(consumer.expired)} expired` : "");
      say(dead, queue.kept?.dead ? `${count(queue.kept.dead)} dead` : "");
      dead.hidden = !queue.kept?.dead;
      graph.update(mesh.samples.get(key) ?? []);
      const isOpen = view.queue === key;
      set(name, { "aria-expanded": isOpen });
      root.className = isOpen ? "chosen" : "";
      if (!isOpen) return details?.root.remove();
      details ??= queueDetails(titles.length + 2);
      details.update(queue);
      if (!details.root.parentNode) root.append(details.root);
    };
    return { root, update };
  },
);

/** The counts of the workers are unknown while no dispatcher answers. */
function queueCells(queue) {
  const { all_waiting, all_retrying, scheduled, running, workers, done, failed, partial } = queue;
  const rate = doneRate(mesh.samples.get(queue.queue) ?? []);
  const staff = workers.length ? numberOf(workers.length, "worker") : "no worker";
  return [
    { number: all_waiting, note: waitedMs(queue) ? `for ${duration(waitedMs(queue))}` : "" },
    {
      number: partial ? null : running,
      note: partial ? "no answer" : staff,
      noteStyle: partial || lacksWorker(queue) ? "bad" : "",
    },
    { number: all_retrying, style: "warning" },
    { number: scheduled },
    { number: partial ? null : done, note: rate ? perSecond(rate) : "" },
    { number: partial ? null : failed, style: "bad" },
  ];
}

/** The row below an open queue, with its workers and its jobs. */
function queueDetails(colspan) {
  const facts = detailsRow(colspan);
  const jobs = jobList();
  facts.root.children[0].prepend(...jobs.roots);
  const update = (queue) => {
    jobs.update(queue);
    const where = consumers.get(queue.queue)?.where ?? [];
    facts.update([
      ...queue.workers.map((worker) => [{ node: worker.node }, queue.partial ? "unknown" : workOf(worker)]),
      ...(where.length ? [["Filter", ...where]] : []),
      ...(queue.last_failure ? [["Last failure", shortened(queue.last_failure, ERROR_CHARS_MAX)]] : []),
    ]);
  };
  return { root: facts.root, update };
}

const keepQueueStop = oneStop(byId("queue-table"), ".name");
