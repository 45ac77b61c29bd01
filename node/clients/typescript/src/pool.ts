/**
 * Which calls may use a connection, and which have to wait. `fetch` owns the connections.
 *
 * Each kind of call has its own limit, so that calls that wait for long cannot starve short ones.
 * Within a kind, one destination gets about as many connections as are still free (Choudhury and
 * Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998). A flood of
 * requests to one role therefore leaves room for the requests that its holders make to others.
 */

import { after, onAbort } from "./time.js";

/**
 * What a call waits for: the node alone (`short`), the node while another program waits for the
 * call (`answer`), the holders of a role (`request`), or a worker (`result`).
 */
export type CallKind = "short" | "answer" | "request" | "result";

/** Divides connections among the kinds of calls. The shares are guesses. */
export function quotasOf(connections: number): Record<CallKind, Quota> {
  const part = (divisor: number) => Math.max(1, Math.floor(connections / divisor));
  return {
    // No short call waits for another one, so an older one can take the last connection.
    short: new Quota(part(6), part(24)),
    answer: new Quota(part(6)),
    request: new Quota(part(3)),
    result: new Quota(part(3)),
  };
}

/** A call that waits for a connection. */
interface Waiter {
  destination: string;
  arrival: number;
  grant(): void;
}

/** The connections for one kind of call. */
export class Quota {
  #free: number;
  readonly #share: number;
  readonly #used = new Map<string, number>();
  /** The calls that wait, the oldest first. */
  readonly #waiting = new Set<Waiter>();
  /** Older calls whose destination had no room in their turn, set aside so that no search repeats. */
  readonly #passedOver = new Map<string, Set<Waiter>>();
  #arrivals = 0;

  /** A destination with fewer than `share` connections does not leave the last to a younger call. */
  constructor(size: number, share = 0) {
    this.#share = share;
    this.#free = size;
  }

  /** Waits for a connection. It returns false if none was free in time or the signal aborted. */
  async acquire(destination: string, withinMs: number, signal?: AbortSignal): Promise<boolean> {
    if (this.#hasRoom(destination)) {
      this.#count(destination, 1);
      return true;
    }
    let cancel = () => {};
    let unsubscribe = () => {};
    const isGranted = await new Promise<boolean>((resolve) => {
      const waiter = { destination, arrival: this.#arrivals++, grant: () => resolve(true) };
      const giveUp = () => {
        this.#dequeue(waiter);
        resolve(false);
      };
      this.#waiting.add(waiter);
      cancel = after(withinMs, giveUp);
      unsubscribe = onAbort(signal, giveUp);
    });
    cancel();
    unsubscribe();
    return isGranted;
  }

  /** Takes a connection back, and passes it on to the oldest call whose destination has room. */
  release(destination: string): void {
    this.#count(destination, -1);
    while (this.#free > 0) {
      const waiter = this.#nextInTurn();
      if (waiter === undefined) return;
      this.#dequeue(waiter);
      this.#count(waiter.destination, 1);
      waiter.grant();
    }
  }

  #nextInTurn(): Waiter | undefined {
    const withRoom = this.#oldestPassedOver((destination) => this.#hasRoom(destination));
    if (withRoom) return withRoom;
    const younger = this.#oldestWaiting();
    if (younger === undefined || this.#free > 1) return younger;
    // Calls to many names leave no connection free, and so no room for a busy destination.
    const isBelowShare = (destination: string) => (this.#used.get(destination) ?? 0) < this.#share;
    return this.#oldestPassedOver(isBelowShare) ?? younger;
  }

  #oldestPassedOver(isEligible: (destination: string) => boolean): Waiter | undefined {
    let oldest: Waiter | undefined;
    for (const [destination, [first]] of this.#passedOver) {
      const isOlder = first !== undefined && first.arrival < (oldest?.arrival ?? Infinity);
      if (isOlder && isEligible(destination)) oldest = first;
    }
    return oldest;
  }

  /** Returns the oldest call with room that has not been passed over, and passes over older ones. */
  #oldestWaiting(): Waiter | undefined {
    for (const waiter of this.#waiting) {
      const { destination } = waiter;
      if (this.#hasRoom(destination)) return waiter;
      this.#waiting.delete(waiter);
      this.#passedOver.set(
        destination,
        (this.#passedOver.get(destination) ?? new Set()).add(waiter),
      );
    }
    return undefined;
  }

  #hasRoom(destination: string): boolean {
    return this.#free > 0 && (this.#used.get(destination) ?? 0) <= this.#free;
  }

  #count(destination: string, change: number): void {
    const used = (this.#used.get(destination) ?? 0) + change;
    this.#free -= change;
    if (used === 0) this.#used.delete(destination);
    else this.#used.set(destination, used);
  }

  #dequeue(waiter: Waiter): void {
    if (this.#waiting.delete(waiter)) return;
    const waiters = this.#passedOver.get(waiter.destination);
    waiters?.delete(waiter);
    if (waiters?.size === 0) this.#passedOver.delete(waiter.destination);
  }
}
