/**
 * One claim to a unique role, which gives at most one lease.
 *
 * One task reads the claim's stream and another renews the claim, so that a silent stream delays
 * no renewal. Only the response to a renewal makes the program the owner; the stream merely says
 * when a renewal is worth sending.
 */

import type { Call } from "./call.js";
import type { Caller } from "./caller.js";
import { toSeconds } from "./durations.js";
import { foreign, hasType, isTemporary } from "./errors.js";
import { type Arrival, EventReader } from "./event-reader.js";
import { isMessage } from "./events.js";
import { conditionsOf } from "./headers.js";
import { Lease } from "./lease.js";
import type { Link } from "./link.js";
import type { Greeting } from "./move.js";
import type { ListenOptions } from "./role-reader.js";
import { rolePath } from "./sending.js";
import { Condition, elapsedMs, type Instant, instant, now } from "./time.js";

/** What a claim gives the program that wins it. */
export interface Grant {
  fence: number;
  lease: Lease;
}

/** A node that ends every claim at once is not asked more often than this. */
export const CLAIM_AGAIN_AFTER_MS = 200;

/** Two renewals in a row may fail without loss. */
const RENEWALS_PER_LEASE = 4;
const RENEW_EVERY_MS_MIN = 20;
const RELEASE_WITHIN_MS = 500;

/** A claim, from its request to its release. */
export class Claim {
  readonly role: string;
  /** Notified whenever any of the public fields or the queue changes. */
  readonly changed = new Condition();
  /** The node's number for the claim, once the node has it. */
  number: number | undefined;
  grant: Grant | undefined;
  /** The last event that said why the program does not own the role. */
  verdict: "taken" | "no-quorum" | undefined;
  /** Why the claim is over. It is then no longer renewed. */
  endReason: string | undefined;
  /** The error that has ended it, if another claim would fail too. */
  failure: { error: unknown } | undefined;
  readonly #caller: Caller;
  readonly #reader: EventReader;
  /** Without confirmations, a message may still go to the next owner. */
  readonly #confirms: boolean;
  #queue: Arrival[] = [];
  #dropped = 0;
  /** The id of the last message that the program has taken, or else that of the greeting. */
  #begunId = "";
  /** With a reader, the stream is read no faster than the program reads. */
  #hasReader: boolean;
  #hasWarnedOfUnread = false;
  #renewAt = 0;
  /** Its claim at the node that is adopting the lock. The old node must not extend the lease then. */
  #adoption: Greeting | undefined;
  /** Its numbers at the nodes from which it has moved. */
  readonly #formerNumbers = new Set<number>();
  #releasing: Promise<void> | undefined;

  constructor(
    caller: Caller,
    role: string,
    options: Pick<ListenOptions, "lease" | "where" | "unique" | "slow">,
    patienceMs: number,
  ) {
    const where = conditionsOf(options.where);
    const lease = toSeconds(options.lease);
    const { slow = "wait" } = options;
    const query = { unique: true, renew: true, lease, where, slow };
    this.role = role;
    this.#caller = caller;
    this.#hasReader = options.unique ?? false;
    this.#confirms = slow === "wait";
    const path = `${rolePath(caller, role)}/messages`;
    const hooks = {
      onActivating: (greeting: Greeting) => {
        this.#adoption = greeting;
      },
      onMoved: (greeting: Greeting) => this.#onMoved(greeting),
    };
    this.#reader = new EventReader(caller, path, query, patienceMs, { hooks });
    this.#follow().catch((error) => this.#fail(error));
  }

  /** Says whether the claim is over, by the clock at this moment. */
  checkOver(): boolean {
    this.grant?.lease.checkLost();
    return this.endReason !== undefined;
  }

  /** Whether `take` has an event. A message waits until the program owns the role. */
  get hasEvent(): boolean {
    return this.hasNotice || (this.#queue.length > 0 && this.grant !== undefined);
  }

  /** Whether `take` has an event that is not a message. */
  get hasNotice(): boolean {
    const [first] = this.#queue;
    return this.#dropped > 0 || (first !== undefined && !isMessage(first));
  }

  /** Records that the program reads the events, and so needs no warning. */
  noteReader(): void {
    this.#hasReader = true;
  }

  /** Returns the next event, if one has arrived. A message then counts as begun. */
  take(): Arrival | undefined {
    if (!this.hasEvent) return undefined;
    if (this.#dropped > 0) {
      const data = { events: this.#dropped };
      this.#dropped = 0;
      return { name: "skipped", data, id: "" };
    }
    const arrival = this.#queue.shift();
    if (arrival && isMessage(arrival)) {
      arrival.data.fence = this.grant?.fence;
      // The ids of a claim's events begin with its number at their node.
      if (!this.#formerNumbers.has(Number.parseInt(arrival.id, 10))) this.#begunId = arrival.id;
      if (this.#confirms) this.#reader.confirm(arrival);
    }
    this.changed.notify();
    return arrival;
  }

  /** Ends the lease at once, and then releases the role. It never rejects. */
  release(): Promise<void> {
    this.#releasing ??= this.#release();
    return this.#releasing;
  }

  async #release(): Promise<void> {
    if (this.number === undefined) {
      // A claim whose number is on its way would block the role until it expires.
      const isSettled = () => this.number !== undefined || !this.#reader.isConnected;
      await this.changed.until(isSettled, undefined, RELEASE_WITHIN_MS);
    }
    if (!this.checkOver()) this.#end("released");
    const adoption = this.#adoption;
    await Promise.all([
      this.number !== undefined && this.#delete(this.number, this.#begunId),
      adoption && this.#delete(Number(adoption.item.claim), "", adoption.link),
    ]);
    this.#reader.disconnect();
  }

  /** Renews the claim at its new node, and releases it at the old one. */
  #onMoved({ item, link }: Greeting): void {
    if (this.number !== undefined) {
      void this.#delete(this.number, "");
      this.#formerNumbers.add(this.number);
    }
    this.number = Number(item.claim);
    this.#begunId = String(item.id);
    this.#reader.link = link;
    this.#adoption = undefined;
    this.#renewAt = 0;
    this.changed.notify();
  }

  /** Releases a claim, and leaves the messages that follow the event `after` to the next owner. */
  async #delete(
    number: number,
    after: string,
    via: Link | undefined = this.#reader.link,
  ): Promise<void> {
    const call: Call = {
      method: "DELETE",
      path: `/v1/claims/${number}`,
      query: { after: after || undefined },
      timeoutMs: RELEASE_WITHIN_MS,
      patienceMs: 0,
      kind: "unlimited",
      via,
      needsNode: true,
    };
    // A claim that cannot be released expires.
    await this.#caller.call(call).catch(() => {});
  }

  async #follow(): Promise<void> {
    while (!this.#reader.isStopped) {
      await this.#reader.ready();
      const arrival = this.#reader.take();
      if (arrival === undefined) continue;
      if (arrival.name === "holding") await this.#onHolding(arrival);
      this.#onEvent(arrival);
      this.changed.notify();
      await this.changed.until(
        () => !this.#hasReader || this.#queue.length === 0 || this.endReason !== undefined,
      );
    }
  }

