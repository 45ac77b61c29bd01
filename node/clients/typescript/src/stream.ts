/** The async iterator through which a program reads messages or events. */

import type { Arrival, Source } from "./event-reader.js";
import { type Abortable, CLOSE_WITHIN_MS, Condition, onAbort } from "./time.js";
import { duePause, noteBusy } from "./turns.js";

/** Something that `Mesh.close` has to close. */
export interface Closable {
  close(): Promise<void>;
}

/**
 * `handling`: the body of a loop has an item.
 * `pausing`: the program has asked for the next item, and the source does not know that yet.
 */
type State = "idle" | "handling" | "pausing";

/**
 * Messages or events as they arrive, for `for await`. It reconnects and resumes by itself.
 *
 * An open stream keeps the process alive. Leaving the loop closes it, as does `await using`.
 */
export class Stream<T> implements AsyncIterableIterator<T>, AsyncDisposable {
  readonly #source: Source;
  readonly #convert: (arrival: Arrival) => T | undefined;
  readonly #registry: Set<Closable>;
  readonly #signal: AbortSignal | undefined;
  readonly #entry: Closable = { close: () => this.#drain() };
  readonly #changed = new Condition();
  #unsubscribe = () => {};
  #hasLoop = false;
  /** The latest read, until it has ended. */
  #reading: Abortable | undefined;
  #state: State = "idle";
  #endsAfterItem = false;
  #closing: Promise<void> | undefined;

  private constructor(
    source: Source,
    convert: (arrival: Arrival) => T | undefined,
    registry: Set<Closable>,
    signal: AbortSignal | undefined,
  ) {
    this.#source = source;
    this.#convert = convert;
    this.#registry = registry;
    this.#signal = signal;
  }

  /** Opens a stream, which is in `registry` until it is closed. Programs call `Mesh.listen`. */
  static async open<T>(
    source: Source,
    convert: (arrival: Arrival) => T | undefined,
    registry: Set<Closable>,
    signal: AbortSignal | undefined,
  ): Promise<Stream<T>> {
    const stream = new Stream(source, convert, registry, signal);
    registry.add(stream.#entry);
    try {
      await source.open(signal);
    } catch (error) {
      await stream.return();
      throw error;
    }
    if (stream.#closing === undefined) {
      stream.#unsubscribe = onAbort(signal, () => void stream.return());
    }
    return stream;
  }

  /**
   * Waits for the next item. Aborting this one read loses nothing, and leaves the stream open.
   *
   * With `program`, it rejects with a `TypeError` while another read is waiting.
   */
  async next({ signal }: Abortable = {}): Promise<IteratorResult<T, undefined>> {
    if (this.#reading && !this.#reading.signal?.aborted) this.#refuseSecondReader();
    let mayTake = this.#reading === undefined && signal === undefined;
    const reading = { signal };
    this.#reading = reading;
    try {
      if (this.#endsAfterItem) void this.#end(true);
      this.#enter("pausing");
      for (let pause = duePause(); pause; pause = duePause()) await pause;
      this.#enter("idle");
      for (;;) {
        if (!mayTake) await this.#source.ready(signal);
        const value = this.#take();
        if (value !== undefined) return { done: false, value };
        if (this.#source.isStopped) break;
        mayTake = false;
      }
    } catch (error) {
      // `for await` does not call `return` after a read has failed.
      if (!signal?.aborted) await this.return();
      throw error;
    } finally {
      if (this.#reading === reading) this.#reading = undefined;
    }
    // A program that exits after its loop must not cut the hand-back short.
    await this.return();
    this.#signal?.throwIfAborted();
    return { done: true, value: undefined };
  }

  /**
   * Ends the stream, and releases its role, or with `program` hands over to the next listener.
   *
   * With `program`, it acknowledges the last message that the program has taken. If the body
   * of a `for await` still has that message, this resolves at once, and the stream ends when the
   * body does. A unique role is also kept until then.
   */
  close(): Promise<void> {
    if (!this.#isHeldForBody()) return this.#end(true);
    this.#endsAfterItem = true;
    return this.#closing ?? Promise.resolve();
  }

  /**
   * Closes the stream when a loop is left. The loop may have thrown, so with `program` its
   * last message is not acknowledged, and goes to the next listener.
   */
  async return(): Promise<IteratorResult<T, undefined>> {
    const closing = this.#end(false);
    this.#enter("idle");
    await closing;
    return { done: true, value: undefined };
  }

  /** Returns the stream itself, which can be read only once. With `program`, a second loop throws. */
  [Symbol.asyncIterator](): this {
    if (this.#hasLoop) this.#refuseSecondReader();
    this.#hasLoop = true;
    return this;
  }

  /** Closes the stream as {@link Stream.return} does. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.#end(false);
  }

  #refuseSecondReader(): void {
    if (!this.#source.confirms || this.#closing !== undefined) return;
    throw new TypeError(
      "a stream of a Mesh with program allows one loop and one read at a time: a read acknowledges the " +
        "previous message, which may be unfinished; to handle several at once, use work with atOnce",
    );
  }

  #take(): T | undefined {
    const arrival = this.#source.take();
    const value = arrival && this.#convert(arrival);
    if (value === undefined) return undefined;
    if (this.#hasLoop) this.#enter("handling");
    noteBusy();
    return value;
  }

  /** Closes the stream for `Mesh.close`, which confirms only what the program has finished. */
  async #drain(): Promise<void> {
    this.#endsAfterItem = true;
    if (!this.#isHeldForBody()) void this.#end(false);
    await this.#changed.until(() => this.#state !== "handling", undefined, CLOSE_WITHIN_MS);
    await this.#end(false);
  }

  #isHeldForBody(): boolean {
    return this.#state === "handling" && this.#source.isHeldForEvent;
  }

  #enter(state: State): void {
    this.#state = state;
    this.#changed.notify();
  }

  #end(isHandled: boolean): Promise<void> {
    this.#unsubscribe();
    this.#closing ??= this.#source
      .close(isHandled || this.#state === "pausing")
      .finally(() => this.#registry.delete(this.#entry));
    return this.#closing;
  }
}
