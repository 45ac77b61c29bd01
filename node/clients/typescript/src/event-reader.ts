/** Reads an event stream on demand, over as many connections as it takes. */

import type { Call, Caller, Query } from "./caller.js";
import { describe, foreign, MayHaveArrived, parseObject } from "./errors.js";
import { EventParser } from "./event-parser.js";
import type { Exchange } from "./exchange.js";
import { Retry } from "./retry.js";
import { watchPage } from "./runtime.js";
import { Condition, sleep } from "./time.js";

/** An event with its parsed data. */
export interface Arrival {
  name: string;
  data: Record<string, unknown>;
  id: string;
  /** The payload that was fetched from `payload_at`. */
  fetched?: Uint8Array;
}

/** Where a stream gets its events. */
export interface Source {
  /** Whether a read acknowledges the event before it. */
  readonly confirms: boolean;
  /** Whether `close` would confirm the last event, or release the role under which it came. */
  readonly isHeldForEvent: boolean;
  /** Waits until the node has opened the stream. */
  open(signal?: AbortSignal): Promise<void>;
  /** Returns the next event, or undefined after `close`. An aborted read loses nothing. */
  next(signal?: AbortSignal): Promise<Arrival | undefined>;
  /** Ends the stream. `isHandled` says whether the program has finished its last event. */
  close(isHandled: boolean): Promise<void>;
}

/** The node sends a heartbeat every 4 s. */
const SILENCE_MS_MAX = 20_000;
/** The sender of a streamed payload may pause for 30 s. */
const PAYLOAD_SILENCE_MS_MAX = 35_000;

/** The events of one resource. It reads from the node only while the program waits for an event. */
export class EventReader implements Source {
  readonly confirms = false;
  readonly isHeldForEvent = false;
  readonly #caller: Caller;
  readonly #call: Call;
  readonly #retry: Retry;
  readonly #closing = new AbortController();
  readonly #changed = new Condition();
  #connection: { exchange: Exchange; parser: EventParser } | undefined;
  /** Aborts the connection when the reader is closed, or while the visitor is on another page. */
  #wanted = new AbortController();
  #isConnecting = false;
  #lastId = "";
  /** The events that the program has not taken, the next one last. */
  #ready: Arrival[] = [];
  /** Whether a read or a fetch is in flight. It continues when its reader is cancelled. */
  #isBusy = false;
  #failure: { error: unknown } | undefined;

  constructor(caller: Caller, path: string, query: Query, patienceMs: number) {
    this.#caller = caller;
    this.#call = { method: "GET", path, query };
    this.#retry = new Retry(patienceMs, (error) =>
      caller.warn(`the stream of ${path} waits for its node: ${error.message}`),
    );
    // A page in the back/forward cache would keep one of the browser's six connections.
    watchPage(
      () => this.#suspend(),
      () => this.#resume(),
      this.closed,
    );
  }

  /** Aborts when the reader is closed or has failed. */
  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  /** Whether a request is in flight or open, so that the node may yet send something. */
  get isConnected(): boolean {
    return this.#isConnecting || this.#connection !== undefined;
  }

  async open(signal?: AbortSignal): Promise<void> {
    await this.peek(signal);
  }

  /** Waits for the next event, and leaves it in line. */
  async peek(signal?: AbortSignal): Promise<Arrival | undefined> {
    while (!this.#isSettled()) await this.#advance(signal);
    return this.#head();
  }

  async next(signal?: AbortSignal): Promise<Arrival | undefined> {
    signal?.throwIfAborted();
    while (!this.#isSettled()) await this.#advance(signal);
    return this.#head() && this.#ready.pop();
  }

  /** Ends the stream with an error, which every later read throws. */
  fail(error: unknown): void {
    if (!this.closed.aborted) this.#failure = { error };
    this.disconnect();
  }

  /** Ends the stream, and any read that is waiting. */
  disconnect(): void {
    this.#closing.abort();
    this.#wanted.abort();
    this.#ready = [];
    this.#changed.notify();
  }

  async close(): Promise<void> {
    this.disconnect();
  }

  #suspend(): void {
    this.#wanted.abort();
    this.#connection = undefined;
  }

  #resume(): void {
    if (this.#wanted.signal.aborted) this.#wanted = new AbortController();
    this.#changed.notify();
  }

  /** Says whether a read can return without waiting. */
  #isSettled(): boolean {
    const head = this.#ready.at(-1);
    return this.closed.aborted || (head !== undefined && head.data.payload_at === undefined);
  }

  #head(): Arrival | undefined {
    if (this.#failure) throw this.#failure.error;
    return this.closed.aborted ? undefined : this.#ready.at(-1);
  }

  /** Starts a read or a fetch unless one is in flight, and waits for its end. */
  #advance(signal: AbortSignal | undefined): Promise<void> {
    if (!this.#isBusy) {
      this.#isBusy = true;
      const head = this.#ready.at(-1);
      void (head === undefined ? this.#read() : this.#fetchPayload(head))
        .catch((error) => this.fail(error))
        .finally(() => {
          this.#isBusy = false;
          this.#changed.notify();
        });
    }
    return this.#changed.until(() => !this.#isBusy || this.closed.aborted, signal);
  }

  async #read(): Promise<void> {
    const { signal } = this.#wanted;
    if (signal.aborted) {
      return this.#changed.until(() => !this.#wanted.signal.aborted || this.closed.aborted);
    }
    try {
      this.#connection ??= await this.#connect(signal);
      const { exchange, parser } = this.#connection;
      const piece = await exchange.read();
      if (piece === undefined) {
        throw new MayHaveArrived("the node ended the stream", { type: "cut-off" });
      }
      const events = parser.feed(piece);
      this.#lastId = events.at(-1)?.id ?? this.#lastId;
      this.#ready = events
        .map(({ name, data, id }) => ({ name, id, data: parseObject(data) ?? { data } }))
        .reverse();
    } catch (error) {
      this.#connection?.exchange.close();
      this.#connection = undefined;
      if (!signal.aborted) await sleep(this.#retry.pauseForNode(error), signal);
    }
  }

  async #connect(signal: AbortSignal): Promise<{ exchange: Exchange; parser: EventParser }> {
    const headers: Record<string, string> = { accept: "text/event-stream" };
    if (this.#lastId) headers["last-event-id"] = this.#lastId;
    this.#isConnecting = true;
    try {
      const exchange = await this.#caller.open({ ...this.#call, headers, signal }, SILENCE_MS_MAX);
      if (!exchange.headers.get("content-type")?.startsWith("text/event-stream")) {
        exchange.close();
        throw foreign("it sends no events");
      }
      this.#retry.noteSuccess();
      return { exchange, parser: new EventParser(this.#lastId) };
    } finally {
      this.#isConnecting = false;
    }
  }

  /** Completes an event with its payload, or with the `problem` that kept it from coming. */
  async #fetchPayload(arrival: Arrival): Promise<void> {
    const { payload_at: url, ...data } = arrival.data;
    try {
      const { body } = await this.#caller.call({
        method: "GET",
        // The path before the number is that of the node's public URL, which need not be ours.
        path: `/v1/payloads/${String(url).split("/").at(-1)}`,
        timeoutMs: PAYLOAD_SILENCE_MS_MAX,
        patienceMs: 0,
        kind: "own",
        signal: this.closed,
      });
      if ((data.bytes ?? body.length) === body.length) arrival.fetched = body;
      else data.problem = `only ${body.length} bytes of its payload came`;
    } catch (error) {
      data.problem = `its payload could not be fetched: ${describe(error)}`;
    }
    arrival.data = data;
  }
}
