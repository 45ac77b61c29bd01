/** Marks the messages that have come before, as when a crashed node was further ahead than the next. */

type Data = Record<string, unknown>;

/** A role's total order, or a sender's flow. */
interface Sequence {
  highest: number;
}

const SEQUENCES_MAX = 1024;

/** How far one stream has come in each sequence. */
export class Repeats {
  /** With the one that was used last at the end. */
  readonly #sequences = new Map<unknown, Sequence>();
  /** The flow of the last message, which saves a lookup for each further one. */
  #last: (Data & { sequence: Sequence }) | undefined;

  /** Sets `redelivered` if the stream has had this message, or a later one of its sequence. */
  mark(data: Data): void {
    if (typeof data.position === "number") {
      this.#last = undefined;
      advance(this.#find(data.role), data.position, data);
    } else if (data.flow != null && data.kind !== "request") {
      advance(this.#flowOf(data), data.seq as number, data);
    }
  }

  /** Large messages have a sequence of their own, because short ones may overtake them. */
  #flowOf({ origin, epoch, flow, event }: Data): Sequence {
    const last = this.#last;
    if (last && last.flow === flow && last.origin === origin) {
      if (last.epoch === epoch && last.event === event) return last.sequence;
    }
    const sequence = this.#find(`${origin} ${epoch} ${flow} ${event}`);
    this.#last = { origin, epoch, flow, event, sequence };
    return sequence;
  }

  #find(key: unknown): Sequence {
    const all = this.#sequences;
    const sequence = all.get(key) ?? { highest: -1 };
    all.delete(key);
    all.set(key, sequence);
    if (all.size > SEQUENCES_MAX) all.delete(all.keys().next().value);
    return sequence;
  }
}

function advance(sequence: Sequence, number: number, data: Data): void {
  if (number <= sequence.highest) data.redelivered = true;
  else sequence.highest = number;
}
