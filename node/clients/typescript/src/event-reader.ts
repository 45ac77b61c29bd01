/** Reads a stream of events, over as many connections as it takes. */

import type { Batch, Call, Query } from "./call.js";
import type { Caller } from "./caller.js";
import { describe, RolecastError } from "./errors.js";
import { Fifo } from "./fifo.js";
import type { Credit, Item } from "./frames.js";
import type { Link } from "./link.js";
import { type MoveHooks, moveWhenLeft, OpenStream } from "./move.js";
import { Retry } from "./retry.js";
import { afterIfAlive, Condition } from "./time.js";

/** An event with its parsed data. */
export interface Arrival {
  name: string;
  data: Record<string, unknown>;
  id: string;
  /** Where it came from, unless the client has made it. */
  link?: Link;
}

/** Where a stream gets its events. */
export interface Source {
  /** Whether a read acknowledges the event before it. */
  readonly confirms: boolean;
  /** Whether `close` would confirm the last event, or release the role under which it came. */
  readonly isHeldForEvent: boolean;
  /** Whether reads have ended. */
  readonly isStopped: boolean;
  /** Waits until the node has opened the stream. */
  open(signal?: AbortSignal): Promise<void>;
  /** Waits until `take` may have an event or the reads have ended. It rejects after a failure. */
  ready(signal?: AbortSignal): Promise<void>;
  /** Returns the next event, if it has arrived. */
  take(): Arrival | undefined;
  /** Ends the stream. `isHandled` says whether the program has finished its last event. */
  close(isHandled: boolean): Promise<void>;
}

/** What only some readers need. */
interface ReaderOptions {
  headers?: Record<string, string>;
  hooks?: MoveHooks;
}

/**
 * What a reader may have unread. A program may send itself messages that it reads only later, so
 * this is more than the socket buffers of an event stream hold, with a slot for each message.
 */
const WINDOW: Credit = { bytes: 8 << 20, slots: 65_536 };
const GRANT_BYTES_MIN = 128 << 10;
/** The node should hear within a second what the program has taken, even if the timer is late. */
const RELEASE_AFTER_MS = 750;
/** The sender of a streamed payload may pause for 30 s. */
const PAYLOAD_SILENCE_MS_MAX = 35_000;
const ORDERED_ROLES_MAX = 1024;

/** The events of one resource. It grants credit only as fast as the program takes them. */
export class EventReader implements Source {
  readonly confirms = false;
  readonly isHeldForEvent = false;
  /** Where the latest events came from. */
  link: Link | undefined;
  /** Whether it has to resume at the same node, which has its lock. */
  needsNode = false;
  /** The id of the greeting of the node that it has moved to last. */
  arrivalId: string | undefined;
  /** Whether a call is open, so that the node may yet send something. */
  isConnected = false;
  isStopped = false;
  readonly #caller: Caller;
  readonly #hooks: MoveHooks | undefined;
  readonly #closing = new AbortController();
  readonly #changed = new Condition();
  readonly #batches = new Fifo<Batch>();
  /** How many events of the first batch the program has taken. */
  #taken = 0;
  #unreadBytes = 0;
  /** What the program has taken since the last grant. */
  #owed: Credit = { bytes: 0, slots: 0 };
  #lastId = "";
  /** Whether the node has ended the stream with an event that the program has not reached. */
  #isEndUnread = false;
  /** A fetch continues when its reader is cancelled. */
  #isFetching = false;
  #failure: { error: unknown } | undefined;
  /** Where it confirms events only so that the node can forget them. */
  #releasePath: string | undefined;
  /** The last event that the program has taken, until it is confirmed there. */
  #unreleased: { id: string; link: Link } | undefined;
  #cancelRelease: (() => void) | undefined;
  /** The highest position in each role's total order, with the role used last at the end. */
  #positions: Map<unknown, number> | undefined;

