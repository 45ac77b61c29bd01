/**
 * Gathers the publishes of one turn into one call for each role.
 *
 * A connection writes only at the end of a turn, so the wait delays nothing. Any other call first
 * flushes the publishes before it, which keeps its place in the order.
 */

import { allocate, NO_BYTES } from "./bytes.js";
import { type Call, type Part, type Parts, parse, setBatch } from "./call.js";
import { foreign, type Problem, RolecastError } from "./errors.js";
import type { Answer } from "./link.js";
import type { Body } from "./payload.js";
import { endOfTurn } from "./runtime.js";
import type { PublishOptions, RoleOptions } from "./sending.js";
import { outcomesOf, type Sent, sentOf, type WireSent } from "./sent.js";

/** Half a frame: the node works on one batch while the next is read. This is a guess. */
const BATCH_BYTES_MAX = 32_000;
/** A longer payload gains little from a batch. This is a guess. */
const PAYLOAD_BYTES_MAX = 8 << 10;
/**
 * Behind a slow holder, the node responds to a batch up to a second after its timeout. With a
 * shorter timeout, the client could give up first, and not learn which messages were sent.
 */
const TIMEOUT_MS_MIN = 3000;
/** By this factor the buffer of a batch's payloads grows. */
const GROWTH = 4;

/** The item of the latest message without headers. The messages of a loop often have one length. */
let plainItem = { length: 0, json: '{"payload":0}' };

/**
 * Says whether a publish may share a call.
 *
 * With `ack`, each result would wait for the acknowledgements of the whole batch. A pattern stays
 * alone, so that it keeps its place among the publishes to the roles that it matches.
 */
export function isBatchable(role: string, { query, timeoutMs = 0 }: Call, body: Body): boolean {
  return !query?.ack && timeoutMs >= TIMEOUT_MS_MIN && isShort(body) && !role.includes("*");
}

/** The publishes of one client that wait for the end of the turn. */
export class Publisher {
  readonly #run: (call: Call) => Promise<Answer>;
  #open = new Map<string, PublishBatch>();
  #isFlushDue = false;

  constructor(run: (call: Call) => Promise<Answer>) {
    this.#run = run;
  }

  /** Adds a publish to the open batch of its role, if that takes it. It copies the payload. */
  join(role: string, options: PublishOptions, body: Body): Promise<Sent> | undefined {
    const batch = this.#open.get(role);
    if (batch === undefined || !batch.hasOptions(options) || !isShort(body)) return undefined;
    const item = itemOf(body);
    return batch.hasRoom(item, body) ? batch.add(item, body) : undefined;
  }

