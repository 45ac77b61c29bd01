// What is wrong in a mesh, in words and with what to do about it.
// These are pure functions of the page's state. Their thresholds are those of the alert rules in contrib, where those have one.

import { count, duration, numberOf, shortened, size, sum, timeOfDay } from "./format.js";
import { isInternal, isPattern, lacksWorker, leaderOf, queueName, seatsOf, suffixes, waitedMs } from "./state.js";

/** More findings of one kind become one line with their count. */
const PER_RULE_MAX = 3;
const BACKLOG_MS = 300_000;
const KEPT_BACKLOG_MS = 3_600_000;
const ALMOST_FULL = 0.8;
/** A guess: so many failed attempts in a minute are no accident, if fewer jobs succeed. */
const FAILURES_MIN = 5;
const FAILURES_MS = 60_000;
/** A guess: the keepers answer at slightly different times, so a busy follower always seems a little behind. */
const LAG_ENTRIES = 10_000;
const SKIPPED_MS = 300_000;
const DAY_MS = 86_400_000;
/** A node logs a warning from the same time on. */
const EXPIRY_MS = 7 * DAY_MS;

/**
 * All that is wrong, the critical first.
 * @param {MeshState} mesh
 * @param {number} now_ms
 * @returns {Finding[]}
 */
export function findingsOf(mesh, now_ms) {
  const members = [...mesh.members.values()];
  const found = [
    ...electorFindings(mesh.electors),
    ...keeperFindings(mesh),
    ...memberFindings(members),
    ...limited("failed members whose roles have no holder", lostRoles(mesh)),
    ...limited("programs that keep failing", failingPrograms(mesh.programs)),
    ...limited("queues with jobs and no worker", queuesWithoutWorker(mesh.queues)),
    ...limited("queues whose jobs keep failing", failingQueues(mesh, now_ms)),
    ...limited("queues with an old backlog", oldBacklogs(mesh.queues)),
    ...limited("queues whose dispatcher does not answer", silentQueues(mesh.queues)),
    ...limited("roles at or near their limit", fullRoles(mesh.kept)),
    ...limited("roles with dead letters", deadLetters(mesh.kept)),
    ...limited("credentials that expire within a week", expiringCredentials(members, now_ms)),
    ...skippedEvents(mesh.rates),
    ...failedSources(mesh.errors),
  ];
  return found.sort(bySeverity);
}

/**
 * The line above the findings. It calls the mesh healthy only as far as the page can see it.
 * @param {Finding[]} findings
 * @param {MeshState["errors"]} errors
 */
export function summaryOf(findings, errors) {
  /** @type {Source[]} */
  const sources = ["electors", "queues", "keepers", "kept messages", "programs", "rates"];
  const refused = sources.filter((source) => errors.get(source)?.status === 403);
  const scope = refused.length ? ` This token may not see: ${refused.join(", ")}.` : "";
  const problems = problemCount(findings);
  if (problems) return `${numberOf(problems, "problem")}.${scope}`;
  if (sources.some((source) => errors.get(source) !== null && !refused.includes(source))) return "Checking the mesh.";
  return scope ? `Nothing is wrong in what the page can see.${scope}` : "Nothing is wrong.";
}

/** @param {Finding[]} findings */
export const problemCount = (findings) => sum(findings.map(({ standsFor }) => standsFor ?? 1));

/** @returns {Finding} */
const critical = (key, text, advice, links = /** @type {Fact[]} */ ([])) => ({
  key,
  severity: "critical",
  text,
  advice,
  links,
});
/** @returns {Finding} */
const warning = (key, text, advice, links = /** @type {Fact[]} */ ([])) => ({
  key,
  severity: "warning",
  text,
  advice,
  links,
});
const bySeverity = (a, b) => Number(b.severity === "critical") - Number(a.severity === "critical");

function limited(kind, findings) {
  if (findings.length <= PER_RULE_MAX + 1) return findings;
  const sorted = [...findings].sort(bySeverity);
  const rest = sorted.splice(PER_RULE_MAX);
  return [
    ...sorted,
    {
      ...warning(kind, `There are ${count(rest.length)} more ${kind}.`, ""),
      severity: rest[0].severity,
      standsFor: rest.length,
    },
  ];
}

const mostFirst = (items, measure) => [...items].sort((a, b) => measure(b) - measure(a));
const withVerb = (number, thing, one, many) => `${numberOf(number, thing)} ${number === 1 ? one : many}`;
const jobsLink = (queue) => [{ queue, text: "Show the queue" }];

function electorFindings(electors) {
  const seats = seatsOf(electors);
  if (seats.length && !leaderOf(electors)) {
    const advice = "Start a majority of the electors. If it is gone for good, run `rolecast electors recover`.";
    return [critical("elector leader", "No elector leads, so locks and ordered messages fail.", advice)];
  }
  return seats
    .filter(({ state }) => state !== "leads" && state !== "votes")
    .map(({ seat, state, reason }) => {
      const what =
        state === "empty" || state === "silent" ? "is missing" : `does not vote${reason ? `: ${reason}` : ""}`;
      return warning(
        `elector ${seat}`,
        `Elector ${seat} of ${seats.length} ${what}.`,
        "Bring it back before you restart another one.",
      );
    });
}

