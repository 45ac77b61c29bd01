/** Payloads: how a program's values are sent, and how received bytes are read. */

import { listHeaders, type MessageHeaders } from "./headers.js";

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

/** A payload in the node's JSON. */
export interface WirePayload {
  payload?: string;
  payload_hex?: string;
}

/** An encoded payload with its headers. */
export interface Body {
  data: Uint8Array | Blob | AsyncIterable<Uint8Array | string>;
  /** Undefined for a stream, which can be sent only once. */
  length: number | undefined;
  headers: [name: string, value: string][];
}

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const strictDecoder = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });
const HEX_DIGITS = encoder.encode("0123456789abcdef");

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
  if (data instanceof Uint8Array) return { data, length: data.length, headers };
  return { data, length: data instanceof Blob ? data.size : undefined, headers };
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

/** Writes bytes as the payload of an item in a batch. */
export function wireOf(bytes: Uint8Array): WirePayload {
  try {
    return { payload: strictDecoder.decode(bytes) };
  } catch {
    const hex = new Uint8Array(2 * bytes.length);
    bytes.forEach((byte, at) => {
      hex[2 * at] = HEX_DIGITS[byte >> 4] as number;
      hex[2 * at + 1] = HEX_DIGITS[byte & 15] as number;
    });
    return { payload_hex: textOf(hex) };
  }
}

/** Decodes UTF-8, and keeps a byte order mark. */
export function textOf(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** Encodes the JSON of a batch or of other arguments, which has no message headers. */
export function documentOf(value: object): Body {
  return bodyOf(JSON.stringify(value));
}

function rawDataOf(payload: unknown): Body["data"] | undefined {
  if (payload === undefined) return new Uint8Array();
  if (typeof payload === "string") return encoder.encode(payload);
  // Bytes are copied, because they are sent later and the caller may reuse its buffer.
  if (payload instanceof ArrayBuffer) return new Uint8Array(payload).slice();
  if (ArrayBuffer.isView(payload)) {
    return new Uint8Array(payload.buffer, payload.byteOffset, payload.byteLength).slice();
  }
  if (payload instanceof Blob) return payload;
  if (typeof payload === "object" && payload !== null && Symbol.asyncIterator in payload) {
    // An error of a Node.js stream that nothing reads yet would end the process. Reading repeats it.
    (payload as { on?(event: "error", listener: () => void): void }).on?.("error", () => {});
    return payload as AsyncIterable<Uint8Array | string>;
  }
  if (payload instanceof ReadableStream) {
    throw new TypeError("this browser cannot send a stream: pass a Blob");
  }
  return undefined;
}

function encodeJson(value: unknown): Uint8Array {
  if (value instanceof Promise) throw new TypeError("a payload cannot be a promise: await it");
  const text: string | undefined = JSON.stringify(value);
  if (text === undefined) throw new TypeError(`JSON cannot encode this ${typeof value}`);
  return encoder.encode(text);
}
