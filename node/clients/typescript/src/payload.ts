/** Payloads: how a program's values are sent, and how received bytes are read. */

import { allocate, bytesOf, NO_BYTES, piecesOf, textOf } from "./bytes.js";
import { describe, MayHaveArrived } from "./errors.js";
import { listHeaders, type MessageHeaders } from "./headers.js";
import { encoder, tagOf } from "./runtime.js";

/**
 * What a message, a reply, a job or a result carries.
 *
 * Text, bytes, a `Blob` and a stream are sent as they are, and `undefined` as no bytes.
 * Any other value is sent as JSON.
 */
export type Payload =
  | string
  | ArrayBuffer
  | ArrayBufferView
  | Blob
  | ReadableStream<Uint8Array>
  | AsyncIterable<Uint8Array | string>
  | object
  | number
  | boolean
  | null
  | undefined;

/** A payload in the node's JSON, or in a batch. */
export interface WirePayload {
  payload?: string | Uint8Array;
  payload_hex?: string;
}

/** An encoded payload with its headers. */
export interface Body {
  data: Uint8Array | Blob | AsyncIterable<Uint8Array | string>;
  /** Undefined for a stream, which can be sent only once. */
  length: number | undefined;
  headers: [name: string, value: string][];
}

/** Marks a value to be sent as JSON. Only a string needs this, which is otherwise sent as text. */
export function json(value: unknown): Payload {
  return { toJSON: () => value };
}

/** Something that has arrived with a payload. */
export class Received {
  #content: string | Uint8Array;

  constructor(content: string | Uint8Array) {
    this.#content = content;
  }

  /** The payload's bytes. */
  get payload(): Uint8Array {
    if (typeof this.#content === "string") this.#content = encoder.encode(this.#content);
    return this.#content;
  }

  /** Decodes the payload as UTF-8, and replaces invalid bytes as `Response.text` does. */
  text(): string {
    return typeof this.#content === "string" ? this.#content : textOf(this.#content);
  }

  /** Parses the payload as JSON, or throws a `SyntaxError`. Nothing checks that it is a `T`. */
  // biome-ignore lint/suspicious/noExplicitAny: This is the type of `JSON.parse` and `Response.json`.
  json<T = any>(): T {
    return JSON.parse(this.text());
  }
}

/** Encodes a payload. It throws a `TypeError` for a value that JSON cannot encode. */
export function bodyOf(
  payload: unknown,
  options: { headers?: MessageHeaders | undefined; group?: string | undefined } = {},
): Body {
  const raw = rawDataOf(payload);
  const data = raw ?? encodeJson(payload);
  const headers = listHeaders(options.headers, raw === undefined, options.group);
  if (ArrayBuffer.isView(data)) return { data, length: data.length, headers };
  return { data, length: Symbol.asyncIterator in data ? undefined : data.size, headers };
}

/** Returns a body that shares the program's bytes, and so has to be used before the call returns. */
export function borrowedBodyOf(view: ArrayBufferView): Body {
  return { data: viewOf(view), length: view.byteLength, headers: [] };
}

/** Returns the text or the bytes of a payload in the node's JSON. */
export function contentOf(wire: WirePayload): string | Uint8Array {
  const hex = wire.payload_hex;
  if (hex === undefined) return wire.payload ?? "";
  const digit = (at: number) => (hex.charCodeAt(at) & 15) + (hex.charCodeAt(at) >> 6) * 9;
  const bytes = new Uint8Array(hex.length / 2);
  for (let at = 0; at < bytes.length; at++) bytes[at] = digit(2 * at) * 16 + digit(2 * at + 1);
  return bytes;
}

/** Yields the bytes of a body as its source gives them. */
export async function* chunksOf(data: Body["data"]): AsyncGenerator<Uint8Array, void> {
  if (ArrayBuffer.isView(data)) return yield data;
  try {
    for await (const chunk of Symbol.asyncIterator in data ? data : piecesOf(data.stream())) {
      if (typeof chunk === "string") yield bytesOf(chunk);
      else if (ArrayBuffer.isView(chunk)) yield viewOf(chunk);
      else throw new TypeError("a stream has to give text or bytes");
    }
  } catch (cause) {
    const message = `the payload could not be read to its end: ${describe(cause)}`;
    throw new MayHaveArrived(message, { type: "unreadable", cause });
  }
}

/** Returns the bytes of any typed array, without copying them. */
export function viewOf(view: ArrayBufferView): Uint8Array {
  if (view instanceof Uint8Array) return view;
  return new Uint8Array(view.buffer, view.byteOffset, view.byteLength);
}

/** Encodes the JSON of a call's arguments, which has no message headers. */
export function documentOf(value: object): Body {
  return bodyOf(JSON.stringify(value));
}

function rawDataOf(payload: unknown): Body["data"] | undefined {
  if (payload === undefined) return NO_BYTES;
  if (typeof payload === "string") return bytesOf(payload);
  if (typeof payload !== "object" || payload === null) return undefined;
  if (ArrayBuffer.isView(payload)) {
    // Bytes are copied, because they are sent later and the caller may reuse its buffer.
    const copy = allocate(payload.byteLength);
    copy.set(viewOf(payload));
    return copy;
  }
  const tag = tagOf(payload);
  if (tag === "ArrayBuffer") return rawDataOf(new Uint8Array(payload as ArrayBuffer));
  if (tag === "Blob" || tag === "File") return payload as Blob;
  if (tag === "ReadableStream") return piecesOf(payload as ReadableStream<Uint8Array>);
  if (tag === "Promise") throw new TypeError("a payload cannot be a promise: await it");
  if (Symbol.asyncIterator in payload) {
    // An error of a Node.js stream that nothing reads yet would end the process. Reading repeats it.
    (payload as { on?(event: "error", listener: () => void): void }).on?.("error", () => {});
    return payload as AsyncIterable<Uint8Array | string>;
  }
  return undefined;
}

function encodeJson(value: unknown): Uint8Array {
  const text: string | undefined = JSON.stringify(value);
  if (text === undefined) throw new TypeError(`JSON cannot encode this ${typeof value}`);
  if (text.includes("null") || text.includes("{}")) checkJson(value);
  return bytesOf(text);
}

/** Refuses the values that `JSON.stringify` silently writes as `null` or `{}`. */
function checkJson(given: unknown): void {
  const toJSON = (given as { toJSON?: unknown } | null | undefined)?.toJSON;
  const value: unknown = typeof toJSON === "function" ? toJSON.call(given) : given;
  if (typeof value === "number" && !Number.isFinite(value)) {
    throw new TypeError(`JSON cannot encode ${value}`);
  }
  if (typeof value !== "object" || value === null) return;
  const items = Array.isArray(value) ? value : Object.values(value);
  const isPlain = ["Object", "Array"].includes(tagOf(value)) || ArrayBuffer.isView(value);
  if (items.length === 0 && !isPlain) {
    throw new TypeError(`JSON cannot encode this ${tagOf(value)}`);
  }
  for (const item of items) checkJson(item);
}
