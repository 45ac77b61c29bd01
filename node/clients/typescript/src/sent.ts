/** The result of a message, and how it is read from a response. */

import { errorOfProblem, MayHaveArrived, NotSent, type Problem, RolecastError } from "./errors.js";

/** What became of a message. */
export interface Sent {
  /** The message's id, if it has one. */
  id: string | undefined;
  /** How many holders it went to; 0 in total order and with `keep`, where that is not known. */
  holders: number;
  /** For one holder: the node that took it. */
  node: string | undefined;
  /** Its place in the role's total order, or in the store. */
  position: number | undefined;
  /** For a pattern: the number of holders of each role that matched. */
  roles: Record<string, number>;
  /** With `ack`: how many holders acknowledged it. */
  acknowledged: number | undefined;
  /** With `ack`: the nodes that did not acknowledge it. */
  lost: string[];
  /** With `ack`: the nodes at which a listener was too slow for it. */
  skipped: string[];
  /** With `keep` and `id`: whether this id was stored already. */
  isDuplicate: boolean;
  /** With `keep` and `id`: whether the keepers forgot an older id early, to make room. */
  hasEvictedId: boolean;
  /** With `replace`: how many stored messages it has replaced. */
  replaced: number;
  /** With `keep` and `ack`: what became of it within the timeout. It was stored in any case. */
  outcome: "taken" | "dead" | "expired" | "purged" | "waiting" | "unknown" | undefined;
  /** If the outcome is `dead`: why its last attempt failed. */
  reason: string | undefined;
}

/** A result as the node writes it. With `count`, it stands for several multicasts. */
export interface WireSent extends Partial<Omit<Sent, "roles">> {
  roles?: { role: string; holders: number }[];
  duplicate?: boolean;
  evicted_id?: boolean;
  count?: number;
}

/** Returns a result or an error for each message of a batch. */
export function outcomesOf(results: (WireSent | Problem)[]): (Sent | RolecastError)[] {
  const outcomes: (Sent | RolecastError)[] = [];
  for (const result of results) {
    if ("status" in result) outcomes.push(errorOfProblem(result));
    else addRun(outcomes, result);
  }
  return outcomes;
}

/** Returns the results of a batch, or throws its error if any message has failed. */
export function allSent(outcomes: (Sent | RolecastError)[]): Sent[] {
  const failures = outcomes.filter((outcome) => outcome instanceof RolecastError);
  const [first] = failures;
  if (first === undefined) return outcomes as Sent[];
  const count = `${failures.length} of ${outcomes.length} messages failed`;
  const message = `${count}, the first at index ${outcomes.indexOf(first)}: ${first.message}`;
  const details = { type: first.type, status: first.status, outcomes };
  // `NotSent` invites sending the whole batch again.
  const isUnsent = outcomes.every((outcome) => outcome instanceof NotSent);
  throw isUnsent ? new NotSent(message, details) : new MayHaveArrived(message, details);
}

/** Converts one result. */
export function sentOf(wire: WireSent): Sent {
  return {
    id: wire.id ?? undefined,
    holders: wire.holders ?? ("position" in wire ? 0 : 1),
    node: wire.node ?? undefined,
    position: wire.position ?? undefined,
    roles: wire.roles
      ? Object.fromEntries(wire.roles.map(({ role, holders }) => [role, holders]))
      : {},
    acknowledged: wire.acknowledged ?? undefined,
    lost: wire.lost ?? [],
    skipped: wire.skipped ?? [],
    isDuplicate: wire.duplicate ?? false,
    hasEvictedId: wire.evicted_id ?? false,
    replaced: wire.replaced ?? 0,
    outcome: wire.outcome ?? undefined,
    reason: wire.reason ?? undefined,
  };
}

/** Adds the messages for which one result stands. The last numbers of their ids count up. */
function addRun(outcomes: (Sent | RolecastError)[], wire: WireSent): void {
  outcomes.push(sentOf(wire));
  const { id = "", count = 1 } = wire;
  if (count === 1) return;
  const prefix = id.slice(0, id.lastIndexOf("/") + 1);
  const first = Number(id.slice(prefix.length));
  for (let index = 1; index < count; index++) {
    wire.id = `${prefix}${first + index}`;
    outcomes.push(sentOf(wire));
  }
}
