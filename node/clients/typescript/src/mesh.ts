/** The client's entry point. Each method names an operation that another module implements. */

import { type Call, segment } from "./call.js";
import { type Addresses, Caller, type MeshOptions } from "./caller.js";
import { type Duration, toSeconds } from "./durations.js";
import { Closed } from "./errors.js";
import { type Arrival, EventReader } from "./event-reader.js";
import { type MeshEvent, type Message, messageOf, type RoleEvent, roleEventOf } from "./events.js";
import type { Job } from "./job.js";
import { type ApiObject, Kept } from "./kept.js";
import { checkOptions, checkType, type OptionTypes } from "./options.js";
import { Owners, type Ownership, type OwnOptions } from "./ownership.js";
import { documentOf, type Payload } from "./payload.js";
import { LISTEN_OPTIONS, type ListenOptions, RoleReader } from "./role-reader.js";
import { listSchedules, Schedule, type ScheduleInfo } from "./schedules.js";
import {
  type NoReply,
  type Outgoing,
  type PublishManyOptions,
  type PublishOptions,
  publish,
  type Reply,
  type RequestAllOptions,
  type RequestOptions,
  request,
  requestAll,
  type SendManyOptions,
  type SendOptions,
  send,
  sendMany,
} from "./sending.js";
import type { Sent } from "./sent.js";
import { type Closable, Stream } from "./stream.js";
import { type SubmitOptions, submit } from "./submitting.js";
import { type Result, Ticket } from "./ticket.js";
import type { Abortable } from "./time.js";
import { UniqueReader } from "./unique-reader.js";
import {
  type Handler,
  JOB_LOOP_OPTIONS,
  jobsOf,
  WORK_OPTIONS,
  Worker,
  type WorkOptions,
} from "./worker.js";

/** A short-lived token with which a browser may subscribe to certain names. */
export interface VisitorToken {
  /** The value for the option `token` of the visitor's `Mesh`. */
  token: string;
  /** When the nodes stop accepting it, and end its streams. */
  expiresAt: Date;
}

/** The options of `visitorToken`. */
export interface VisitorOptions extends Abortable {
  /** For how long the token is valid; ten minutes by default. */
  validFor?: Duration | undefined;
  /** The roles and patterns within which the visitor may send messages and requests of up to 64 KiB. */
  send?: readonly string[] | undefined;
  /** With `send`: how often, per second or as in `"30/m"`; 10 by default. More fail as `too-fast`. */
  sendRate?: number | string | undefined;
}

const VISITOR_OPTIONS: OptionTypes<VisitorOptions> = {
  validFor: "other",
  send: "other",
  sendRate: "number or string",
  signal: "other",
};
/** The node waits 30 s for dead electors to be declared failed, and 30 s for the new group. */
const ELECTORS_RECOVERED_WITHIN_MS = 65_000;
/** The keepers may first have to read their stores. */
const STORE_RECOVERED_WITHIN_MS = 120_000;

/**
 * The mesh, as seen through one of its nodes. It connects when it is first used.
 *
 * A call that fails rejects with `NotSent` or `MayHaveArrived`.
 *
 * ```ts
 * const mesh = new Mesh();
 * await mesh.publish("orders:new", { id: 17 });
 * ```
 */
export class Mesh implements AsyncDisposable {
  readonly #caller: Caller;
  readonly #streams = new Set<Closable>();
  readonly #closing = new AbortController();
  readonly #owners: Owners;
  readonly #workers = new Map<Worker, Promise<void>>();
  #isDrained = false;

  /** Takes the URLs of one or more nodes, or further settings. */
  constructor(options: MeshOptions | Addresses = {}) {
    const isUrl = typeof options === "string" || "href" in options || Symbol.iterator in options;
    this.#caller = new Caller(isUrl ? { url: options } : options);
    this.#owners = new Owners(this.#caller, this.#closing.signal);
  }

