/** When a call is tried again, and when it is given up. */

import { hasType, isTemporary, Unreachable } from "./errors.js";
import { now } from "./time.js";

const PAUSE_FIRST_MS = 100;
const PAUSE_MAX_MS = 5000;
/** What fails again within this time has not really worked, so its pause keeps growing. */
const WORKS_AFTER_MS = 1000;
/** For so long a client looks for another node when its node stops. */
const MOVES_WITHIN_MS = 2000;

/** The growing, random pause between attempts. */
export class Retry {
  #giveUpAt: number;
  #pauseMs = PAUSE_FIRST_MS;
  #workedAt: number | undefined;
  #movesUntil = 0;
  #hasWorked = false;
  #hasWarned = false;
  readonly #warn: ((error: Error) => void) | undefined;

  /** `warn` is called once for each outage that is waited out without a limit. */
  constructor(patienceMs: number, warn?: (error: Error) => void) {
    this.#giveUpAt = now() + patienceMs;
    this.#warn = warn;
  }

  /** Returns the milliseconds until the next attempt, or throws the error if there is none. */
  pauseAfter(error: unknown): number {
    const leftMs = this.#giveUpAt - now();
    // A load balancer that has worked may lose its affinity while its nodes change.
    const mayPass = isTemporary(error) || (this.#hasWorked && hasType(error, "no-affinity"));
    if (!mayPass || leftMs <= 0) throw error;
    // A node that stops is no trouble, unless no other one takes its place.
    if (this.#workedAt !== undefined || !this.#movesUntil)
      this.#movesUntil = now() + MOVES_WITHIN_MS;
    if (hasType(error, "closed") && now() < this.#movesUntil) {
      this.#pauseMs = PAUSE_FIRST_MS;
    } else if (this.#workedAt === undefined) {
      if (leftMs === Infinity && !this.#hasWarned) this.#warn?.(error as Error);
      this.#hasWarned = leftMs === Infinity;
    } else if (now() - this.#workedAt > WORKS_AFTER_MS) {
      this.#pauseMs = PAUSE_FIRST_MS;
    }
    this.#workedAt = undefined;
    // The clients of a node that restarts must not all come back at once.
    const pauseMs = this.#pauseMs * (0.5 + Math.random() / 2);
    this.#pauseMs = Math.min(2 * this.#pauseMs, PAUSE_MAX_MS);
    return Math.min(pauseMs, leftMs);
  }

  /** Does the same for a stream or a worker, which never gives up on a node that it has reached. */
  pauseForNode(error: unknown): number {
    const hasReachedNode =
      isTemporary(error) && !(error instanceof Unreachable) && error.type !== "no-token";
    if (hasReachedNode) this.#giveUpAt = Infinity;
    return this.pauseAfter(error);
  }

  /** Records a success, after which the retries never end. */
  noteSuccess(): void {
    this.#giveUpAt = Infinity;
    this.#hasWorked = true;
    this.#workedAt ??= now();
    this.#hasWarned = false;
  }
}
