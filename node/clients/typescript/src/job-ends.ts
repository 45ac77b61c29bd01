/** Tells the node how jobs have ended. Those that end at the same moment share one call. */

import type { Caller } from "./caller.js";
import { type Body, documentOf, wireOf } from "./payload.js";
import { pollSockets } from "./runtime.js";

/** How a job has ended. */
export interface JobEnd {
  job: number;
  end: "done" | "failed" | "reject" | "back" | "back?begun=true";
  /** The result or the reason. */
  body: Body;
}

/** The most jobs that a node hands out at once. */
export const BATCH_MAX = 1000;

/** A longer result is cheaper as the body of its own call than in JSON. */
const BATCHED_BYTES_MAX = 4 * 1024;
/** A worker that is stopping does not wait longer for its node. */
const BACK_WITHIN_MS = 1000;

/** The ends of one worker's jobs. */
export class JobEnds {
  readonly #caller: Caller;
  readonly #queue: string;
  #batch: { items: object[]; accepted: Promise<boolean[]> } | undefined;

  constructor(caller: Caller, queue: string) {
    this.#caller = caller;
    this.#queue = queue;
  }

  /** Returns whether the node took the end. While `persists` is true, it waits for the node. */
  async send({ job, end, body }: JobEnd, persists: () => boolean): Promise<boolean> {
    const isBack = end.startsWith("back");
    if (!isBack && (await this.#sendInBatch({ job, end, body }))) return true;
    const timeoutMs = isBack ? BACK_WITHIN_MS : this.#caller.timeoutMs;
    const path = `/v1/jobs/${job}/${end}`;
    const what = `"${end}" for a job of ${this.#queue}`;
    return this.#caller.answer({ method: "POST", path, body, timeoutMs }, what, persists);
  }

  /** Returns false if the end still has to be sent alone, with its retries. */
  async #sendInBatch({ job, end, body: { data } }: JobEnd): Promise<boolean> {
    if (!(data instanceof Uint8Array) || data.length > BATCHED_BYTES_MAX) return false;
    if (this.#batch === undefined || this.#batch.items.length >= BATCH_MAX) {
      const items: object[] = [];
      this.#batch = { items, accepted: this.#flush(items) };
    }
    const { items, accepted } = this.#batch;
    const index = items.push({ job, end, ...wireOf(data) }) - 1;
    return (await accepted)[index] ?? false;
  }

  async #flush(items: object[]): Promise<boolean[]> {
    await pollSockets();
    if (this.#batch?.items === items) this.#batch = undefined;
    if (items.length === 1) return [];
    try {
      const { results } = await this.#caller.json<{ results: unknown[] }>({
        method: "POST",
        path: "/v1/jobs/batch",
        body: documentOf({ jobs: items }),
        kind: "answer",
        patienceMs: 0,
      });
      return results.map((result) => result === null);
    } catch {
      return [];
    }
  }
}