  /** Sends a message to every holder of a role, or `to` one. It needs a receiver. */
  send(role: string, payload?: Payload, options: SendOptions = {}): Promise<Sent> {
    return send(this.#caller, role, payload, options);
  }

  /**
   * Sends a message to every holder and subscriber of a role, and drops it if there is none.
   *
   * Short messages to one role that are published in the same turn of the event loop share a call.
   */
  publish(role: string, payload?: Payload, options: PublishOptions = {}): Promise<Sent> {
    return publish(this.#caller, role, payload, options);
  }

  /**
   * Sends up to 10,000 messages in order and in one call, and returns a result for each.
   *
   * If any message fails, it rejects with an error whose `outcomes` has a result or an error for
   * each. That is a `NotSent` only if no message has arrived.
   */
  sendMany(
    role: string,
    messages: Iterable<string | Uint8Array | Outgoing>,
    options: SendManyOptions = {},
  ): Promise<Sent[]> {
    return sendMany(this.#caller, role, messages, options);
  }

  /** Does what `sendMany` does, but drops the messages if the role has no receiver. */
  publishMany(
    role: string,
    messages: Iterable<string | Uint8Array | Outgoing>,
    options: PublishManyOptions = {},
  ): Promise<Sent[]> {
    return sendMany(this.#caller, role, messages, options, "drop");
  }

  /** Asks one holder of a role, and waits for its reply. */
  request(role: string, payload?: Payload, options: RequestOptions = {}): Promise<Reply> {
    return request(this.#caller, role, payload, options);
  }

  /** Asks every holder of a role, and returns what each has answered in time. */
  requestAll(
    role: string,
    payload?: Payload,
    options: RequestAllOptions = {},
  ): Promise<(Reply | NoReply)[]> {
    return requestAll(this.#caller, role, payload, options);
  }

  /**
   * Holds a role or subscribes to a pattern, and resolves once the mesh knows that.
   *
   * The stream yields messages and requests. Losses go to `onWarning`; `events` yields them.
   * The option `signal` closes the stream, whose loop then throws the signal's reason.
   */
  async listen(role: string, options: ListenOptions = {}): Promise<Stream<Message>> {
    checkOptions("listen", options, LISTEN_OPTIONS);
    return this.#openRole(role, options, (arrival) => messageOf(this.#caller, role, arrival));
  }

  /** Does what `listen` does, but also yields losses and changes of the owner among the messages. */
  async events(role: string, options: ListenOptions = {}): Promise<Stream<RoleEvent>> {
    checkOptions("events", options, LISTEN_OPTIONS);
    return this.#openRole(role, options, (arrival) => roleEventOf(this.#caller, arrival));
  }

  /** Yields an event when a node joins, leaves or fails. */
  async watch({ signal }: Abortable = {}): Promise<Stream<MeshEvent>> {
    this.#closing.signal.throwIfAborted();
    const reader = new EventReader(this.#caller, "/v1/events", {}, this.#caller.streamPatienceMs);
    const convert = ({ name, data }: Arrival) => ({ ...data, event: name });
    return Stream.open(reader, convert, this.#streams, signal);
  }

  /**
   * Waits until this program is the only owner of a role, runs a function, and releases the role.
   *
   * It returns what the function returns. The function has to stop when its `signal` aborts.
   * If the role was lost and the function has not noticed that, it rejects with the type `lock-lost`.
   * After `close`, and if that ends the wait, it rejects with `Closed`.
   */
  own<T>(role: string, lead: (owner: Ownership) => T, options?: OwnOptions): Promise<Awaited<T>>;
  /** Waits until this program is the only owner of a role. `close` or `await using` releases it. */
  own(role: string, options?: OwnOptions): Promise<Ownership>;
  async own(
    role: string,
    lead: ((owner: Ownership) => unknown) | OwnOptions = {},
    options: OwnOptions = {},
  ): Promise<unknown> {
    if (typeof lead === "function") return this.#owners.own(role, options, lead);
    if (typeof options === "function") {
      throw new TypeError("the function comes before the options: own(role, lead, options)");
    }
    return this.#owners.own(role, lead);
  }

  /** Stores a job on disk, and returns a ticket with which its result can be fetched later. */
  submit(
    queue: string,
    payload: Payload,
    options: SubmitOptions & { wait: false },
  ): Promise<Ticket>;
  /**
   * Submits a job, and waits for its result. It rejects with `JobFailed` if the job fails.
   *
   * Aborting the call withdraws the job, unless it is kept.
   */
  submit(
    queue: string,
    payload?: Payload,
    options?: SubmitOptions & { wait?: true },
  ): Promise<Result>;
  /** Submits a job, and returns its result or its ticket, depending on `wait`. */
  submit(queue: string, payload: Payload, options: SubmitOptions): Promise<Result | Ticket>;
  submit(queue: string, payload?: Payload, options: SubmitOptions = {}): Promise<Result | Ticket> {
    return submit(this.#caller, queue, payload, options);
  }

  /** Returns the ticket with this id, without asking the node. */
  ticket(id: string): Ticket {
    return new Ticket(this.#caller, id);
  }

  /**
   * Runs a handler for each job of a queue, and resolves when the worker has drained.
   *
   * SIGTERM, `drain`, `close` and the option `signal` drain it: it takes no more jobs, and finishes
   * those that it has. It waits out an unreachable node, and rejects if the token is wrong.
   */
  work(queue: string, handler: Handler, options?: WorkOptions): Promise<void>;
  /** Yields the jobs of a queue one by one. End each with `done`, `fail` or `reject`. */
  work(queue: string, options?: Omit<WorkOptions, "atOnce">): AsyncGenerator<Job, void>;
  work(
    queue: string,
    handler: Handler | WorkOptions = {},
    options: WorkOptions = {},
  ): Promise<void> | AsyncGenerator<Job, void> {
    if (typeof handler === "function") return this.#workWith(queue, handler, options);
    if (typeof options === "function") {
      throw new TypeError("the function comes before the options: work(queue, handler, options)");
    }
    checkOptions("work without a handler", handler, JOB_LOOP_OPTIONS);
    const worker = new Worker(this.#caller, queue, handler);
    return jobsOf(worker, (offer) => this.#run(worker, offer));
  }

  /** Drains every worker of this client, as SIGTERM does. A later `work` takes no job. */
  drain(): void {
    this.#isDrained = true;
    for (const worker of this.#workers.keys()) worker.drain();
  }

  /**
   * Drains the workers, closes the streams, and releases the unique roles.
   *
   * It first waits for the running jobs, which may need locks and streams. Then it aborts the
   * signals of the functions given to `own`, and waits for those. Neither a job nor such a function
   * may await it. It waits up to 5 s for the loops that are handling a message, and then up to 5 s
   * for the sends in flight, and warns of those that remain.
   *
   * Once the jobs have ended, `own`, `listen`, `events` and `watch` reject with `Closed`.
   * Other calls still work.
   */
  async close(): Promise<void> {
    this.drain();
    for (const worker of this.#workers.keys()) {
      if (worker.isBusy) await worker.idle();
    }
    this.#closing.abort(new Closed());
    const closing = [...this.#streams].map((stream) => stream.close());
    await Promise.allSettled([...closing, ...this.#workers.values(), this.#owners.settle()]);
    await this.#caller.flush();
    await this.#owners.release();
    this.#caller.dialer.retire();
  }

  /** Reports something to `onWarning`, for an adapter that is built on this client. */
  warn(message: string, cause?: unknown): void {
    this.#caller.warn(message, cause);
  }

  /** Closes the client, as `close` does. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /**
   * Makes a token that may subscribe to these roles and patterns, for a web server's visitor.
   *
   * It is valid at every node, and cannot exceed the rights of this client's own token.
   */
  async visitorToken(
    subscribe: readonly string[],
    options: VisitorOptions = {},
  ): Promise<VisitorToken> {
    this.#caller.warnOfOptions("visitorToken", options, VISITOR_OPTIONS);
    const issued = await this.#caller.json<{ token: string; expires_unix_ms: number }>({
      method: "POST",
      path: "/v1/tokens",
      query: { valid_for: toSeconds(options.validFor) },
      body: documentOf({ subscribe, send: options.send, send_rate: options.sendRate?.toString() }),
      isRepeatable: true,
      signal: options.signal,
    });
    return { token: issued.token, expiresAt: new Date(issued.expires_unix_ms) };
  }

  /** Returns the schedule with this name, without asking the node. Its `set` creates it. */
  schedule(name: string): Schedule {
    return new Schedule(this.#caller, name);
  }

  /** Lists the schedules of all queues to which this program may send, by name. */
  schedules(options: Abortable = {}): Promise<ScheduleInfo[]> {
    return listSchedules(this.#caller, options);
  }

  /** Returns the kept messages of a role or a queue, without asking the node. */
  kept(role: string): Kept {
    return new Kept(this.#caller, role);
  }

  /** Describes the node itself: `node`, `addr`, `epoch` and `version`. */
  node({ signal }: Abortable = {}): Promise<ApiObject> {
    return this.#caller.lookUp("/v1/node", signal);
  }

  /** Lists the members of the mesh. */
  members(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("members", options);
  }

  /** Lists the roles, each with its holders and subscribers. */
  roles(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("roles", options);
  }

  /** Lists the queues. */
  queues(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("queues", options);
  }

  /**
   * Lists a queue's running, retrying and scheduled jobs.
   *
   * With `id`, the list has only the kept job with that id or ticket, in any phase, or is empty.
   */
  async jobs(
    queue: string,
    options?: Abortable & { id?: string | undefined },
  ): Promise<ApiObject[]> {
    const { id, signal } = options ?? {};
    if (id !== undefined) checkType("id", id, "string");
    const path = `/v1/queues/${segment(queue)}/jobs`;
    return (await this.#caller.lookUp<{ jobs: ApiObject[] }>(path, signal, { id })).jobs;
  }

  /** Lists the nodes that vote on the owners of unique roles. */
  electors(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("electors", options);
  }

  /** Lists what is wrong in the mesh, as `rolecast doctor` does. */
  findings(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("findings", options);
  }

  /** Lists the unique roles that have an owner. */
  owners(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("owners", options);
  }

  /** Lists the revoked credentials. */
  revocations(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("revocations", options);
  }

  /** Lists the roles that have kept messages or consumers. */
  keptRoles(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("kept", options);
  }

  /** Lists the nodes that store kept messages. */
  keepers(options?: Abortable): Promise<ApiObject[]> {
    return this.#list("keepers", options, "kept/");
  }

  /** Revokes a credential, and returns the nodes that have not confirmed that. It needs a token. */
  async revoke(credentialId: string, { signal }: Abortable = {}): Promise<string[]> {
    const path = `/v1/revocations/${segment(credentialId)}`;
    const call: Call = { method: "POST", path, timeoutMs: Infinity, signal };
    return (await this.#caller.json<{ unconfirmed: string[] }>(call)).unconfirmed;
  }

  /** Changes the number of electors and keepers, as `rolecast electors resize` does. It needs a token. */
  async resizeElectors(seats: number, { signal }: Abortable = {}): Promise<ApiObject> {
    checkType("seats", seats, "number");
    const path = "/v1/electors/resize";
    return this.#caller.json({
      method: "POST",
      path,
      query: { seats },
      timeoutMs: Infinity,
      signal,
    });
  }

  /** Adds the retired keeper of a seat again, and returns its node. It needs a token. */
  async readmitKeeper(seat: number, { signal }: Abortable = {}): Promise<string> {
    checkType("seat", seat, "number");
    const path = `/v1/keepers/${seat}/readmit`;
    const call: Call = { method: "POST", path, timeoutMs: STORE_RECOVERED_WITHIN_MS, signal };
    return (await this.#caller.json<{ node: string }>(call)).node;
  }

  /** Forms a new group of electors after a lost majority, and returns its seats. It needs a token. */
  async recoverElectors({ signal }: Abortable = {}): Promise<number[]> {
    const timeoutMs = ELECTORS_RECOVERED_WITHIN_MS;
    const call: Call = { method: "POST", path: "/v1/electors/recover", timeoutMs, signal };
    return (await this.#caller.json<{ seats: number[] }>(call)).seats;
  }

  /** Recovers the store, as `rolecast kept recover` does. It needs a token. */
  async recoverKept(
    options: Abortable & { dryRun?: boolean | undefined } = {},
  ): Promise<ApiObject> {
    checkOptions("recoverKept", options, { dryRun: "boolean", signal: "other" });
    return this.#caller.json({
      method: "POST",
      path: "/v1/kept/recover",
      query: { dry_run: options.dryRun },
      timeoutMs: STORE_RECOVERED_WITHIN_MS,
      signal: options.signal,
    });
  }

  async #list<Key extends string>(key: Key, options?: Abortable, under = ""): Promise<ApiObject[]> {
    const path = `/v1/${under}${key}`;
    return (await this.#caller.lookUp<Record<Key, ApiObject[]>>(path, options?.signal))[key];
  }

  async #openRole<T>(
    role: string,
    options: ListenOptions,
    convert: (arrival: Arrival) => T | undefined,
  ): Promise<Stream<T>> {
    options.signal?.throwIfAborted();
    this.#closing.signal.throwIfAborted();
    if (options.lease !== undefined && !options.unique) throw new TypeError("lease needs unique");
    const source = options.unique
      ? new UniqueReader(this.#caller, role, options)
      : new RoleReader(this.#caller, role, options);
    return Stream.open(source, convert, this.#streams, options.signal);
  }

  async #workWith(queue: string, handler: Handler, options: WorkOptions): Promise<void> {
    checkOptions("work", options, WORK_OPTIONS);
    return this.#run(new Worker(this.#caller, queue, options), handler);
  }

  #run(worker: Worker, handler: Handler): Promise<void> {
    if (this.#isDrained) worker.drain();
    const running = worker.run(handler).finally(() => this.#workers.delete(worker));
    this.#workers.set(worker, running);
    return running;
  }
}
