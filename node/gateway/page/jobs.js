// The jobs of the open queue, the search for one job, and cancelling or deleting a job.

import { call, intervalFor, pollSoon, QUEUES_MS, read } from "./api.js";
import { button, byId, element, fieldById, follow, say, set } from "./dom.js";
import { count, duration, numberOf, shortened } from "./format.js";
import { deleteDeadLetter, payloadElements, tracebackElements } from "./kept.js";
import { failureText } from "./send.js";
import { mesh, nameAndHost, nameOf, queueName, queueOfConsumer, roleOfQueue, view } from "./state.js";

const JOBS_PER_PHASE_MAX = 20;
export const ERROR_CHARS_MAX = 1_000;
/** A search asks for each queue in turn. */
const SEARCHED_QUEUES_MAX = 50;
const UNFINISHED = ["scheduled", "waiting", "running", "retrying"];
/** The ticket of a kept job has its role and its position. */
const TICKET = /^(.*)@(\d+)(?:-[0-9a-z]+)?$/s;

/**
 * The jobs of the open queue, or why some are unknown. `next` is where the next page of waiting jobs begins.
 * @type {{ queue: string, jobs: Job[], next: number, error: string }}
 */
let listing = { queue: "", jobs: [], next: 0, error: "" };
/** Where the page of waiting jobs begins, in which queue. */
let waitingPage = { queue: "", from: 0 };
const search = { id: "", asked: 0 };

const jobsPath = (queue) => `v1/queues/${encodeURIComponent(queue)}/jobs`;
const reasonOf = (error) => (error.isFromNode ? error.message : "the node did not answer");

export async function loadJobs() {
  const { queue } = view;
  if (waitingPage.queue !== queue) waitingPage = { queue, from: 0 };
  if (!queue) return;
  const ask = (query) => read(jobsPath(queue) + query).catch((error) => ({ jobs: [], error }));
  const hasWaiting = mesh.queues.find((own) => own.queue === queue)?.kept?.waiting;
  const [active, waiting] = await Promise.all([
    ask(""),
    hasWaiting ? ask(`?waiting=true&from=${waitingPage.from}`) : { jobs: [] },
  ]);
  const error = active.error ?? waiting.error;
  listing = {
    queue,
    jobs: [...active.jobs, ...waiting.jobs],
    next: waiting.next ?? 0,
    error: error ? `The ${active.error ? "" : "waiting "}jobs are unknown: ${reasonOf(error)}.` : "",
  };
  return intervalFor(listing.jobs.length, QUEUES_MS);
}

/** The list below an open queue. */
export function jobList() {
  const list = element("ol", { class: "jobs" });
  const note = element("span", { class: "dim" });
  const turnTo = (from) => {
    waitingPage = { queue: view.queue, from };
    pollSoon("jobs");
  };
  const first = button("Show the first waiting jobs", () => turnTo(0), { class: "plain first" });
  const next = button("Show the next waiting jobs", () => turnTo(listing.next), { class: "plain next" });
  const showJobs = follow(list, ({ key }) => key, jobLine);
  /** @param {Queue} queue */
  const update = (queue) => {
    const isKnown = listing.queue === queue.queue;
    const { shown, leftOut } = chooseJobs(queue, isKnown ? listing.jobs : []);
    showJobs(shown);
    const none = shown.length || queue.all_waiting ? "" : "No job is waiting, running, retrying or scheduled.";
    say(note, isKnown ? listing.error || leftOut || none : "Loading the jobs.");
    first.hidden = !isKnown || !waitingPage.from;
    next.hidden = !isKnown || !listing.next;
  };
  return { roots: [list, element("p", { class: "job-note" }, note, first, next)], update };
}

