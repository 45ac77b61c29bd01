/** The token of a client, which a function may replace when the node refuses it. */

import { describe, malformed, NotSent } from "./errors.js";
import { after, now, onAbort } from "./time.js";

/** A token, or a function that gets one: at first, and again whenever the node refuses the last. */
export type Token = string | (() => string | Promise<string>);

/** One result of the token function, which may still be on its way. */
interface Issue {
  token: Promise<string>;
  askedAt: number;
}

/** A function that has not returned after this long is called again. This is a guess. */
const RETURNS_WITHIN_MS = 20_000;

/** Says whether a token is one that `Mesh.visitorToken` has issued. */
export function isVisitorToken(token: string | undefined): boolean {
  return token?.startsWith("rcv1.") ?? false;
}

/** Shares one token among all calls, so that many refusals cause one call of the function. */
export class TokenCache {
  readonly #source: Token | undefined;
  #pending: Issue | undefined;
  #current: string | undefined;
  #wasAccepted = false;

  constructor(source: Token | undefined) {
    this.#source = source;
  }

  /** Whether a call that was refused may succeed with the next token. */
  get isRenewable(): boolean {
    return typeof this.#source === "function";
  }

  /** Whether the function has been called and has not returned. */
  get isPending(): boolean {
    return this.#pending !== undefined;
  }

  /** Returns the token for a new connection. */
  async obtain(signal: AbortSignal): Promise<string | undefined> {
    const source = this.#source;
    if (typeof source !== "function") return source === undefined ? undefined : checked(source);
    if (this.#current) return this.#current;
    if (!this.#pending || now() - this.#pending.askedAt >= RETURNS_WITHIN_MS) {
      this.#pending = { token: this.#ask(source), askedAt: now() };
      this.#adopt(this.#pending);
    }
    return within(this.#pending.token, RETURNS_WITHIN_MS, signal);
  }

  /** Forgets a token that the node has refused. */
  discard(): void {
    this.#current = undefined;
  }

  /** Records that the node has accepted a token. */
  noteAccepted(): void {
    this.#wasAccepted = true;
  }

  /**
   * Returns what to throw for an invalid or refused token. A function that has worked before may
   * have passed on the error page of a web server that is restarting, so its failure is temporary.
   */
  errorOf(cause: unknown): unknown {
    if (!this.#wasAccepted || !this.isRenewable) return cause;
    const message = `not sent: the token function has returned no valid token: ${describe(cause)}`;
    return new NotSent(message, { type: "no-token", cause });
  }

  async #ask(source: () => string | Promise<string>): Promise<string> {
    const token = await ask(source);
    try {
      return checked(token);
    } catch (error) {
      throw this.errorOf(error);
    }
  }

  /** Keeps the function's result, even if no call waits for it any more. */
  #adopt(issue: Issue): void {
    const settle = (current: string | undefined) => {
      if (this.#pending !== issue) return;
      this.#pending = undefined;
      this.#current = current;
    };
    issue.token.then(settle, () => settle(undefined));
  }
}

async function ask(source: () => string | Promise<string>): Promise<unknown> {
  try {
    return await source();
  } catch (cause) {
    const message = `not sent: the token function has failed: ${describe(cause)}`;
    throw new NotSent(message, { type: "no-token", cause });
  }
}

async function within(token: Promise<string>, ms: number, signal?: AbortSignal): Promise<string> {
  let cancel = () => {};
  let unsubscribe = () => {};
  try {
    return await new Promise<string>((resolve, reject) => {
      const message = `not sent: the token function has not returned within ${ms} ms`;
      cancel = after(ms, () => reject(new NotSent(message, { type: "no-token" })));
      unsubscribe = onAbort(signal, () => reject(signal?.reason));
      token.then(resolve, reject);
    });
  } finally {
    cancel();
    unsubscribe();
  }
}

function checked(token: unknown): string {
  if (typeof token !== "string" || !/^[ -~]+$/.test(token.trim())) {
    throw malformed("a token is a string of printable ASCII characters");
  }
  return token.trim();
}
