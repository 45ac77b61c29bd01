/** Reads a stream of events, over as many connections as it takes. */

import type { Batch, Call, Query } from "./call.js";
import type { Caller } from "./caller.js";
import { Confirmer } from "./confirmer.js";
import { describe } from "./errors.js";
import { Fifo } from "./fifo.js";
import type { Credit, Item } from "./frames.js";
import type { Link } from "./link.js";
import { type MoveHooks, moveWhenLeft, OpenStream } from "./move.js";
import { Repeats } from "./repeats.js";
import { Retry } from "./retry.js";
import { Condition } from "./time.js";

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
  /** The parameters that a visitor leaves out. */
  holderQuery?: Query;
  hooks?: MoveHooks;
}

/** What a reader may have unread, with a slot for each message. */
const WINDOW: Credit = { bytes: 8 << 20, slots: 65_536 };
const GRANT_BYTES_MIN = 128 << 10;
/** The sender of a streamed payload may pause for 30 s. */
const PAYLOAD_SILENCE_MS_MAX = 35_000;

/** The events of one resource. It grants credit only as fast as the program takes them. */
export class EventReader implements Source {
  readonly confirms = false;
  readonly isHeldForEvent = false;
  /** Where the latest events came from. */
  link: Link | undefined;
  /** Whether it has to resume at the same node, which has its lock. */
  needsNode = false;
  /** The id with which the stream has begun at its present node. */
  greetingId: string | undefined;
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
  readonly #confirmer: Confirmer;
  readonly #repeats = new Repeats();

  constructor(
    caller: Caller,
    path: string,
    query: Query,
    patienceMs: number,
    options: ReaderOptions = {},
  ) {
    this.#hooks = options.hooks;
    this.#caller = caller;
    const { headers = {}, holderQuery } = options;
    const isAwaited = (query.slow ?? holderQuery?.slow) === "wait";
    this.#confirmer = new Confirmer(caller, this, path.replace(/messages$/, "ack"), isAwaited);
    const retry = new Retry(patienceMs, (error) =>
      caller.warnOfOutage(`the stream of ${path} waits for its node: ${error.message}`),
    );
    this.#follow({ method: "GET", path, query, holderQuery, headers }, retry).catch((error) =>
      this.fail(error),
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

  /** Says whether the node that sends the stream now knows this event. */
  isOfPresentNode(id: string): boolean {
    return this.greetingId !== undefined && readerOf(id) === readerOf(this.greetingId);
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
    const { kind } = arrival.data;
    this.#repeats.mark(arrival.data);
    if (kind === "request" || kind === "single") this.#owed.slots++;
    const batch = this.#batches.peek() as Batch;
    if (++this.#taken === batch.items.length) this.#finishBatch();
    return arrival;
  }

  /** Tells the node that the program has this event and those before it. */
  confirm({ id, data, link }: Arrival): void {
    if (!id || link?.isVisitor) return;
    // The sender of a request waits for the reply instead.
    this.#confirmer.note(id, this.#batches.length === 0 && data.kind !== "request");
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
    for (let stream = first; ;) {
      stream.receiveWith(onBatch);
      const next = call.path.endsWith("/messages")
        ? await moveWhenLeft(this.#caller, call, WINDOW, stream, this.#hooks)
        : undefined;
      if (next === undefined) return stream.ended;
      stream = next;
    }
  }

  #onBatch(batch: Batch): void {
    const last = batch.items.at(-1);
    if (this.isStopped || last === undefined) return;
    this.link = batch.link;
    const greeting = batch.items.slice(0, 2).find(({ event }) => event === "holding");
    if (greeting && !this.isOfPresentNode(idOf(greeting))) this.greetingId = idOf(greeting);
    this.#lastId = idOf(last) || this.#lastId;
    this.#isEndUnread = last.event === "closed";
    this.#unreadBytes += batch.bytes;
    this.#batches.push(batch);
    this.#changed.notify();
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
    this.#confirmer.flush();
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
    if (data.problem !== undefined) await this.#confirmer.reportUnread(idOf(data));
    delete data.payload_at;
    this.#isFetching = false;
    this.#changed.notify();
  }
}

function idOf({ id }: Item): string {
  return typeof id === "string" ? id : "";
}

function readerOf(id: string): string {
  return id.slice(0, id.lastIndexOf("-") + 1);
}
