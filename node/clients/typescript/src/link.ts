/** What a call needs of the way to its node, and such a way for a client that has no connection. */

import { readAll, textOf } from "./bytes.js";
import { cutOff, RolecastError, unreachable } from "./errors.js";
import type { Credit, Item } from "./frames.js";
import { type Http, isConnectFailure } from "./http.js";
import { type Body, chunksOf } from "./payload.js";
import { type Instant, now } from "./time.js";

/** A response. */
export interface Answer {
  status: number;
  headers: ReadonlyMap<string, string>;
  body: Uint8Array;
  /** Where it came from. Only that node knows the numbers in it. */
  link: Link;
}

/** One attempt at a call. */
export interface Request {
  method: string;
  target: string;
  headers: Record<string, string> | undefined;
  body: Body | undefined;
  /** Whether it is a renewal or a heartbeat, which passes all other calls. */
  isUrgent: boolean;
  isUnhurried: (() => boolean) | undefined;
  /** Whether another node may get it too, even if it has arrived at this one. */
  isMovable?: boolean;
  /** For a stream: its first credit. */
  credit: Credit | undefined;
}

/** Gets the outcome of a request, never before `start` has returned, and not after `cancel`. */
export interface Receiver {
  onAnswer(answer: Answer): void;
  onError(error: RolecastError): void;
  onBatch(items: Item[], bytes: number): void;
  /** A piece of a long body has passed. */
  onProgress(): void;
}

/** A request that has been started. */
export interface Exchange {
  /** Whether the node may have it. */
  readonly isWritten: boolean;
  grant(credit: Credit): void;
  cancel(): void;
}

/** An `unready` node has not found the mesh. */
export type NodeState = "ready" | "stopping" | "unready";

/** A way to a node. */
export interface Link {
  readonly url: string;
  /** The id of its node, if it has only one. */
  readonly node?: string | undefined;
  /** Whether it takes further requests. */
  readonly isOpen: boolean;
  /** Whether requests arrive in the order in which they were started. */
  readonly isOrdered: boolean;
  /** Whether its calls fail by themselves if the node falls silent. */
  readonly hasHeartbeats: boolean;
  /** What its node has said of itself. One that is not `ready` is a last resort. */
  readonly state: NodeState;
  /** Whether its node takes part in moves. */
  readonly moves?: boolean;
  /** Whether its node stops, and waits for its streams to move to the current link. */
  readonly isLeft?: boolean;
  /** Whether the client has failed over from it, because its node was cut off. That is final. */
  readonly isReplaced?: boolean;
  /** Unless its node is known to respond: when it was last heard before its silence. */
  readonly doubtedSince?: Instant | undefined;
  /** Whether a ping has not ended that doubt in time. */
  readonly isSilent?: boolean;
  /** Whether publishes may share a call on it. */
  readonly takesBatches?: boolean;
  /** Whether its streams are those of a visitor. */
  readonly isVisitor?: boolean;
  start(request: Request, receiver: Receiver): Exchange;
  /** Closes it as soon as it has no requests. */
  retire(): void;
}

/** Where single requests go, and how. */
interface Route {
  url: string;
  http: Http;
  headers(signal: AbortSignal): Promise<Record<string, string>>;
  /** What a stream gets. */
  refusal: RolecastError | undefined;
}

/** After this time, or after a failure, the client tries again to get a connection. This is a guess. */
const SINGLE_REQUESTS_FOR_MS = 60_000;

/**
 * Makes each call an HTTP request: behind a proxy that passes no connection, and for a mock of `fetch`.
 *
 * It uses the resources themselves, since frames in a single POST get no credit for a long body.
 */
export class SingleRequests implements Link {
  readonly url: string;
  readonly isOrdered = false;
  readonly hasHeartbeats = false;
  readonly state = "ready";
  readonly #route: Route;
  #until = now() + SINGLE_REQUESTS_FOR_MS;

  constructor(route: Route) {
    this.url = route.url;
    this.#route = route;
  }

  get isOpen(): boolean {
    return now() < this.#until;
  }

  start(request: Request, receiver: Receiver): Exchange {
    const cancelling = new AbortController();
    const { signal } = cancelling;
    this.#send(request, signal).then(
      (answer) => signal.aborted || receiver.onAnswer(answer),
      (error) => signal.aborted || receiver.onError(this.#onFailure(error)),
    );
    return { isWritten: true, grant() {}, cancel: () => cancelling.abort() };
  }

  retire(): void {}

  async #send(request: Request, signal: AbortSignal): Promise<Answer> {
    if (request.credit) throw this.#route.refusal;
    const { status, headers, body } = await this.#route.http(this.url + request.target, {
      method: request.method,
      headers: { ...(await this.#route.headers(signal)), ...request.headers },
      body: request.body && (await readAll(chunksOf(request.body.data))),
      signal,
    });
    // The node writes UTF-8, which HTTP libraries read as Latin-1.
    for (const [name, value] of headers) {
      headers.set(name, textOf(Uint8Array.from(value, (letter) => letter.charCodeAt(0))));
    }
    return { status, headers, body: await readAll(body), link: this };
  }

  #onFailure(error: unknown): RolecastError {
    this.#until = 0;
    if (error instanceof RolecastError) return error;
    return isConnectFailure(error) ? unreachable(this.url, error) : cutOff(this.url, error);
  }
}
