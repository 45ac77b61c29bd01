/** What the holder of a role receives: messages, and the events between them. */

import type { Caller } from "./caller.js";
import type { Arrival } from "./event-reader.js";
import type { MessageHeaders } from "./headers.js";
import type { Link } from "./link.js";
import { bodyOf, contentOf, type Payload, Received, type WirePayload } from "./payload.js";

interface WireMessage extends WirePayload {
  role: string;
  kind: Message["kind"];
  origin: string;
  epoch: number;
  unix_ms: number;
  seq?: number | null;
  position?: number | null;
  request?: number | null;
  headers?: MessageHeaders;
  redelivered?: boolean;
  /** The client adds this for the owner of a unique role. */
  fence?: number;
}

/** A message or a request to a role. */
export class Message extends Received {
  /** Tells a message from the other events of `Mesh.events`. */
  readonly event = "message";
  /** The role to which it was sent, also for a listener of a pattern. */
  readonly role: string;
  /** Whether it went to every holder, to this one alone, or waits for a reply. */
  readonly kind: "multicast" | "single" | "request";
  /** The message's headers. */
  readonly headers: MessageHeaders;
  /** The node that sent it. */
  readonly origin: string;
  /** The number of the sender's incarnation. */
  readonly epoch: number;
  /** Its number among its sender's multicasts to the role. */
  readonly seq: number | undefined;
  /** Its place in the role's total order, if it was sent in one. */
  readonly position: number | undefined;
  /** When the node received it. */
  readonly unixMs: number;
  /** For a unique role: the fencing token under which it arrived. */
  readonly fence: number | undefined;
  /** Whether this listener, or another one of this program, may have begun to handle it. */
  readonly isRedelivered: boolean;
  readonly #caller: Caller;
  readonly #link: Link | undefined;
  readonly #request: number | undefined;

  constructor(caller: Caller, arrival: Arrival) {
    const wire = arrival.data as unknown as WireMessage;
    super(contentOf(wire));
    this.role = wire.role;
    this.kind = wire.kind;
    this.headers = { ...wire.headers };
    this.origin = wire.origin;
    this.epoch = wire.epoch;
    this.seq = wire.seq ?? undefined;
    this.position = wire.position ?? undefined;
    this.unixMs = wire.unix_ms;
    this.fence = wire.fence;
    this.isRedelivered = wire.redelivered ?? false;
    this.#caller = caller;
    this.#link = arrival.link;
    this.#request = wire.request ?? undefined;
  }

  /** Whether its sender waits for a reply. */
  get isRequest(): boolean {
    return this.#request !== undefined;
  }

  /**
   * Replies to a request, and returns whether the node took the reply.
   *
   * It returns false if this is not a request, its sender has gone, or the node has restarted.
   * It rejects with `NotSent` if the reply is too large or a header is invalid.
   */
  reply(
    payload?: Payload,
    options: { headers?: MessageHeaders | undefined } = {},
  ): Promise<boolean> {
    const replied: Watched<boolean> = new Watched((resolve, reject) => {
      if (this.#request === undefined) return resolve(false);
      const answer = {
        path: `/v1/requests/${this.#request}/reply`,
        body: bodyOf(payload, options),
        via: this.#link,
        isUnhurried: () => !replied.isAwaited,
      };
      this.#caller.answer(answer, `the reply to a request to ${this.role}`).then(resolve, reject);
    });
    return replied;
  }
}

/**
 * A promise that knows whether the program waits for its value. If it does not, the confirmation
 * of a reply can arrive with the next request, and need not wake the process.
 */
class Watched<T> extends Promise<T> {
  isAwaited = false;

  static override get [Symbol.species]() {
    return Promise;
  }

  // biome-ignore lint/suspicious/noThenProperty: It is a promise.
  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    if (onValue) this.isAwaited = true;
    return super.then(onValue, onError);
  }
}

/** An event that says that messages are missing. */
export type Loss =
  /** Messages are lost. `why` is `lost`, `declared down`, `passed over` or `evicted`, and only `lost` has `first` and `last`. */
  | { event: "gap"; role: string; why: string; origin?: string; first?: number; last?: number }
  /** A sender left out messages because the node was slow, or because newer ones superseded them. */
  | {
      event: "lagged";
      role: string;
      origin: string;
      first: number;
      last: number;
      superseded: boolean;
    }
  /** These positions of the role's total order are lost. */
  | { event: "missed"; role: string; first: number; last: number }
  /** This program was too slow or disconnected. `events` is null if their number is unknown. */
  | { event: "skipped"; events: number | null }
  /** The payload of a large message could not be fetched. */
  | { event: "unread"; role: string; origin: string; problem: string; headers?: MessageHeaders };

/** An event about the owner of a unique role. */
export type OwnerEvent =
  /** This program owns the role from here on. */
  | { event: "owner"; role: string; fence: number }
  /** Another program owns the role, and this one waits for its turn. */
  | { event: "taken"; role: string; fence: number; by: string }
  /** This program has to stop acting as the owner. */
  | { event: "lost"; role: string; fence: number; reason: string }
  /** No majority of the electors responds. */
  | { event: "no-quorum"; role: string };

/** Everything that `Mesh.events` yields. The fields have the names of the HTTP API. */
export type RoleEvent =
  | Message
  | Loss
  | OwnerEvent
  /** The node holds the role from here on. */
  | { event: "holding"; role: string }
  /** The messages of another sender begin here. */
  | { event: "started"; role: string; origin: string; first: number; replayed: number }
  /** The node has closed the stream, and the client reopens it. */
  | { event: "closed"; reason: string }
  /** An event that this client does not know. */
  | { event: "other"; name: string; data: Record<string, unknown> };

/** A change of the mesh, such as `joined`, `left` or `down`, with the fields of the HTTP API. */
export interface MeshEvent {
  /** What has happened. */
  event: string;
  /** The member to which it has happened. */
  node?: string;
  [field: string]: unknown;
}

const WARNINGS: Record<string, string> = {
  gap: "messages are lost",
  lagged: "a sender has dropped messages, because the node was slow",
  missed: "totally ordered messages are lost",
  skipped: "this program has missed events, because it was too slow or disconnected",
  unread: "a large message could not be read",
  lost: "this program has lost the role",
};
const KNOWN = new Set([
  ...Object.keys(WARNINGS),
  ...["holding", "started", "closed", "owner", "taken", "no-quorum"],
]);

/** Says whether an event brings a message. */
export function isMessage({ name }: Arrival): boolean {
  return name === "message" || name === "large";
}

/** Converts an event for `Mesh.events`. */
export function roleEventOf(caller: Caller, arrival: Arrival): RoleEvent {
  const { name, data } = arrival;
  if (!isMessage(arrival)) {
    if (!KNOWN.has(name)) return { event: "other", name, data };
    return { ...data, event: name } as RoleEvent;
  }
  if (data.payload !== undefined) {
    return new Message(caller, arrival);
  }
  return { problem: "the node sent no payload", ...data, event: "unread" } as RoleEvent;
}

/** Converts an event for `Mesh.listen`, which yields only messages and warns of losses. */
export function messageOf(caller: Caller, role: string, arrival: Arrival): Message | undefined {
  const event = roleEventOf(caller, arrival);
  if (event.event === "message") return event;
  const warning = WARNINGS[event.event];
  if (warning !== undefined && !(event.event === "lagged" && event.superseded)) {
    caller.warn(`role ${role}: ${warning}: ${JSON.stringify({ ...event, headers: undefined })}`);
  }
  return undefined;
}
