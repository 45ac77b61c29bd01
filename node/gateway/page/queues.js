// The table of queues.

import { load, sourceNote } from "./api.js";
import { chart, chartCell, sampleQueues } from "./charts.js";
import { button, byId, element, follow, say, set, sorter } from "./dom.js";
import { count, duration, numberOf } from "./format.js";
import { detailsRow, workOf } from "./members.js";
import { mesh, queueName } from "./state.js";

export async function refreshQueues() {
  const answer = await load("queues", "v1/queues");
  if (!answer) return showQueues();
  // The page lists a queue that has only kept messages with those.
  const isShown = ({ workers, waiting, retrying }) => workers.length || waiting || retrying;
  mesh.queues = answer.queues.filter(isShown).map((queue) => ({ ...queue, waiting: queue.all_waiting ?? queue.waiting }));
  mesh.queuesOfWorker = queuesByWorker(answer.queues);
  sampleQueues(answer.queues, Date.now());
  showQueues(true);
}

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
  say(byId("queue-note"), sourceNote("queues") || (mesh.queues.length ? "" : "No queue has a worker or a job."));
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
