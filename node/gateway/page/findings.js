// What is wrong in a mesh, in words and with what to do about it.
// The node reports what `rolecast doctor` would. The rules here add what only a page that stays open can know.

import { count, numberOf, sum, timeOfDay } from "./format.js";
import { isInternal, isPattern, queueName, suffixes } from "./state.js";

/** More findings of one kind become one line with their count. */
const PER_RULE_MAX = 3;
const SKIPPED_MS = 300_000;

/**
 * All that is wrong, the critical first.
 * @param {MeshState} mesh
 * @returns {Finding[]}
 */
export function findingsOf(mesh) {
  const found = [
    ...mesh.reported.map(withLinks),
    ...limited("failed members whose roles have no holder", lostRoles(mesh)),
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
  const sources = ["findings", "electors", "queues", "keepers", "kept messages", "programs", "rates"];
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

const jobsLink = (queue) => [{ queue, text: "Show the queue" }];

/**
 * @param {ReportedFinding} finding
 * @returns {Finding}
 */
function withLinks({ kind, severity, problem, remedy, subject, nodes, stands_for }) {
  /** @type {Fact[]} */
  const links = nodes.slice(0, PER_RULE_MAX).map((node) => ({ node }));
  if (nodes.length > PER_RULE_MAX && ["unreachable", "suspect"].includes(kind))
    links.push({ only: kind, text: "Show all" });
  if (["no-worker", "backlog", "jobs-failing", "no-dispatcher"].includes(kind)) links.push(...jobsLink(subject));
  if (kind === "dead-letters") links.push({ dead: subject, text: "Show the dead letters" });
  const key = [kind, subject, subject && nodes[0]].join(" ");
  return { key, severity, text: problem, advice: remedy, links, standsFor: stands_for };
}

function lostRoles({ failures }) {
  return [...failures].flatMap(([node, { name, unix_ms, roles, unheld, unlisted }]) => {
    const missed = Object.entries({
      holds: unheld.filter((role) => !isInternal(role) && !isPattern(role)),
      "subscribes to": unheld.filter(isPattern),
      "works on": suffixes(unheld, "rolecast:worker:").map(queueName),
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
