/** Tells the nodes that stop whether this client moves away, and keeps its sends in order meanwhile. */

import { type Call, parse, segment } from "./call.js";
import type { Connection } from "./connection.js";
import type { Answer } from "./link.js";
import { after, now, sleep } from "./time.js";

/** While a node that stops waits for this client: how often and for how long it looks for another. */
const SEARCH = { everyMs: 100, forMs: 2000 };
/** A node answers a switch within about 2 s, but the call may wait behind long payloads. */
const SWITCHED_WITHIN_MS = 30_000;

/** The connections of one client whose nodes stop. */
export class Departures {
  readonly #onChange: () => void;
  readonly #searched = new WeakSet<Connection>();
  /** The names, as they stand in a path, to which former nodes may still have earlier sends. */
  readonly #pending = new Map<Connection, Set<string> | "any">();

  /** `onChange` is called when a connection has been left, and when calls may go on. */
  constructor(onChange: () => void) {
    this.#onChange = onChange;
  }

  /** Says whether a call has to wait. Messages from two nodes have no common order. */
  holdsBack({ destination, kind, path }: Call): boolean {
    if (this.#pending.size === 0 || destination === undefined || kind === "result") return false;
    const name = path.split("/")[3] ?? "";
    return [...this.#pending.values()].some((names) => names === "any" || names.has(name));
  }

  /** Dials until another connection has replaced one whose node stops, or gives the move up. */
  async search(
    connection: Connection,
    isCurrent: () => boolean,
    dial: () => Promise<void>,
  ): Promise<void> {
    if (!awaitsMove(connection) || this.#searched.has(connection)) return;
    this.#searched.add(connection);
    const until = now() + SEARCH.forMs;
    do {
      await dial().catch(() => {});
      if (isCurrent()) await sleep(SEARCH.everyMs);
    } while (isCurrent() && awaitsMove(connection) && now() < until);
    await this.leave(connection, false);
  }

  /** Tells a node that stops whether this client moves, unless it has been told. */
  async leave(connection: Connection, canMove: boolean): Promise<void> {
    if (!awaitsMove(connection)) return;
    if (!canMove) {
      connection.moves = false;
      await tell(connection, "DELETE");
      return;
    }
    connection.isLeft = true;
    this.#pending.set(connection, "any");
    while (this.#pending.has(connection)) {
      const switched = tell(connection, "POST");
      this.#onChange();
      const answer = await switched;
      const names = answer?.status === 200 ? parse<{ pending: string[] }>(answer).pending : [];
      if (names.length > 0) this.#pending.set(connection, new Set(names.map(segment)));
      else this.#pending.delete(connection);
    }
    this.#onChange();
  }
}

function awaitsMove({ isOpen, state, moves, isLeft }: Connection): boolean {
  return isOpen && state === "stopping" && moves && !isLeft;
}

/** Makes a call behind all earlier ones of a connection, and waits for any outcome. */
function tell(connection: Connection, method: string): Promise<Answer | undefined> {
  if (!connection.isOpen) return Promise.resolve(undefined);
  return new Promise((resolve) => {
    const end = (answer?: Answer) => {
      cancelTimer();
      exchange.cancel();
      resolve(answer);
    };
    const cancelTimer = after(SWITCHED_WITHIN_MS, end);
    const exchange = connection.start(
      {
        method,
        target: "/v1/move",
        headers: undefined,
        body: undefined,
        isUrgent: false,
        isUnhurried: undefined,
        credit: undefined,
      },
      { onAnswer: end, onError: () => end(), onBatch() {}, onProgress() {} },
    );
  });
}