  /** Begins a batch with a publish. `call` is the call that would send it alone, without a body. */
  begin(role: string, options: PublishOptions, body: Body, call: Call): Promise<Sent> {
    if (this.#open.has(role)) this.flush();
    const batch = new PublishBatch(call, options);
    this.#open.set(role, batch);
    if (!this.#isFlushDue) endOfTurn(this.#onEndOfTurn);
    this.#isFlushDue = true;
    return batch.add(itemOf(body), body);
  }

  /** Makes the calls of all open batches. */
  flush(): void {
    if (this.#open.size === 0) return;
    const batches = this.#open;
    this.#open = new Map();
    for (const batch of batches.values()) batch.send(this.#run);
  }

  readonly #onEndOfTurn = (): void => {
    this.#isFlushDue = false;
    this.flush();
  };
}

/** The result of a publish, or the promise of one that goes on by itself. */
type Outcome = Sent | Promise<Sent>;

/**
 * Publishes to one role with the same options.
 *
 * A loop may start a million before the first has its result, and the garbage collector copies what
 * lives so long. A batch therefore keeps all payloads in one buffer, and no `Body` for each.
 */
class PublishBatch implements Parts {
  readonly #single: Call;
  readonly #options: RoleOptions;
  readonly #items: string[] = [];
  #payloads = NO_BYTES;
  /** Where each payload begins, and where the last one ends. */
  readonly #offsets = [0];
  readonly #headers: (Body["headers"] | undefined)[] = [];
  readonly #outcomes: Promise<Outcome[]>;
  #resolve!: (outcomes: Outcome[]) => void;
  #reject!: (reason: unknown) => void;
  #bytes = 0;
  #taken = 0;

  constructor(single: Call, options: RoleOptions) {
    const { timeout, pattern, exact, site, host, service, instance, signal } = options;
    this.#single = single;
    this.#options = { timeout, pattern, exact, site, host, service, instance, signal };
    this.#outcomes = new Promise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
  }

  get count(): number {
    return this.#headers.length;
  }

  hasOptions(options: PublishOptions): boolean {
    const own = this.#options;
    return (
      !options.ack &&
      options.timeout === own.timeout &&
      options.pattern === own.pattern &&
      options.exact === own.exact &&
      options.site === own.site &&
      options.host === own.host &&
      options.service === own.service &&
      options.instance === own.instance &&
      options.signal === own.signal
    );
  }

  hasRoom(item: string, body: Body): boolean {
    return this.#bytes + bytesIn(item, body) <= BATCH_BYTES_MAX;
  }

  add(item: string, body: Body): Promise<Sent> {
    this.#items.push(item);
    this.#append(body.data as Uint8Array);
    this.#headers.push(body.headers.length > 0 ? body.headers : undefined);
    this.#bytes += bytesIn(item, body);
    return this.#outcomes.then(this.#takeOutcome);
  }

  send(run: (call: Call) => Promise<Answer>): void {
    const call = this.#single;
    if (this.count === 1) {
      call.body = this.#bodyAt(0);
      const onAnswer = (answer: Answer) => this.#resolve([sentOf(parse(answer))]);
      run(call).then(onAnswer).catch(this.#reject);
      return;
    }
    const path = `${call.path}/batch`;
    const batch: Call = { ...call, path, target: undefined, hasDefaultTimeout: false, parts: this };
    const length = this.#offsets[this.count] as number;
    const data = setBatch(batch, this.#items.splice(0), [this.#payloads.subarray(0, length)]);
    this.#payloads = data.subarray(data.length - length);
    run(batch).catch(this.#reject);
  }

  split(answer?: Answer): Part[] {
    const results = answer && this.#resultsOf(answer);
    const parts: Part[] = [];
    const outcomes = this.#headers.map((_, index): Outcome => {
      const result = results?.[index];
      if (result !== undefined && !(result instanceof RolecastError)) return result;
      const call = { ...this.#single, body: this.#bodyAt(index) };
      return new Promise<Answer>((resolve, reject) => {
        parts.push({ call, index, error: result, resolve, reject });
      }).then((own) => sentOf(parse(own)));
    });
    this.#resolve(outcomes);
    return parts;
  }

  #append(payload: Uint8Array): void {
    const start = this.#offsets[this.count] as number;
    const end = start + payload.length;
    this.#offsets.push(end);
    // The first body has its own copy of the bytes, so a lone publish needs no other buffer.
    if (this.count === 0) {
      this.#payloads = payload;
      return;
    }
    if (end > this.#payloads.length) {
      const longer = allocate(Math.min(GROWTH * end, BATCH_BYTES_MAX));
      longer.set(this.#payloads);
      this.#payloads = longer;
    }
    this.#payloads.set(payload, start);
  }

  #bodyAt(index: number): Body {
    const data = this.#payloads.subarray(this.#offsets[index], this.#offsets[index + 1]);
    return { data, length: data.length, headers: this.#headers[index] ?? [] };
  }

  #resultsOf(answer: Answer): (Sent | RolecastError)[] {
    const { results = [] } = parse<{ results?: (WireSent | Problem)[] }>(answer);
    const outcomes = outcomesOf(results);
    if (outcomes.length !== this.count) throw foreign("a batch lacks a result for each message");
    return outcomes;
  }

  /** A promise calls its handlers in order, so all publishes can share this one. */
  readonly #takeOutcome = (outcomes: Outcome[]): Outcome => outcomes[this.#taken++] as Outcome;
}

function isShort({ data }: Body): boolean {
  return ArrayBuffer.isView(data) && data.length <= PAYLOAD_BYTES_MAX;
}

function itemOf({ length = 0, headers }: Body): string {
  if (headers.length > 0) {
    return `{"payload":${length},"headers":${JSON.stringify(Object.fromEntries(headers))}}`;
  }
  if (length !== plainItem.length) plainItem = { length, json: `{"payload":${length}}` };
  return plainItem.json;
}

/** Returns about how much a message adds to a batch, as it counts each character as one byte. */
function bytesIn(item: string, { length = 0 }: Body): number {
  return item.length + ",".length + length;
}