function keeperFindings({ keepers, hadKeepers }) {
  const leader = leaderOf(keepers);
  const seats = seatsOf(keepers);
  const found = seats.flatMap((keeper) => keeperFinding(keeper, seats.length, leader) ?? []);
  if (!hadKeepers || leader) return found;
  const advice = "Start a majority of the keepers. `rolecast kept` shows what each one waits for.";
  return [
    critical("keeper leader", "No keeper leads, so kept messages are neither stored nor delivered.", advice),
    ...found,
  ];
}

function keeperFinding(keeper, seats, leader) {
  const { seat, state, reason, bytes, room_bytes, missing, commit_index } = keeper;
  const key = `keeper ${seat}`;
  const makeRoom = "Let the consumers catch up, run `rolecast kept purge`, or raise `--store-max` and free disk space.";
  if (state === "empty" || state === "silent")
    return warning(key, `Keeper ${seat} of ${seats} is missing.`, "Bring it back before you restart another one.");
  if (state === "waits") return warning(key, `Keeper ${seat} does not work: ${reason}.`, "Read the log of its node.");
  if (room_bytes === 0) return critical(key, `The store of keeper ${seat} is full.`, makeRoom);
  if (bytes > ALMOST_FULL * (bytes + room_bytes))
    return warning(key, `The store of keeper ${seat} has room for only ${size(room_bytes)}.`, makeRoom);
  const catchUp = "Restart no other keeper until it has caught up. If it does not, check its disk and its network.";
  if (missing > 0)
    return warning(key, `Keeper ${seat} has no intact copy of ${numberOf(missing, "message")}.`, catchUp);
  const lag = leader ? leader.commit_index - commit_index : 0;
  return lag > LAG_ENTRIES ? warning(key, `Keeper ${seat} is ${count(lag)} entries behind the leader.`, catchUp) : null;
}

function memberFindings(members) {
  const unreachable = members.filter(({ link }) => link === "unreachable");
  const suspect = members.filter(({ link, state }) => state === "suspect" && link !== "unreachable");
  const links = (some, only) => [
    ...some.slice(0, PER_RULE_MAX).map(({ node }) => ({ node })),
    ...(some.length > PER_RULE_MAX ? [{ only, text: "Show all" }] : []),
  ];
  const found = [];
  if (unreachable.length) {
    const text = `This node cannot reach ${numberOf(unreachable.length, "member")}.`;
    found.push(
      critical(
        "unreachable",
        text,
        "Check the machines, and whether UDP passes between them.",
        links(unreachable, "unreachable"),
      ),
    );
  }
  if (suspect.length) {
    const text = `${withVerb(suspect.length, "member", "does", "do")} not answer, and may be declared down.`;
    found.push(warning("suspect", text, "Look for an overloaded or paused machine.", links(suspect, "suspect")));
  }
  return found;
}

function lostRoles({ failures, electors }) {
  return [...failures].flatMap(([node, { name, unix_ms, roles, unheld, unlisted }]) => {
    const missed = Object.entries({
      holds: unheld.filter((role) => !isInternal(role) && !isPattern(role)),
      "subscribes to": unheld.filter(isPattern),
      "works on": suffixes(unheld, "rolecast:worker:").map(queueName),
      // The other electors, if there are any, say themselves who is missing.
      "is elector": electors.length ? [] : suffixes(unheld, "rolecast:elector:"),
    }).filter(([, names]) => names.length);
    if (missed.length === 0) return [];
    const more = (names) => (names.length > PER_RULE_MAX ? ` and ${count(names.length - PER_RULE_MAX)} more` : "");
    const clauses = missed.map(
      ([does, names]) => `nobody ${does} ${names.slice(0, PER_RULE_MAX).join(", ")}${more(names)}`,
    );
    const unchecked = unlisted + roles.length - unheld.length;
    const rest = unchecked ? ` The page has not checked ${count(unchecked)} more of its roles.` : "";
    const text = `Since ${name} failed at ${timeOfDay(unix_ms)}, ${clauses.join(", and ")}.${rest}`;
    return [{ ...critical(`failure ${node}`, text, "Start it again, or start a replacement."), failure: node }];
  });
}

function failingPrograms(programs) {
  return programs
    .filter(({ state }) => state === "failing")
    .map(({ program, last_exit }) => {
      const text = `The program ${program} keeps failing${last_exit ? `: ${last_exit.reason}` : ""}.`;
      return critical(`program ${program}`, text, "Read its output below, and revert it if its version is new.");
    });
}

function queuesWithoutWorker(queues) {
  const due = ({ all_waiting, all_retrying }) => all_waiting + all_retrying;
  return mostFirst(queues.filter(lacksWorker), due).map((queue) => {
    const text = `The queue ${queueName(queue.queue)} has ${numberOf(due(queue), "job")} and no worker.`;
    const advice = queue.kept
      ? "Start a worker before the kept jobs expire."
      : "Start a worker. The jobs are lost if their clients exit.";
    return critical(`no worker ${queue.queue}`, text, advice, jobsLink(queue.queue));
  });
}

