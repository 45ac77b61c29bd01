/** The errors of the client, told apart by whether anything may have arrived. */

import { nodeProcess, tagOf } from "./runtime.js";
import type { Sent } from "./sent.js";
import { respelled } from "./spelling.js";

/** An error as the node writes it, in `application/problem+json`. */
export interface Problem {
  type?: string;
  title?: string;
  status: number;
  detail?: string;
  may_have_arrived?: boolean;
  phase?: string;
  duplicate?: boolean;
  reason?: string;
  attempts?: number;
  node?: string;
}

/** What an error has besides its message. */
interface Details {
  type: string;
  status?: number | undefined;
  phase?: string | undefined;
  isDuplicate?: boolean | undefined;
  outcomes?: (Sent | RolecastError)[] | undefined;
  cause?: unknown;
}

const TYPE_PREFIX = "urn:rolecast:";
const TEMPORARY_TYPES = new Set(["unreachable", "cut-off", "busy", "no-token"]);
const TEMPORARY_STATUSES = new Set([429, 502, 503, 504]);
/** These have one of the statuses above, but a retry does not help. */
const LASTING_TYPES = new Set(["failed", "too-many-roles", "needs-upgrade"]);
/** Causes can form a cycle. */
const CAUSES_DEPTH_MAX = 4;

/** Why a call has failed. It is always a {@link NotSent} or a {@link MayHaveArrived}. */
export abstract class RolecastError extends Error {
  /** Whether a program may have received the message and acted on it. */
  abstract readonly mayHaveArrived: boolean;
  /** A stable name for programs, such as `no-holder`, `too-large` or `unreachable`. */
  readonly type: string;
  /** The HTTP status, if there was a response. */
  readonly status: number | undefined;
  /** For the end of a job with a ticket: `failed`, `cancelled`, `expired` or `done`. */
  readonly phase: string | undefined;
  /** For the end of a kept job: whether that is an earlier job with the same `id`. */
  isDuplicate: boolean;
  /**
   * If messages of a batch have failed: a result or an error for each message, in their order.
   *
   * It is undefined if the call has failed as a whole, so that this error applies to every message.
   */
  readonly outcomes: (Sent | RolecastError)[] | undefined;

  constructor(message: string, details: Details) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.type = details.type;
    this.status = details.status;
    this.phase = details.phase;
    this.isDuplicate = details.isDuplicate ?? false;
    this.outcomes = details.outcomes;
  }

  /** Whether the same call may work soon, because the node or a holder was only away or busy. */
  get isTemporary(): boolean {
    if (this.status === undefined) return TEMPORARY_TYPES.has(this.type);
    if (this.type === "foreign" && this.status >= 500) return true;
    return TEMPORARY_STATUSES.has(this.status) && !LASTING_TYPES.has(this.type);
  }
}

/** No program received anything, so it is safe to retry. */
export class NotSent extends RolecastError {
  override name = "NotSent";
  readonly mayHaveArrived = false;
}

/** The client could not connect to the node. */
export class Unreachable extends NotSent {
  override name = "Unreachable";
}

/** `Mesh.close` was called, so the client opens no stream and takes no unique role. */
export class Closed extends NotSent {
  override name = "Closed";

  constructor() {
    super("the client is closed", { type: "client-closed" });
  }
}

/** A program may have received the message, so a retry may do something twice. */
export class MayHaveArrived extends RolecastError {
  override name = "MayHaveArrived";
  readonly mayHaveArrived = true;
}

/** The node has ended a stream in order, so the reader has all its events. */
export class StreamEnded extends MayHaveArrived {}

/** A job was rejected or has no attempts left. */
export class JobFailed extends MayHaveArrived {
  override name = "JobFailed";
  /** Why the last attempt failed, in the worker's words. */
  readonly reason: string;
  /** How many attempts were made. */
  readonly attempts: number;
  /** The node of the worker that made the last attempt; empty for a kept job. */
  readonly node: string;

  constructor(message: string, details: Details, problem: Problem) {
    super(message, details);
    this.reason = problem.reason ?? message;
    this.attempts = problem.attempts ?? 0;
    this.node = problem.node ?? "";
  }
}

