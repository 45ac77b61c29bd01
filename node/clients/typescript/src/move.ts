/**
 * Continues a stream at another node when its node stops, without a loss or a repeat.
 *
 * 1. A *standby* subscribes at the new node, while the old stream goes on.
 * 2. The old node *cuts* its stream, and responds with a bookmark that says how far that reaches.
 * 3. When the old stream has ended, the bookmark *activates* the standby.
 */

import type { Batch, Call } from "./call.js";
import type { Caller } from "./caller.js";
import { MayHaveArrived, StreamEnded } from "./errors.js";
import type { Credit, Item } from "./frames.js";
import type { Link } from "./link.js";
import { Condition, onAbort, sleep } from "./time.js";

/** The event `holding`, with which a stream begins. */
export interface Greeting {
  item: Item;
  link: Link;
}

/** What the owner of a claim does in a move. */
export interface MoveHooks {
  /** Called before the new node takes over. */
  onActivating(greeting: Greeting): void;
  /** Called when it has. */
  onMoved(greeting: Greeting): void;
}

/** A node answers each step within 3 s, but the adoption of a lock may take a whole lease. */
const STEP_WITHIN_MS = 60_000;
const MOVE_AGAIN_AFTER_MS = 250;

/** One call of a stream. It keeps its batches until they have a receiver. */
export class OpenStream {
  /** Resolves with the reason for its end. */
  readonly ended: Promise<unknown>;
  /** The last event of its first batch, and where it came from. */
  greeting: Greeting | undefined;
  readonly #cancelling = new AbortController();
  readonly #changed = new Condition();
  readonly #early: Batch[] = [];
  #receiver: ((batch: Batch) => void) | undefined;

  constructor(caller: Caller, call: Call, credit: Credit) {
    const unsubscribe = onAbort(call.signal, () => this.cancel(call.signal?.reason));
    const onBatch = (batch: Batch) => {
      if (this.#receiver) this.#receiver(batch);
      else this.#early.push(batch);
      if (this.greeting || batch.items.length === 0) return;
      this.greeting = { item: batch.items.at(-1) as Item, link: batch.link };
      this.#changed.notify();
    };
    this.ended = caller.stream({ ...call, signal: this.signal }, credit, onBatch).finally(() => {
      unsubscribe();
      this.cancel();
    });
  }

  /** Aborts when it has ended. */
  get signal(): AbortSignal {
    return this.#cancelling.signal;
  }

  /** Waits for its first batch or its end. */
  async greeted(): Promise<Greeting | undefined> {
    await this.#changed.until(() => this.greeting !== undefined || this.signal.aborted);
    return this.greeting;
  }

  /** Passes on all its batches, beginning with the first. */
  receiveWith(receiver: (batch: Batch) => void): void {
    this.#receiver = receiver;
    for (const batch of this.#early.splice(0)) receiver(batch);
  }

  /** Adds a `skipped` behind its greeting, before it has a receiver. */
  reportLoss(): void {
    this.#early[0]?.items.push({ event: "skipped", events: null, id: this.greeting?.item.id });
  }

  cancel(reason?: unknown): void {
    this.#cancelling.abort(reason);
    this.#changed.notify();
  }
}

/** Waits for the end of a stream, and returns the one that continues it if it has moved. */
export async function moveWhenLeft(
  caller: Caller,
  call: Call,
  credit: Credit,
  old: OpenStream,
  hooks: MoveHooks | undefined,
): Promise<OpenStream | undefined> {
  const greeting = await old.greeted();
  if (greeting?.link.moves) await caller.dialer.whenLeft(greeting.link, old.signal);
  while (greeting?.link.isLeft && !old.signal.aborted) {
    const headers = { ...call.headers, "rolecast-standby": "true" };
    const standby = new OpenStream(caller, { ...call, headers }, credit);
    const unsubscribe = onAbort(old.signal, () => standby.cancel());
    const isUsable = (await standby.greeted())?.link.moves && !standby.signal.aborted;
    unsubscribe();
    if (isUsable) {
      try {
        await handOver(caller, call, old, standby, hooks);
        return standby;
      } catch {
        // The old stream may have been cut, so the reader begins again, and is told of a loss.
        old.cancel(new MayHaveArrived("its move has failed", { type: "cut-off" }));
      }
    }
    standby.cancel();
    await sleep(MOVE_AGAIN_AFTER_MS, old.signal).catch(() => {});
  }
  await old.ended;
  return undefined;
}

/** Cuts a stream and activates its standby. Both have been greeted. */
async function handOver(
  caller: Caller,
  { path, query }: Call,
  old: OpenStream,
  standby: OpenStream,
  hooks: MoveHooks | undefined,
): Promise<void> {
  const step = (name: string, { item, link }: Greeting, data?: Uint8Array) =>
    caller.call({
      method: "POST",
      path: path.replace(/messages$/, "move"),
      query: { [name]: String(item.id), observe: query?.observe },
      body: data && { data, length: data.length, headers: [] },
      timeoutMs: STEP_WITHIN_MS,
      patienceMs: 0,
      kind: "unlimited",
      via: link,
      signal: standby.signal,
    });
  const greeting = standby.greeting as Greeting;
  const bookmark = await step("from", old.greeting as Greeting);
  const end = await old.ended;
  hooks?.onActivating(greeting);
  await step("to", greeting, bookmark.body);
  hooks?.onMoved(greeting);
  if (!(end instanceof StreamEnded)) standby.reportLoss();
}
