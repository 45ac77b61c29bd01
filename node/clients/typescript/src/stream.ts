/** The async iterator through which a program reads messages or events. */

import type { Arrival, Source } from "./event-reader.js";
import { type Abortable, onAbort } from "./time.js";

/** Something that `Mesh.close` has to close. */
export interface Closable {
  close(): Promise<void>;
}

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
  #unsubscribe = () => {};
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
    registry.add(stream);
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

  /** Waits for the next item. Aborting this one read loses nothing, and leaves the stream open. */
  async next(options: Abortable = {}): Promise<IteratorResult<T, undefined>> {
    for (;;) {
      const arrival = await this.#read(options.signal);
      if (arrival === undefined) {
        // A program that exits after its loop must not cut the hand-back short.
        await this.return();
        this.#signal?.throwIfAborted();
        return { done: true, value: undefined };
      }
      const value = this.#convert(arrival);
      if (value !== undefined) return { done: false, value };
    }
  }

  /**
   * Ends the stream, and leaves its unread messages to the role's next listener.
   *
   * With `slow: "wait"`, it acknowledges the last message that the program has taken.
   */
  close(): Promise<void> {
    return this.#end(true);
  }

  /**
   * Closes the stream when a loop is left. The loop may have thrown, so with `slow: "wait"` its
   * last multicast is not acknowledged, and goes to the next listener.
   */
  async return(): Promise<IteratorResult<T, undefined>> {
    await this.#end(false);
    return { done: true, value: undefined };
  }

  /** Returns the stream itself, which can be read only once. */
  [Symbol.asyncIterator](): this {
    return this;
  }

  /** Closes the stream as {@link Stream.return} does. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.#end(false);
  }

  async #read(signal: AbortSignal | undefined): Promise<Arrival | undefined> {
    try {
      return await this.#source.next(signal);
    } catch (error) {
      // `for await` does not call `return` after a read has failed.
      if (!signal?.aborted) await this.return();
      throw error;
    }
  }

  #end(isHandled: boolean): Promise<void> {
    this.#unsubscribe();
    this.#closing ??= this.#source.close(isHandled).finally(() => this.#registry.delete(this));
    return this.#closing;
  }
}
