/** One HTTP request and its response, with a watchdog and errors that say what may have arrived. */

import { describe, MayHaveArrived, NotSent, Unreachable } from "./errors.js";
import type { Body } from "./payload.js";
import { fetchOptions, isConnectFailure, type NetworkCause, process } from "./runtime.js";
import { afterSilence, onAbort } from "./time.js";

/** What an exchange sends. */
export interface HttpRequest {
  method: string;
  url: string;
  headers: Record<string, string>;
  body: Body | undefined;
  /** After how long without progress the connection counts as broken. */
  silenceMs: number;
  signal: AbortSignal | undefined;
}

/** `fetch` does not report how far an upload is, so it gets the time that 100 kB/s would take. */
const UPLOAD_BYTES_PER_MS = 100;
const BROWSER_HINT =
  "does the node run with --http-allow-origin for this page? Over HTTP/1.1, a browser opens " +
  "only six connections to a host for all its tabs, and each stream takes one";

/** A request with its response. It holds a connection until its body has ended or `close`. */
export class Exchange {
  status = 0;
  headers = new Headers();
  readonly #request: HttpRequest;
  readonly #abort = new AbortController();
  readonly #unsubscribe: () => void;
  #reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  #stopWatchdog = () => {};
  #isSilent = false;
  #hasEnded = false;
  #uploadFailure: MayHaveArrived | undefined;

  private constructor(request: HttpRequest) {
    this.#request = request;
    this.#unsubscribe = onAbort(request.signal, () => this.#abort.abort());
  }

  /** Sends a request, and waits for the head of its response. */
  static async open(request: HttpRequest): Promise<Exchange> {
    const exchange = new Exchange(request);
    await exchange.#send();
    return exchange;
  }

  /** Reads the next piece of the body, or undefined at its end. */
  async read(): Promise<Uint8Array | undefined> {
    this.#startWatchdog(0);
    try {
      const piece = (await this.#reader?.read())?.value;
      if (piece === undefined) {
        this.#hasEnded = true;
        this.close();
      }
      return piece;
    } catch (error) {
      throw this.#fail(error);
    } finally {
      this.#stopWatchdog();
    }
  }

  /** Reads the whole body. A truncated one is an error. */
  async readAll(): Promise<Uint8Array> {
    const pieces: Uint8Array[] = [];
    for (let piece = await this.read(); piece; piece = await this.read()) pieces.push(piece);
    const whole = new Uint8Array(pieces.reduce((length, piece) => length + piece.length, 0));
    let at = 0;
    for (const piece of pieces) {
      whole.set(piece, at);
      at += piece.length;
    }
    return whole;
  }

  /** Closes the connection, unless the response has ended and the connection can be reused. */
  close(): void {
    this.#unsubscribe();
    if (!this.#hasEnded) this.#abort.abort();
  }

  async #send(): Promise<void> {
    const { method, url, headers, body } = this.#request;
    const init = { ...fetchOptions, ...this.#upload(), method, headers };
    this.#startWatchdog((body?.length ?? 0) / UPLOAD_BYTES_PER_MS);
    try {
      const response = await fetch(url, { ...init, signal: this.#abort.signal });
      this.status = response.status;
      this.headers = response.headers;
      this.#reader = response.body?.getReader();
    } catch (error) {
      throw this.#fail(error);
    } finally {
      this.#stopWatchdog();
    }
  }

  /** Returns the options of `fetch` for the body. A redirect is never followed. */
  #upload(): RequestInit & { duplex?: "half" } {
    const data = this.#request.body?.data;
    if (data === undefined || !(Symbol.asyncIterator in data)) {
      return { body: (data ?? null) as BodyInit | null, redirect: "manual" };
    }
    const pieces = data[Symbol.asyncIterator]();
    const body = new ReadableStream<Uint8Array>({
      pull: async (controller) => {
        const { done, value } = await pieces.next().catch((cause) => {
          const message = `the payload could not be read to its end: ${describe(cause)}`;
          this.#uploadFailure = new MayHaveArrived(message, { type: "unreadable", cause });
          throw cause;
        });
        if (this.status === 0 && !this.#abort.signal.aborted) this.#startWatchdog(0);
        if (done) controller.close();
        else
          controller.enqueue(typeof value === "string" ? new TextEncoder().encode(value) : value);
      },
      cancel: async () => {
        await pieces.return?.();
      },
    });
    // With any other mode, `fetch` keeps a copy of the whole stream.
    return { body, duplex: "half", redirect: "error" };
  }

  #startWatchdog(extraMs: number): void {
    this.#stopWatchdog();
    this.#stopWatchdog = afterSilence(this.#request.silenceMs + extraMs, () => {
      this.#isSilent = true;
      this.#abort.abort();
    });
  }

  /** Closes the connection, and returns what to throw. */
  #fail(error: unknown): unknown {
    this.close();
    const { method, url, signal, silenceMs } = this.#request;
    if (signal?.aborted) return signal.reason;
    if (this.#uploadFailure) return this.#uploadFailure;
    const { origin } = new URL(url);
    const cause: NetworkCause = (error as { cause?: NetworkCause } | undefined)?.cause ?? {};
    if (cause.message === "bad port") {
      const message = `fetch refuses the port of ${origin}: give the node another one with --http`;
      return new NotSent(message, { type: "blocked-port", cause: error });
    }
    const why = this.#isSilent
      ? `it was silent for ${Math.round(silenceMs)} ms`
      : cause.message || cause.code || describe(error);
    // A browser does not say why a call has failed, but a GET delivers nothing in any case.
    const isBrowserLookup = process === undefined && method === "GET" && this.status === 0;
    if (isConnectFailure(cause) || isBrowserLookup) {
      const hint = isBrowserLookup
        ? BROWSER_HINT
        : "is a node running there? `rolecast dev` starts one";
      const message = `cannot connect to ${origin} (${why}); ${hint}`;
      return new Unreachable(message, { type: "unreachable", cause: error });
    }
    const message = `the connection to ${origin} broke (${why}); what was sent may have arrived`;
    return new MayHaveArrived(message, { type: "cut-off", cause: error });
  }
}
