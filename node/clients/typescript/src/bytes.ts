/** Short-lived bytes. They share slabs, because an `ArrayBuffer` costs as much as a whole call. */

import { decoder, encoder } from "./runtime.js";

export const NO_BYTES: Uint8Array = new Uint8Array();

const SLAB_BYTES = 16 << 10;
/** UTF-8 has at most this many bytes for each unit of UTF-16. */
const BYTES_PER_UNIT = 3;

let slab = new ArrayBuffer(0);
let slabUsed = SLAB_BYTES;

/** Returns zeroed bytes, which must not reach the program: their buffer has other data too. */
export function allocate(length: number): Uint8Array {
  if (length > SLAB_BYTES / 2) return new Uint8Array(length);
  if (slabUsed + length >= SLAB_BYTES) {
    slab = new ArrayBuffer(SLAB_BYTES);
    slabUsed = 0;
  }
  slabUsed += length;
  return new Uint8Array(slab, slabUsed - length, length);
}

/** Encodes text as UTF-8, in a slab if it is short. */
export function bytesOf(text: string): Uint8Array {
  if (text.length * BYTES_PER_UNIT > SLAB_BYTES / 2) return encoder.encode(text);
  const room = allocate(text.length * BYTES_PER_UNIT);
  const { written } = encoder.encodeInto(text, room);
  slabUsed -= room.length - written;
  return room.subarray(0, written);
}

/** Decodes UTF-8, and keeps a byte order mark. */
export function textOf(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** Joins pieces, by default in a buffer of their own. */
export function concat(
  pieces: Uint8Array[],
  make = (length: number): Uint8Array => new Uint8Array(length),
): Uint8Array {
  const whole = make(pieces.reduce((length, piece) => length + piece.length, 0));
  let at = 0;
  for (const piece of pieces) {
    whole.set(piece, at);
    at += piece.length;
  }
  return whole;
}

/** Reads a stream to its end. */
export async function readAll(stream: AsyncIterable<Uint8Array>): Promise<Uint8Array> {
  const pieces = [];
  for await (const piece of stream) pieces.push(piece);
  return concat(pieces);
}

/** Iterates over a web stream, which not every browser can do by itself. */
export async function* piecesOf<T>(stream: ReadableStream<T> | null): AsyncGenerator<T, void> {
  if (stream === null) return;
  const reader = stream.getReader();
  try {
    for (let read = await reader.read(); !read.done; read = await reader.read()) yield read.value;
  } finally {
    reader.cancel().catch(() => {});
  }
}