/** Converts an error of the node. `path` is that of the call. */
export function errorOfProblem(problem: Problem, path = ""): RolecastError {
  const { status, phase } = problem;
  const type = String(problem.type ?? "unknown").replace(TYPE_PREFIX, "");
  const hint = status === 401 ? "; here: new Mesh({ token })" : "";
  const detail = `${problem.detail ?? problem.title ?? `status ${status}`}${hint}`;
  const message = type === "malformed" ? respelled(detail, path) : detail;
  const details = { type, status, phase, isDuplicate: problem.duplicate };
  if (type === "failed") return new JobFailed(message, details, problem);
  const mayHaveArrived = problem.may_have_arrived ?? status >= 500;
  return mayHaveArrived ? new MayHaveArrived(message, details) : new NotSent(message, details);
}

/** Converts a response that is not a success, which may come from a proxy. */
export function errorOfResponse(status: number, body: string, path = ""): RolecastError {
  const problem = parseObject(body);
  // A proxy may send JSON too.
  if (String(problem?.type).startsWith(TYPE_PREFIX))
    return errorOfProblem({ ...problem, status }, path);
  if (status === 413) {
    const message = "a proxy refuses a body of this length; in nginx, raise client_max_body_size";
    return new NotSent(message, { type: "too-large", status });
  }
  const message = `the response has status ${status}, and is not a node's: ${body.slice(0, 200)}`;
  const details = { type: "foreign", status };
  return status >= 500 ? new MayHaveArrived(message, details) : new NotSent(message, details);
}

/** Makes the error for a successful response that no node would give. */
export function foreign(why: string): RolecastError {
  return new MayHaveArrived(`the server is not a Rolecast node: ${why}`, { type: "foreign" });
}

/** Makes the error for a name, a header or a token that cannot be sent. */
export function malformed(why: string): RolecastError {
  return new NotSent(`not sent: ${why}`, { type: "malformed" });
}

/** Says whether something that was thrown is an error of the client with this type. */
export function hasType(error: unknown, type: string): error is RolecastError {
  return error instanceof RolecastError && error.type === type;
}

/** Says whether something that was thrown is an error of the client that can pass. */
export function isTemporary(error: unknown): error is RolecastError {
  return error instanceof RolecastError && error.isTemporary;
}

/** Makes the error for a call that had no connection. */
export function unreachable(url: string, cause: unknown): RolecastError {
  const hint = nodeProcess
    ? "is a node running there? `rolecast dev` starts one"
    : "does the node run with --http-allow-origin for this page?";
  const message = `cannot connect to ${url} (${describe(cause)}); ${hint}`;
  return new Unreachable(message, { type: "unreachable", cause });
}

/** Makes the error for a call that was written and got no response. */
export function cutOff(url: string, cause: unknown): RolecastError {
  const message = `the connection to ${url} broke (${describe(cause)})`;
  return new MayHaveArrived(`${message}; what was sent may have arrived`, {
    type: "cut-off",
    cause,
  });
}

/** Describes anything that a program can throw, with its causes. */
export function describe(thrown: unknown, depth = 0): string {
  try {
    if (typeof thrown !== "object" || thrown === null) return String(thrown);
    // In a test's sandbox, the errors of Node.js are no instances of `Error`.
    if (!(thrown instanceof Error) && tagOf(thrown) !== "Error") return JSON.stringify(thrown);
    const text = String(thrown);
    const { cause, errors } = thrown as AggregateError;
    const causes = [cause, ...(Array.isArray(errors) ? errors : [])]
      .filter((inner) => inner !== undefined && depth < CAUSES_DEPTH_MAX)
      .map((inner) => describe(inner, depth + 1))
      .filter((inner) => !text.includes(inner));
    return causes.length === 0 ? text : `${text}, caused by ${causes.join("; ")}`;
  } catch {
    return "a value that cannot be printed";
  }
}

/** Parses a JSON object, and returns undefined for any other text. */
export function parseObject(text: string): Record<string, unknown> | undefined {
  try {
    const value = JSON.parse(text);
    return typeof value === "object" && value !== null && !Array.isArray(value) ? value : undefined;
  } catch {
    return undefined;
  }
}
