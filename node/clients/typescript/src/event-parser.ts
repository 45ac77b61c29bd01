/** Parses server-sent events, as the HTML standard defines them in "Server-sent events". */

/** An event as it was sent. */
export interface RawEvent {
  name: string;
  data: string;
  /** The event's id, or else that of the last event that had one. */
  id: string;
}

/** Turns the bytes of one connection into events, wherever the bytes are split. */
export class EventParser {
  readonly #decoder = new TextDecoder();
  #unfinishedLine = "";
  #isAfterCarriageReturn = false;
  #name = "";
  #data: string[] = [];
  #id: string;

  constructor(lastId = "") {
    this.#id = lastId;
  }

  /** Takes the next bytes, and returns the events that they complete. */
  feed(piece: Uint8Array): RawEvent[] {
    let text = this.#decoder.decode(piece, { stream: true });
    if (text === "") return [];
    if (this.#isAfterCarriageReturn && text.startsWith("\n")) text = text.slice(1);
    this.#isAfterCarriageReturn = text.endsWith("\r");
    const lines = text.split(/\r\n|\r|\n/);
    lines[0] = this.#unfinishedLine + lines[0];
    this.#unfinishedLine = lines.pop() ?? "";
    const events: RawEvent[] = [];
    for (const line of lines) {
      if (line === "") this.#onEnd(events);
      else this.#onField(line);
    }
    return events;
  }

  #onField(line: string): void {
    const colon = line.includes(":") ? line.indexOf(":") : line.length;
    const name = line.slice(0, colon);
    const value = line.slice(line[colon + 1] === " " ? colon + 2 : colon + 1);
    if (name === "event") this.#name = value;
    else if (name === "data") this.#data.push(value);
    else if (name === "id" && !value.includes("\0")) this.#id = value;
  }

  #onEnd(events: RawEvent[]): void {
    if (this.#data.length > 0) {
      events.push({ name: this.#name || "message", data: this.#data.join("\n"), id: this.#id });
    }
    this.#name = "";
    this.#data = [];
  }
}
