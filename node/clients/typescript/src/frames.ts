/** The frames, heads and batches of the client protocol, which `docs/reference/client-protocol.md` specifies. */

import { allocate, bytesOf, concat, NO_BYTES, textOf } from "./bytes.js";

/** The kinds of frames. */
export const Kind = {
  hello: 1,
  call: 2,
  response: 3,
  batch: 4,
  continuation: 5,
  cancel: 6,
  credit: 7,
  ping: 8,
  pong: 9,
  close: 10,
} as const;
/** The flag in a frame's kind which says that a continuation follows. */
export const MORE = 128;
export const CONTENT_BYTES_MAX = 64 << 10;

/** What the node may send on a stream. */
export interface Credit {
  bytes: number;
  slots: number;
}

/** An event or a job of a batch. */
export interface Item {
  event: string;
  /** An empty one is text, which costs no buffer. */
  payload?: Uint8Array | "";
  [member: string]: unknown;
}

/** The head of a response. */
export interface Head {
  status: number;
  headers: ReadonlyMap<string, string>;
  bytes: Uint8Array;
}

const HEADER_BYTES = 9;
const LINE_FEED = 10;

/** Gathers frames for one message. */
export class FrameWriter {
  length = 0;
  #frames: { kind: number; id: number; head: Uint8Array; body: Uint8Array }[] = [];

  add(kind: number, id: number, head = NO_BYTES, body = NO_BYTES): this {
    this.#frames.push({ kind, id, head, body });
    this.length += HEADER_BYTES + head.length + body.length;
    return this;
  }

  addCredit(id: number, { bytes, slots }: Credit): void {
    const content = allocate(8);
    writeNumber(content, 0, bytes);
    writeNumber(content, 4, slots);
    this.add(Kind.credit, id, content);
  }

  /** Returns the message, and begins the next. */
  take(): Uint8Array {
    const message = allocate(this.length);
    let at = 0;
    for (const { kind, id, head, body } of this.#frames) {
      message[at] = kind;
      writeNumber(message, at + 1, id);
      writeNumber(message, at + 5, head.length + body.length);
      message.set(head, at + HEADER_BYTES);
      message.set(body, at + HEADER_BYTES + head.length);
      at += HEADER_BYTES + head.length + body.length;
    }
    this.#frames = [];
    this.length = 0;
    return message;
  }
}

/** Returns a function that takes bytes, however they are split, and passes whole frames on. */
export function frameReader(
  onFrame: (kind: number, id: number, content: Uint8Array) => void,
): (piece: Uint8Array) => void {
  let rest = NO_BYTES;
  return (piece) => {
    const bytes = rest.length === 0 ? piece : concat([rest, piece]);
    const { buffer, byteOffset } = bytes;
    let at = 0;
    while (at + HEADER_BYTES <= bytes.length) {
      const length = readNumber(bytes, at + 5);
      if (length > CONTENT_BYTES_MAX) throw new RangeError(`a frame has ${length} bytes`);
      if (at + HEADER_BYTES + length > bytes.length) break;
      const content = new Uint8Array(buffer, byteOffset + at + HEADER_BYTES, length);
      onFrame(bytes[at] as number, readNumber(bytes, at + 1), content);
      at += HEADER_BYTES + length;
    }
    rest = at === bytes.length ? NO_BYTES : bytes.subarray(at);
  };
}

/** Returns the length of the first frames that fit into so many bytes, and at least that of one. */
export function wholeFramesIn(message: Uint8Array, bytesMax: number): number {
  if (message.length <= bytesMax) return message.length;
  const endOf = (at: number) => at + HEADER_BYTES + readNumber(message, at + 5);
  let length = endOf(0);
  while (endOf(length) <= bytesMax) length = endOf(length);
  return length;
}

/** Reads the head of a response. Most responses have the same as the `previous` one. */
export function parseHead(content: Uint8Array, previous: Head | undefined): Head {
  if (previous && startsWith(content, previous.bytes)) return previous;
  let end = 0;
  while (content[end] !== LINE_FEED || content[end + 1] !== LINE_FEED) {
    if (++end >= content.length) throw new RangeError("a response has no head");
  }
  const [status, ...lines] = textOf(content.subarray(0, end)).split("\n");
  const headers = new Map<string, string>();
  for (const line of lines) {
    const colon = line.indexOf(":");
    headers.set(line.slice(0, colon), line.slice(colon + 1).replace(/^ /, ""));
  }
  return { status: Number(status), headers, bytes: content.slice(0, end + 2) };
}

/** Reads a batch. Each payload is a copy, so that a program which keeps one does not keep all. */
export function parseBatch(batch: Uint8Array): Item[] {
  let at = 4 + readNumber(batch, 0);
  const items = JSON.parse(textOf(batch.subarray(4, at)));
  let full: Item | undefined;
  for (let index = 0; index < items.length; index++) {
    const length = items[index].payload;
    // A short item has the other members of the last full one.
    if (items[index].event) full = items[index];
    else items[index] = Object.assign({ ...full }, items[index]);
    if (typeof length !== "number") continue;
    items[index].payload = length === 0 ? "" : batch.slice(at, at + length);
    at += length;
  }
  if (at > batch.length) throw new RangeError("a batch is shorter than its payloads");
  return items;
}

/** Writes a batch from the JSON of its items, and their payloads. */
export function encodeBatch(items: string[], payloads: Uint8Array[]): Uint8Array {
  const list = bytesOf(`[${items.join(",")}]`);
  const batch = concat([allocate(4), list].concat(payloads));
  writeNumber(batch, 0, list.length);
  return batch;
}

/** Reads a big-endian number of four bytes. */
export function readNumber(bytes: Uint8Array, at: number): number {
  let number = 0;
  for (let index = at; index < at + 4; index++) number = number * 256 + (bytes[index] ?? 0);
  return number;
}

function writeNumber(bytes: Uint8Array, at: number, number: number): void {
  for (let index = 0; index < 4; index++) bytes[at + index] = number >>> (24 - 8 * index);
}

function startsWith(bytes: Uint8Array, start: Uint8Array): boolean {
  for (let at = 0; at < start.length; at++) if (bytes[at] !== start[at]) return false;
  return true;
}