  async #onHolding({ id, data }: Arrival): Promise<void> {
    const { claim, lease_ms: leaseMs } = data;
    if (typeof claim !== "number" || typeof leaseMs !== "number") {
      throw foreign("it renews no claims");
    }
    if (this.number === undefined) {
      this.number = claim;
      this.#begunId = id;
      this.#keepRenewing(leaseMs).catch((error) => this.#fail(error));
    } else if (this.number !== claim && !this.#formerNumbers.has(claim)) {
      // The node has forgotten the claim, and took the reconnect for another one.
      this.#end("gone");
      await this.#delete(claim, id);
    }
  }

  #onEvent(arrival: Arrival): void {
    const { name, data } = arrival;
    if (name === "no-quorum" && this.verdict !== name) {
      this.#caller.warn(`role ${this.role} waits for a majority of the electors`);
    }
    if (name === "taken" || name === "no-quorum") this.verdict = name;
    if (name === "owner" || (isMessage(arrival) && !this.grant)) this.#renewAt = 0;
    if (name === "lost") this.#end(String(data.reason ?? "lease"));
    if (name === "closed") this.#end("closed");
    if (name === "owner" || this.endReason !== undefined) return;
    this.#queue.push(arrival);
    if (!this.#hasReader && this.grant && isMessage(arrival) && !this.#hasWarnedOfUnread) {
      this.#hasWarnedOfUnread = true;
      this.#caller.warn(`role ${this.role}: messages arrive, but nothing reads owner.messages()`);
    }
  }

  async #keepRenewing(leaseMs: number): Promise<void> {
    while (!this.checkOver()) {
      this.#renewAt = now() + leaseMs / RENEWALS_PER_LEASE;
      if (this.#adoption === undefined) await this.#renew(leaseMs);
      const isDue = () => this.#renewAt === 0 || this.endReason !== undefined;
      await this.changed.until(isDue, undefined, this.#renewAt - now());
    }
  }

  async #renew(leaseMs: number): Promise<void> {
    const { number } = this;
    const sent = instant();
    const hasMoved = () => this.#adoption !== undefined || this.number !== number;
    try {
      const renewal = await this.#caller.json<{ fence: number | null; valid_ms: number }>({
        method: "POST",
        path: `/v1/claims/${number}/renew`,
        timeoutMs: leaseMs / 2,
        patienceMs: 0,
        kind: "urgent",
        via: this.#reader.link,
        needsNode: true,
        signal: this.#reader.closed,
      });
      if (!this.checkOver() && !hasMoved()) this.#onRenewed(renewal.fence, sent, renewal.valid_ms);
    } catch (error) {
      if (hasMoved()) return;
      if (hasType(error, "gone")) this.#end("gone");
      else if (!isTemporary(error)) throw error;
      this.#renewAt = Math.min(this.#renewAt, now() + leaseMs / 20);
    }
  }

  #onRenewed(fence: number | null, sent: Instant, validMs: number): void {
    if (this.grant && fence !== this.grant.fence) {
      this.#end("lease");
      return;
    }
    if (typeof fence !== "number") return;
    const pauseMs = Math.max(validMs / RENEWALS_PER_LEASE, RENEW_EVERY_MS_MIN);
    this.#renewAt = Math.min(this.#renewAt, sent.monotonicMs + pauseMs);
    if (this.grant) {
      this.grant.lease.extend(sent, validMs);
    } else if (elapsedMs(sent) < validMs) {
      const lease = new Lease(`the role ${this.role}`, sent, validMs, (why) => this.#end(why));
      this.grant = { fence, lease };
      this.#reader.needsNode = true;
      lease.watch();
      this.changed.notify();
    }
  }

  #fail(error: unknown): void {
    if (this.endReason !== undefined) return;
    if (this.grant) this.#caller.warn(`role ${this.role} is lost`, error);
    this.failure = { error };
    this.#end("closed");
  }

  #end(reason: string): void {
    if (this.endReason !== undefined) return;
    this.endReason = reason;
    this.#dropped += this.#queue.filter(isMessage).length;
    this.#queue = [];
    if (reason === "released") this.#reader.stop();
    else this.#reader.disconnect();
    this.grant?.lease.end(reason);
    this.changed.notify();
  }
}