/** The first jobs of each phase, those with an error first, and a sentence on the rest. The node's list has limits too. */
function chooseJobs(queue, jobs) {
  const shown = [];
  const rest = [];
  const totals = { running: queue.running, retrying: queue.all_retrying, scheduled: queue.scheduled };
  for (const [phase, total] of Object.entries(totals)) {
    const listed = jobs
      .filter((job) => job.phase === phase)
      .sort((a, b) => Number(!a.last_error) - Number(!b.last_error));
    shown.push(
      ...listed.slice(0, JOBS_PER_PHASE_MAX).map((job, at) => ({ ...job, key: job.ticket ?? `${phase} ${at}` })),
    );
    if (listed.length > JOBS_PER_PHASE_MAX)
      rest.push(`${count(Math.max(total, listed.length) - JOBS_PER_PHASE_MAX)} more ${phase}`);
  }
  shown.push(...jobs.filter(({ phase }) => phase === "waiting").map((job) => ({ ...job, key: job.ticket })));
  const inMemory = queue.all_waiting - (queue.kept?.waiting ?? 0);
  if (inMemory > 0) rest.push(`${numberOf(inMemory, "job")} waiting in the memory of clients`);
  // A kept job that is just starting may be listed by its worker and by the keepers.
  const unique = [...new Map(shown.map((job) => [job.key, job])).values()];
  return { shown: unique, leftOut: rest.length ? `Not shown: ${rest.join(", ")}.` : "" };
}

function jobLine() {
  const [phase, name, state, error] = [
    element("b"),
    element("span", { class: "id" }),
    element("span", { class: "dim" }),
    element("pre", { class: "bad" }),
  ];
  /** @type {Job} */
  let shown;
  const inspect = button("Details", () => showJob(shown), { class: "plain inspect" });
  const remove = button("", () => removeJob(shown), { class: "plain remove" });
  const update = (job) => {
    shown = job;
    say(phase, job.phase);
    phase.className = { running: "good", done: "good", retrying: "warning", failed: "bad" }[job.phase] ?? "";
    say(name, [job.name, job.ticket].filter(Boolean).join(" "));
    const facts = [
      job.isFound && `in ${queueName(job.queue)}`,
      job.attempt && `${job.phase === "running" ? "attempt" : "after attempt"} ${job.attempt}`,
      job.node && `at ${nameAndHost(job.node)}`,
      job.due_in_ms != null && `due in ${duration(job.due_in_ms)}`,
      job.priority && `priority ${job.priority}`,
      job.origin && `from ${nameOf(job.origin)}`,
    ];
    say(state, facts.filter(Boolean).join(", "));
    say(error, shortened(job.last_error ?? "", ERROR_CHARS_MAX).trimEnd());
    inspect.hidden = !job.ticket || job.isFound;
    const action = UNFINISHED.includes(job.phase) ? "Cancel" : job.phase === "failed" ? "Delete" : "";
    say(remove, job.ticket ? action : "");
    set(remove, { "aria-label": `${action} ${job.ticket}` });
  };
  return { root: element("li", {}, phase, name, state, inspect, remove, error), update };
}

/** @param {Job} job */
function showJob({ ticket }) {
  fieldById("job-id").value = ticket ?? "";
  byId("job-id").focus();
  return findJob();
}

export function findJob() {
  search.id = fieldById("job-id").value.trim();
  say(byId("job-outcome"), "");
  byId("found-jobs").replaceChildren();
  say(byId("job-note"), search.id && "Searching.");
  return refreshFound();
}

async function refreshFound() {
  const { id } = search;
  const asked = ++search.asked;
  if (!id) return;
  const queues = queuesThatMayHave(id);
  const lines = [];
  let note = "";
  try {
    for (const queue of queues.slice(0, SEARCHED_QUEUES_MAX)) {
      const jobs = await jobsWithId(queue, id);
      if (asked !== search.asked) return;
      for (const job of jobs) lines.push(foundLine(job, await contentOf(job)));
    }
    if (queues.length > SEARCHED_QUEUES_MAX)
      note = `Searched ${SEARCHED_QUEUES_MAX} of ${count(queues.length)} queues. Filter them to search others.`;
    else if (lines.length === 0)
      note = `No job in ${numberOf(queues.length, "queue")} with kept jobs has this id or ticket.`;
  } catch (error) {
    note = `The search has failed: ${reasonOf(error)}.`;
  }
  if (asked !== search.asked) return;
  byId("found-jobs").replaceChildren(...lines);
  say(byId("job-note"), note);
}