  constructor(
    caller: Caller,
    path: string,
    query: Query,
    patienceMs: number,
    options: ReaderOptions = {},
  ) {
    this.#hooks = options.hooks;
    this.#caller = caller;
    // The events that a claim has taken may still go to the next owner.
    if (path.endsWith("/messages") && query.slow !== "wait" && !query.observe && !query.unique) {
      this.#releasePath = path.replace(/messages$/, "ack");
    }
    const retry = new Retry(patienceMs, (error) =>
      caller.warnOfOutage(`the stream of ${path} waits for its node: ${error.message}`),
    );
    this.#follow({ method: "GET", path, query, headers: options.headers ?? {} }, retry).catch(
      (error) => this.fail(error),
    );
  }

  /** Aborts when the reader is closed or has failed. */
  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  open(signal?: AbortSignal): Promise<void> {
    return this.#changed.until(() => this.#isReady(), signal);
  }

  ready(signal?: AbortSignal): Promise<void> {
    if (signal === undefined && !this.#failure && !this.#isReady()) return this.#changed.changed();
    return this.#changed.until(() => this.#isReady(), signal);
  }

  /** Returns the next event if it is complete, and otherwise begins to fetch its payload. */
  peek(): Arrival | undefined {
    const batch = this.#batches.peek();
    const data = batch?.items[this.#taken];
    if (batch === undefined || data === undefined) return undefined;
    const { link } = batch;
    if (data.payload_at === undefined) return { name: data.event, data, id: idOf(data), link };
    if (!this.#isFetching) void this.#fetchPayload(data, link);
    return undefined;
  }

  take(): Arrival | undefined {
    const arrival = this.peek();
    if (arrival === undefined) return undefined;
    const { kind, position } = arrival.data;
    if (typeof position === "number") this.#markRepeat(arrival.data, position);
    if (kind === "request" || kind === "single") this.#owed.slots++;
    const batch = this.#batches.peek() as Batch;
    if (this.#releasePath !== undefined) this.#releaseSoon(arrival, batch.link);
    if (++this.#taken === batch.items.length) this.#finishBatch();
    return arrival;
  }

  /** Ends the stream with an error, which reads throw after the events that have arrived. */
  fail(error: unknown): void {
    if (!this.isStopped) this.#failure ??= { error };
    this.#closing.abort();
    this.#changed.notify();
  }

  /** Ends the reads, but not the call, so that the node does not take a hand-back for a crash. */
  stop(): void {
    this.isStopped = true;
    this.#batches.takeAll();
    this.#cancelRelease?.();
    this.#changed.notify();
  }

  /** Ends the stream, and any read that is waiting. */
  disconnect(): void {
    this.stop();
    this.#closing.abort();
  }

  async close(): Promise<void> {
    this.disconnect();
  }

  #isReady(): boolean {
    if (this.#failure && this.#batches.length === 0) throw this.#failure.error;
    return this.isStopped || this.peek() !== undefined;
  }

  async #follow(call: Call, retry: Retry): Promise<void> {
    const { dialer } = this.#caller;
    const signal = this.closed;
    let generation = 0;
    const onBatch = (batch: Batch) => {
      generation = dialer.generation;
      retry.noteSuccess();
      this.#onBatch(batch);
      // A node closes a claim for many reasons, but any other stream only when it stops.
      if (this.#isEndUnread && !call.query?.unique) dialer.leave(batch.link);
    };
    while (!this.isStopped) {
      generation = dialer.generation;
      const headers = { ...call.headers, ...(this.#lastId && { "last-event-id": this.#lastId }) };
      this.isConnected = true;
      const { needsNode } = this;
      const via = needsNode ? this.link : undefined;
      const stream = new OpenStream(
        this.#caller,
        { ...call, headers, via, needsNode, signal },
        WINDOW,
      );
      const error = await this.#read({ ...call, signal }, stream, onBatch);
      this.isConnected = false;
      if (this.isStopped) return;
      await dialer.pause(retry.pauseForNode(error), generation, signal);
      // Each call has a window of its own, and those must not pile up.
      await this.#changed.until(() => this.#unreadBytes < 2 * WINDOW.bytes, signal);
      // A daemon takes a new subscription as the sign that the program has handled all events.
      await this.#changed.until(() => !this.#isEndUnread, signal);
    }
  }

  /** Reads a stream, and those that continue it at other nodes. It returns why the last has ended. */
  async #read(call: Call, first: OpenStream, onBatch: (batch: Batch) => void): Promise<unknown> {
    for (let stream = first; ; ) {
      stream.receiveWith(onBatch);
      const next = call.path.endsWith("/messages")
        ? await moveWhenLeft(this.#caller, call, WINDOW, stream, this.#hooks)
        : undefined;
      if (next === undefined) return stream.ended;
      this.arrivalId = String(next.greeting?.item.id);
      stream = next;
    }
  }

  #onBatch(batch: Batch): void {
    const last = batch.items.at(-1);
    if (this.isStopped || last === undefined) return;
    this.link = batch.link;
    this.#lastId = idOf(last) || this.#lastId;
    this.#isEndUnread = last.event === "closed";
    this.#unreadBytes += batch.bytes;
    this.#batches.push(batch);
    this.#changed.notify();
  }

  /** Marks an ordered message that has come before, as when a crashed node was further ahead. */
  #markRepeat(data: Arrival["data"], position: number): void {
    this.#positions ??= new Map();
    const positions = this.#positions;
    const highest = positions.get(data.role) ?? -1;
    positions.delete(data.role);
    positions.set(data.role, Math.max(highest, position));
    if (position <= highest) data.redelivered = true;
    if (positions.size > ORDERED_ROLES_MAX) positions.delete(positions.keys().next().value);
  }

  #finishBatch(): void {
    const batch = this.#batches.shift() as Batch;
    this.#taken = 0;
    this.#unreadBytes -= batch.bytes;
    if (this.#isEndUnread && this.#batches.length === 0) {
      this.#isEndUnread = false;
      this.#changed.notify();
    }
    this.#owed.bytes += batch.bytes;
    if (this.#owed.bytes < GRANT_BYTES_MIN) return;
    batch.grant(this.#owed);
    this.#owed = { bytes: 0, slots: 0 };
    this.#changed.notify();
    void this.#release();
  }

  /** Notes a taken event. Only a message is worth a timer and a call of its own. */
  #releaseSoon({ id, data }: Arrival, link: Link): void {
    if (!id || link.isVisitor) return;
    this.#unreleased = { id, link };
    if (this.#cancelRelease === undefined && data.payload !== undefined) {
      this.#cancelRelease = afterIfAlive(RELEASE_AFTER_MS, () => void this.#release());
    }
  }

  /** Lets the node forget the taken events, which it retains in case this reader resumes. */
  async #release(): Promise<void> {
    const last = this.#unreleased;
    this.#unreleased = undefined;
    this.#cancelRelease?.();
    this.#cancelRelease = undefined;
    if (this.#releasePath === undefined || last === undefined) return;
    try {
      await this.#caller.call({
        method: "POST",
        path: this.#releasePath,
        query: { upto: last.id },
        patienceMs: 0,
        kind: "unlimited",
        via: last.link,
        isUnhurried: () => true,
        signal: this.closed,
      });
    } catch (error) {
      // The token may not confirm. After any other error, the next call covers these events.
      if (error instanceof RolecastError && error.status === 403) this.#releasePath = undefined;
    }
  }

  /** Completes an event with its payload, or with the `problem` that kept it from coming. */
  async #fetchPayload(data: Item, via: Link): Promise<void> {
    this.#isFetching = true;
    try {
      const { body } = await this.#caller.call({
        method: "GET",
        // The path before the number is that of the node's public URL, which need not be ours.
        path: `/v1/payloads/${String(data.payload_at).split("/").at(-1)}`,
        timeoutMs: PAYLOAD_SILENCE_MS_MAX,
        patienceMs: 0,
        kind: "unlimited",
        via,
        signal: this.closed,
      });
      if ((data.bytes ?? body.length) === body.length) data.payload = body;
      else data.problem = `only ${body.length} bytes of its payload came`;
    } catch (error) {
      data.problem = `its payload could not be fetched: ${describe(error)}`;
    }
    delete data.payload_at;
    this.#isFetching = false;
    this.#changed.notify();
  }
}

function idOf({ id }: Item): string {
  return typeof id === "string" ? id : "";
}