/** The counts of the workers cover their whole lives, so only what the page has seen lately tells of the present. */
function failingQueues({ queues, samples }, now_ms) {
  return mostFirst(
    queues.filter(({ failed }) => failed > 0),
    ({ failed }) => failed,
  ).flatMap(({ queue, done, failed, all_retrying, last_failure }) => {
    const recent = (samples.get(queue) ?? []).filter(({ at }) => at > now_ms - FAILURES_MS);
    const failedLately = sum(recent.map((sample) => sample.failed));
    const failsNow = failedLately >= FAILURES_MIN && failedLately > sum(recent.map((sample) => sample.done));
    const neverWorked = all_retrying > 0 && done === 0 && failed >= FAILURES_MIN;
    if (!failsNow && !neverWorked) return [];
    const error = last_failure ? ` The last error is “${shortened(last_failure.trim(), 160)}”.` : "";
    return [
      warning(
        `failing ${queue}`,
        `The jobs of ${queueName(queue)} keep failing.${error}`,
        "Fix the cause before they run out of attempts.",
        jobsLink(queue),
      ),
    ];
  });
}

function oldBacklogs(queues) {
  const isOld = (queue) => waitedMs(queue) > (queue.kept?.waiting ? KEPT_BACKLOG_MS : BACKLOG_MS);
  return mostFirst(
    queues.filter((queue) => isOld(queue) && !lacksWorker(queue)),
    waitedMs,
  ).map((queue) => {
    const text = `In ${queueName(queue.queue)}, ${withVerb(queue.all_waiting, "job", "waits", "wait")}, and the oldest unfinished one is ${duration(waitedMs(queue))} old.`;
    return warning(
      `backlog ${queue.queue}`,
      text,
      "Add workers, or look for a job that is stuck.",
      jobsLink(queue.queue),
    );
  });
}

function silentQueues(queues) {
  return queues
    .filter(({ partial }) => partial)
    .map(({ queue }) => {
      const text = `The dispatcher of ${queueName(queue)} does not answer, so jobs may not start.`;
      return warning(`partial ${queue}`, text, "Check the nodes of its workers.", jobsLink(queue));
    });
}

function fullRoles(kept) {
  return kept
    .filter(({ bytes, bytes_max }) => bytes_max != null && bytes > ALMOST_FULL * bytes_max)
    .map(({ role, bytes, bytes_max }) => {
      const advice = "Let its consumers catch up, purge it, or raise the limit with `rolecast kept limit`.";
      if (bytes >= bytes_max)
        return critical(`limit ${role}`, `The role ${role} is at its limit, and refuses new kept messages.`, advice);
      return warning(
        `limit ${role}`,
        `The role ${role} has used ${size(bytes)} of its limit of ${size(bytes_max)}.`,
        advice,
      );
    });
}

function deadLetters(kept) {
  return mostFirst(
    kept.filter(({ dead }) => dead > 0),
    ({ dead }) => dead,
  ).map(({ role, dead }) => {
    const links = [{ dead: role, text: "Show the dead letters" }];
    return warning(
      `dead ${role}`,
      `The role ${role} has ${numberOf(dead, "dead letter")}.`,
      "Fix the cause, then send them again or purge them.",
      links,
    );
  });
}

/** Many members may share one credential. */
function expiringCredentials(members, now_ms) {
  const expiring = members.filter(({ credential }) => credential && credential.expires_unix_ms - now_ms < EXPIRY_MS);
  const byCredential = new Map(expiring.map((member) => [member.credential.id, member]));
  return mostFirst(byCredential.values(), ({ credential }) => -credential.expires_unix_ms).map(
    ({ node, credential }) => {
      const left_ms = credential.expires_unix_ms - now_ms;
      const text = `The credential ${credential.name} ${left_ms > 0 ? `expires in ${duration(left_ms)}` : "has expired"}.`;
      const advice = "Replace its file with one from `rolecast credential new`.";
      return (left_ms < DAY_MS ? critical : warning)(`credential ${credential.id}`, text, advice, [{ node }]);
    },
  );
}

function skippedEvents(rates) {
  const last = rates.findLast(({ skipped }) => skipped > 0);
  if (!last || rates.at(-1).unix_ms - last.unix_ms > SKIPPED_MS) return [];
  const text = `HTTP readers of this node have missed events, most recently at ${timeOfDay(last.unix_ms)}.`;
  return [
    warning("skipped", text, "The node's log names the role. Make its reader faster, or let it read with `slow=wait`."),
  ];
}

function failedSources(errors) {
  return [...errors]
    .filter(([, error]) => error && error.status !== 403)
    .map(([source, error]) => {
      const text = `The page cannot check the ${source}: ${error.isFromNode ? error.message : "the node did not answer"}.`;
      return warning(`source ${source}`, text, "Try the page of another node.");
    });
}
