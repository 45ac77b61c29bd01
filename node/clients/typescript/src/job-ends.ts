/** Reports the jobs that are done in the same turn with one call, which costs far less than many. */

import { textOf } from "./bytes.js";
import type { Caller } from "./caller.js";
import type { Link } from "./link.js";
import { type Body, bodyOf } from "./payload.js";
import { endOfTurn } from "./runtime.js";

interface Done {
  job: number;
  payload: string;
  resolve(isAccepted: boolean): void;
}

/** Where a job has come from, and whether only that node can take its result. */
interface Route {
  via: Link;
  needsNode: boolean;
}

const BATCH_MAX = 1000;
/** A longer result is cheaper as the body of its own call than in JSON. */
const BATCHED_BYTES_MAX = 1024;

/** The results of one worker's jobs. */
export class JobEnds {
  readonly #caller: Caller;
  #batch: (Route & { items: Done[] }) | undefined;

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /** Returns false if the result still has to be sent alone, with its retries. */
  sendInBatch(job: number, { data }: Body, route: Route): Promise<boolean> | false {
    if (!ArrayBuffer.isView(data) || data.length > BATCHED_BYTES_MAX) return false;
    const payload = data.length === 0 ? "" : textOf(data);
    // The bytes may not be UTF-8.
    if (payload.includes("\ufffd")) return false;
    if (
      this.#batch?.via !== route.via ||
      this.#batch.needsNode !== route.needsNode ||
      this.#batch.items.length >= BATCH_MAX
    ) {
      const items: Done[] = [];
      this.#batch = { ...route, items };
      endOfTurn(() => void this.#flush(items, route));
    }
    const { items } = this.#batch;
    return new Promise((resolve) => items.push({ job, payload, resolve }));
  }

  async #flush(items: Done[], route: Route): Promise<void> {
    if (this.#batch?.items === items) this.#batch = undefined;
    const results = items.length > 1 ? await this.#send(items, route).catch(() => undefined) : [];
    for (const [index, { resolve }] of items.entries()) resolve(results?.[index] === null);
  }

  async #send(items: Done[], route: Route): Promise<unknown[]> {
    const jobs = items.map(({ job, payload }) => {
      const result = payload === "" ? "" : `,"payload":${JSON.stringify(payload)}`;
      return `{"job":${job},"end":"done"${result}}`;
    });
    const { results } = await this.#caller.json<{ results: unknown[] }>({
      method: "POST",
      path: "/v1/jobs/batch",
      body: bodyOf(`{"jobs":[${jobs.join()}]}`),
      kind: "unlimited",
      patienceMs: 0,
      isRepeatable: true,
      ...route,
    });
    return results;
  }
}