/** The id of a Celery task's job is the task's id and a suffix, and the keepers look up only whole ids. */
async function jobsWithId(queue, id) {
  const { jobs } = await read(`${jobsPath(queue)}?${new URLSearchParams({ id })}`);
  if (jobs.length > 0 || TICKET.test(id)) return jobs;
  return (await read(jobsPath(queue))).jobs.filter(({ name }) => name?.startsWith(`${id}:`));
}

/** The queues of the role in a ticket, or else those that match the filter. */
function queuesThatMayHave(id) {
  const queuesOf = ({ role, consumers }) => consumers.map(({ name }) => queueOfConsumer(role, name));
  const named = mesh.kept.find(({ role }) => role === TICKET.exec(id)?.[1]);
  return named ? queuesOf(named) : mesh.kept.flatMap(queuesOf).filter(matchesFilter);
}

/** @param {string} queue */
export function matchesFilter(queue) {
  const words = fieldById("queue-filter").value.toLowerCase().split(/\s+/);
  return words.every((word) => queueName(queue).toLowerCase().includes(word));
}

function foundLine(job, content) {
  const { root, update } = jobLine();
  update({ ...job, isFound: true });
  root.append(...content);
  return root;
}

const positionOf = ({ ticket }) => Number(TICKET.exec(ticket)?.[2]);

/** The traceback and the payload of a kept job, while that is stored. */
async function contentOf(job) {
  const role = roleOfQueue(job.queue);
  const position = positionOf(job);
  const list = job.phase === "failed" ? "dead" : "messages";
  const page = await read(`v1/kept/${encodeURIComponent(role)}/${list}?from=${position}&limit=1`);
  const stored = page[list].find(
    (own) => own.position === position && (!own.consumer || queueOfConsumer(role, own.consumer) === job.queue),
  );
  return stored ? [...tracebackElements(job), ...payloadElements(stored)] : [];
}

/** @param {Job} job */
async function removeJob(job) {
  const outcome = byId("job-outcome");
  const role = roleOfQueue(job.queue);
  const done =
    job.phase === "failed" ? deleteDeadLetter(role, positionOf(job), outcome) : cancelJob(job, role, outcome);
  await done;
  pollSoon("jobs", "queues", "kept");
  await refreshFound();
}

async function cancelJob(job, role, outcome) {
  const consumers = mesh.kept.find((own) => own.role === role)?.consumers.length ?? 1;
  const others = consumers > 1 ? ` It is removed for all ${consumers} consumers of ${role}.` : "";
  if (!confirm(`Cancel the job ${job.ticket}?${others}`)) return;
  try {
    const isCancelled = await cancel(job, role);
    const text = isCancelled ? `Cancelled the job ${job.ticket}.` : `The job ${job.ticket} had already ended.`;
    outcome.replaceChildren(element("span", { class: isCancelled ? "good" : "warning" }, text));
  } catch (error) {
    outcome.replaceChildren(...failureText(error, false));
  }
}

/** A ticket stands for the job of the consumer `default`, so the message of another consumer is purged. */
async function cancel(job, role) {
  if (job.queue !== role) {
    const path = `v1/kept/${encodeURIComponent(role)}/purge?position=${positionOf(job)}`;
    return (await (await call(path, { method: "POST" })).json()).purged > 0;
  }
  const response = await call(`v1/tickets/${encodeURIComponent(job.ticket)}`, { method: "DELETE" });
  return response.headers.get("Rolecast-Cancelled") === "true";
}
