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
  const share = (divisor: number) => new Quota(Math.max(1, Math.floor(connections / divisor)));
  return { short: share(6), answer: share(6), request: share(3), result: share(3) };
}

/** The connections for one kind of call. */
export class Quota {
  #free: number;
  readonly #used = new Map<string, number>();
  /** Destinations take turns, and the calls to one destination keep their order. */
  readonly #waiting = new Map<string, Set<() => void>>();

  constructor(size: number) {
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
      const grant = () => resolve(true);
      const giveUp = () => {
        this.#dequeue(destination, grant);
        resolve(false);
      };
      this.#waiting.set(destination, (this.#waiting.get(destination) ?? new Set()).add(grant));
      cancel = after(withinMs, giveUp);
      unsubscribe = onAbort(signal, giveUp);
    });
    cancel();
    unsubscribe();
    return isGranted;
  }

  /** Takes a connection back, and passes it on. */
  release(destination: string): void {
    this.#count(destination, -1);
    for (const [next, grants] of this.#waiting) {
      if (this.#free === 0) return;
      const [grant] = grants;
      if (grant === undefined || !this.#hasRoom(next)) continue;
      grants.delete(grant);
      // This moves the destination to the end, where the loop visits it again.
      this.#waiting.delete(next);
      if (grants.size > 0) this.#waiting.set(next, grants);
      this.#count(next, 1);
      grant();
    }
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

  #dequeue(destination: string, grant: () => void): void {
    const grants = this.#waiting.get(destination);
    grants?.delete(grant);
    if (grants?.size === 0) this.#waiting.delete(destination);
  }
}
