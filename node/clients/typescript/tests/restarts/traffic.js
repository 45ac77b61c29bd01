/** Sends steadily, and prints what `tests/restarts/record.py` reads. It also runs in a page. */

const EVERY_MS = 20;

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export class Traffic {
  /** Resolves when the senders have been told to stop. */
  over;
  #print;
  #told = [];
  #begun;

  constructor(print) {
    this.#print = print;
    this.#begun = new Promise((resolve) => this.#told.push(resolve));
    this.over = new Promise((resolve) => this.#told.push(resolve));
  }

  /** The options of each client. */
  get options() {
    return { shuffle: true, onWarning: (message) => this.#print(`warned ${message}`) };
  }

  /** The first call begins the traffic, and the second one ends it. */
  tell() {
    this.#told.shift()?.();
  }

  report(what, kind, number, detail = "") {
    this.#print(`${what} ${kind} ${number} ${Date.now() / 1000} ${detail}`);
  }

  async receive(kind, messages) {
    for await (const message of messages) {
      this.report("got", kind, message.text());
      if (message.isRequest) void message.reply("");
    }
  }

  /** Calls each sender again and again, without waiting for its earlier calls, and `once` once. */
  async send(senders, once = {}) {
    this.#print("ready");
    await this.#begun;
    const calls = Object.entries(once).map(([kind, send]) => this.#call(kind, send, 0));
    let isOver = false;
    void this.over.then(() => {
      isOver = true;
    });
    for (let number = 0; !isOver; number++) {
      for (const [kind, send] of Object.entries(senders))
        calls.push(this.#call(kind, send, number));
      await sleep(EVERY_MS);
    }
    await Promise.all(calls);
    this.#print("finished");
  }

  async #call(kind, send, number) {
    this.report("due", kind, number);
    try {
      await send(String(number));
      this.report("done", kind, number);
    } catch (error) {
      this.report("failed", kind, number, error);
    }
  }
}
