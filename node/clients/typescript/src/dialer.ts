/** Which node a client uses: it connects on demand, tries each address, and leaves a failing node. */

import { type Call, followsFailover } from "./call.js";
import { Connection } from "./connection.js";
import { Departures } from "./departures.js";
import { hasType, isTemporary, NotSent, RolecastError, unreachable } from "./errors.js";
import { type Http, isFetchMocked, lookupFrom, withFetch } from "./http.js";
import { type Link, SingleRequests } from "./link.js";
import { nodeProcess } from "./runtime.js";
import { afterSilence, Condition, now, onAbort, unlessAborted } from "./time.js";
import { isVisitorToken, type TokenCache } from "./token.js";
import { NoConnection, openTransport, type Transport } from "./transports.js";

/**
 * How long a node has for the handshake of WebSocket and for its hello. These are guesses, but for
 * Chromium, which delays a handshake by up to 5 s if earlier ones have failed.
 */
const LIMITS = {
  onlyAddress: { upgradeWithinMs: 2500, withinMs: 20_000 },
  oneOfSeveral: { upgradeWithinMs: 1300, withinMs: 4000 },
  browser: { upgradeWithinMs: 7000, withinMs: 20_000 },
};
/** The "connection attempt delay" that RFC 8305 recommends. */
const STAGGER_MS = 250;
/** How often other nodes are tried while this one refuses calls, or is only a last resort. */
const LEAVE_EVERY_MS = { refusing: 250, lastResort: 5000 };
/** For how long a balancer may lead to other nodes than the former one. */
const HOME_SEARCH_MS = 2000;
/** A proxy restarts within this time. After it, the jobs of a dead node may run elsewhere. */
const RETURN_WITHIN_MS = 5000;
const SPREADS = "spreads this program's requests over several nodes, without session affinity";
/** The live page tells the programs of one machine apart by this. */
const AGENT = `rolecast-typescript${nodeProcess ? ` (pid ${nodeProcess.pid})` : ""}`;

/** The links of one client. Only the current one gets new calls; older ones finish theirs. */
export class Dialer {
  /** How many links it has used. */
  generation = 0;
  readonly #changed = new Condition();
  readonly #departures = new Departures(() => this.#changed.notify());
  readonly #urls: string[];
  readonly #tokens: TokenCache;
  readonly #program: string | undefined;
  readonly #proxy: boolean | undefined;
  readonly #connections = new Set<Connection>();
  /** For each URL, how often it was silent. Its name may stand for several nodes. */
  readonly #silences = new Map<string, number>();
  #latest: Link | undefined;
  #mocked: Link | undefined;
  /** The address that has worked last. Its node has this client's jobs, locks and readers. */
  #index = 0;
  #dialing: { done: Promise<void>; abandon: AbortController } | undefined;
  /** The latest connection that was cut. */
  #cut: { connection: Connection; at: number } | undefined;
  #returning: Promise<void> | undefined;
  #leftAt = -Infinity;
  /** Resolves when the visitor is on this page. */
  #shown: Promise<unknown> | undefined;

  constructor(urls: string[], tokens: TokenCache, program: string | undefined, proxy?: boolean) {
    this.#urls = urls;
    this.#tokens = tokens;
    this.#program = program;
    this.#proxy = proxy;
  }

  /** The link for new calls, if there is one. */
  get current(): Link | undefined {
    return this.#latest?.isOpen ? this.#latest : undefined;
  }

  /** Whether there is such a link, and its node responds. */
  get isConnected(): boolean {
    return this.current !== undefined && this.current.doubtedSince === undefined;
  }

  /** Whether it knows the addresses of several nodes. */
  get hasAlternatives(): boolean {
    return this.#urls.length > 1;
  }

  /** Returns the link for a call, if there is one. A mock of `fetch` gets all calls but streams. */
  linkFor(call: Call): Link | undefined {
    const { via } = call;
    const isUsable = (link: Link) => link.isOpen && !(link.isReplaced && followsFailover(call));
    if (via && isUsable(via)) return via;
    if (this.#departures.holdsBack(call)) return undefined;
    if (via?.node && via.node !== this.current?.node) {
      const same = [...this.#connections].find((link) => isUsable(link) && link.node === via.node);
      if (same || this.#homeOf(call)) return same;
    }
    if (call.stream || !isFetchMocked()) return this.current;
    if (!this.#mocked?.isOpen) {
      this.#mocked = this.#singleRequests(this.#urls[0] as string, withFetch);
    }
    return this.#mocked;
  }

  /** Makes one attempt to get the link that a call lacks. */
  connectFor(call: Call): Promise<void> {
    if (this.#departures.holdsBack(call)) {
      return this.#changed.until(() => !this.#departures.holdsBack(call));
    }
    const home = this.#homeOf(call);
    if (home === undefined) return this.connect();
    this.#returning ??= this.#returnTo(home).finally(() => {
      this.#returning = undefined;
    });
    return this.#returning;
  }

  /** Tries each address once. All callers share one attempt, which may end without a link. */
  connect(first = this.#index): Promise<void> {
    if (this.#dialing === undefined) {
      const abandon = new AbortController();
      const done = this.#dialWithToken(first, abandon.signal)
        .catch((error) => {
          if (!abandon.signal.aborted) throw error;
        })
        .finally(() => {
          this.#dialing = undefined;
        });
      this.#dialing = { done, abandon };
    }
    return this.#dialing.done;
  }

  /** Waits for so long, or until there is a link after that of `generation`. */
  pause(ms: number, generation: number, signal: AbortSignal): Promise<void> {
    return this.#changed.until(() => this.generation > generation && this.isConnected, signal, ms);
  }

  /** Waits until the streams of a link should move, or the signal aborts. */
  async whenLeft(link: Link, signal: AbortSignal): Promise<void> {
    await this.#changed.until(() => link.isLeft === true, signal).catch(() => {});
  }

  /** Ends an attempt that no call waits for, since it would keep the process alive. */
  abandon(): void {
    if (this.#dialing && !this.isConnected) this.#dialing.abandon.abort();
  }

  /** Returns the error for a call whose time has run out during `connect`. */
  overdueError(): RolecastError {
    if (!this.#tokens.isPending) return unreachable(this.#urls.join(", "), "no response");
    return new NotSent("not sent: the token function has not returned", { type: "no-token" });
  }

  /** Looks for a better node than that of this link. Until then, calls still go to it. */
  leave(link: Link, everyMs = LEAVE_EVERY_MS.refusing): void {
    if (link !== this.#latest || now() < this.#leftAt + everyMs) return;
    this.#leftAt = now();
    this.connect(this.#index + 1).catch(() => {});
  }

  /** Gives later calls another token than this link's, and returns whether there can be one. */
  renewToken(link: Link): boolean {
    if (!this.#tokens.isRenewable) return false;
    if (link === this.#latest || link === this.#mocked) this.#tokens.discard();
    if (link === this.#latest) {
      this.#latest = undefined;
      link.retire();
    }
    return true;
  }

  /** Closes each connection when its calls have ended. A later call connects again. */
  retire(): void {
    for (const connection of this.#connections) connection.retire();
  }

  /** Returns the cut connection at whose address a call should look for its node, if any. */
  #homeOf({ via, needsNode }: Call): Connection | undefined {
    if (!needsNode || !this.#cut || now() > this.#cut.at + RETURN_WITHIN_MS) return undefined;
    const { connection } = this.#cut;
    const hasMoved = this.current !== undefined && this.current.url !== connection.url;
    return hasMoved && connection.node === via?.node ? connection : undefined;
  }

  /** Connects to a former node besides the current one. */
  async #returnTo(home: Connection): Promise<void> {
    const { signal } = new AbortController();
    const link = await this.#dialHome(home.url, home, await this.#tokens.obtain(signal), signal);
    if (link.node === home.node) return;
    this.#cut = undefined;
    link.retire();
  }

  async #dialWithToken(first: number, signal: AbortSignal): Promise<void> {
    await this.#shown;
    for (let isFirst = true; ; isFirst = false) {
      try {
        await this.#dialEach(first, await this.#tokens.obtain(signal), signal);
        return this.#tokens.noteAccepted();
      } catch (error) {
        if (!hasType(error, "unauthorized")) throw error;
        this.#tokens.discard();
        if (!isFirst || !this.#tokens.isRenewable) throw this.#tokens.errorOf(error);
      }
    }
  }

  /**
   * A failover has to be quick, so its attempts overlap, as in RFC 8305, section 5. The first
   * connection has no such deadline, and the former node is worth waiting for.
   */
  async #dialEach(first: number, token: string | undefined, signal: AbortSignal): Promise<void> {
    const errors: unknown[] = [];
    const former = this.#latest;
    const wasSilent = this.current?.isSilent;
    const race = new AbortController();
    const unsubscribe = onAbort(signal, () => race.abort());
    const running = new Set<number>();
    const ended = new Condition();
    let lastResort: Link | undefined;
    let best: Link | undefined;
    const attempt = async (index: number) => {
      running.add(index);
      try {
        const link = await this.#dialHome(this.#urls[index] as string, former, token, race.signal);
        // The node that was in use has running jobs, whose ends only it can take.
        const isFormer = !this.current && link.url === former?.url;
        if (best) link.retire();
        else if (link.state === "ready" || (link.state === "stopping" && isFormer)) best = link;
        else if (lastResort || this.isConnected) link.retire();
        else lastResort = link;
      } catch (error) {
        errors.push(error);
        // Calls with short timeouts would otherwise never get past a node that hangs.
        if (signal.aborted) this.#index = index + 1;
      }
      running.delete(index);
      ended.notify();
    };
    for (let turn = 0; turn < this.#urls.length && !best && !signal.aborted; turn++) {
      const index = (first + turn) % this.#urls.length;
      const waitMs = former && former.url !== this.#urls[index] ? STAGGER_MS : Infinity;
      void attempt(index);
      await ended.until(() => best !== undefined || !running.has(index), undefined, waitMs);
    }
    await ended.until(() => best !== undefined || running.size === 0);
    unsubscribe();
    race.abort();
    if (best) {
      lastResort?.retire();
      return wasSilent && this.isConnected ? best.retire() : this.#use(best);
    }
    if (lastResort) return this.#use(lastResort);
    if (errors.length === 0) return;
    // The other nodes would fail alike, because they have the same token and protocol.
    const refusal = errors.find(
      (error) => hasType(error, "unauthorized") || hasType(error, "needs-upgrade"),
    );
    if (errors.length > 1 && errors.every((error) => hasType(error, "unreachable"))) {
      throw unreachable(this.#urls.join(", "), errors[0]?.cause);
    }
    throw refusal ?? errors.find(isTemporary) ?? errors[0];
  }

  /**
   * Behind a load balancer, looks for the node of a connection that was cut, since only that knows
   * its jobs and locks. Visitors have none, and are too many to look for a dead node.
   */
  async #dialHome(
    url: string,
    cut: Link | undefined,
    token: string | undefined,
    signal: AbortSignal,
  ): Promise<Link> {
    const first = await this.#dial(url, token, signal);
    const hasHome = cut instanceof Connection && cut.wasCut && cut.url === url && !cut.isVisitor;
    if (!hasHome || first.node === cut.node) return first;
    const searching = new AbortController();
    const cancelTimer = afterSilence(HOME_SEARCH_MS, () => searching.abort());
    let home: Link | undefined;
    const strangers = [first.node];
    while (!home && !searching.signal.aborted && !rulesOutOthers(strangers)) {
      const link = await this.#dial(url, token, searching.signal).catch(() => undefined);
      if (link?.node === cut.node) home = link;
      else link?.retire();
      strangers.push(link?.node ?? first.node);
    }
    cancelTimer();
    if (home) first.retire();
    return home ?? first;
  }

  #use(link: Link): void {
    this.#latest = link;
    this.#index = this.#urls.indexOf(link.url);
    this.generation++;
    for (const connection of this.#connections) {
      if (connection !== link) this.#clear(connection);
    }
    this.#changed.notify();
  }

  /** Looks for a replacement of the current connection if it needs one. */
  #review(connection: Connection): void {
    const needsToken = connection.isExpiring && this.#tokens.isRenewable;
    if (needsToken && !connection.isIdle && connection.renewal === "possible") {
      void this.#renewOn(connection);
    }
    if (connection === this.#latest) {
      const isCurrent = () => connection === this.#latest;
      void this.#departures.search(connection, isCurrent, () => this.connect(this.#index + 1));
    }
    if (this.#dialing) return;
    if (connection !== this.#latest) {
      if (this.isConnected) this.#clear(connection);
    } else if (connection.isSilent) {
      this.#countSilence(connection.url);
      this.leave(connection);
    } else if (needsToken && connection.renewal !== "pending") {
      this.#tokens.discard();
      if (connection.isIdle) connection.retire();
      else this.connect().catch(() => {});
    } else if (connection.state !== "ready") {
      this.leave(connection, LEAVE_EVERY_MS.lastResort);
    }
  }

  /** Sends the next token over an open connection, so that its streams stay at their node. */
  async #renewOn(connection: Connection): Promise<void> {
    connection.renewal = "pending";
    this.#tokens.discard();
    try {
      connection.offerToken(await this.#tokens.obtain(new AbortController().signal));
    } catch {
      // The next check tries again, and a call reports the error once the token has expired.
      connection.renewal = "possible";
    }
  }

  /** Takes from a former connection what is better off with the current one. */
  #clear(former: Connection): void {
    const current = this.#latest;
    if (current?.state === "ready") void this.#departures.leave(former, current.moves ?? false);
    if (!(current instanceof Connection)) return;
    // A visitor's streams resume at the same node without a loss, and a browser has few sockets.
    const isDouble = former.isVisitor && former.node === current.node;
    const isCutOff = former.state === "unready" && current.state === "ready";
    if (former.isSilent) {
      former.end("it was silent");
    } else if (isDouble || isCutOff) {
      former.isReplaced ||= isCutOff;
      former.cutStreams();
      if (isCutOff) former.cutMovableCalls();
      former.retire();
    }
  }

  #countSilence(url: string): void {
    this.#silences.set(url, (this.#silences.get(url) ?? 0) + 1);
  }

  async #dial(url: string, token: string | undefined, abandoned: AbortSignal): Promise<Link> {
    const limits = this.#urls.length > 1 ? LIMITS.oneOfSeveral : LIMITS.onlyAddress;
    const { upgradeWithinMs, withinMs } = nodeProcess ? limits : LIMITS.browser;
    const givingUp = new AbortController();
    const { signal } = givingUp;
    const giveUp = () => givingUp.abort();
    const cancelTimer = afterSilence(withinMs, giveUp);
    const unsubscribe = onAbort(abandoned, giveUp);
    // A proxy may check the token too. A page would need permission for each header.
    const headers = nodeProcess ? headersOf(token) : {};
    let transport: Transport | undefined;
    try {
      const lookup = lookupFrom(this.#silences.get(url) ?? 0);
      // Chromium would delay each further handshake, as for a visitor's next token.
      const isHttpOnly = [...this.#connections].some((open) => open.url === url && open.isHttp);
      transport = await openTransport({
        url,
        headers,
        lookup,
        proxy: this.#proxy,
        isHttpOnly,
        upgradeWithinMs,
        signal,
      });
      const connection = new Connection(url, transport, isVisitorToken(token));
      const hello = { protocol: 1, token, program: this.#program, agent: AGENT, moves: true };
      await unlessAborted(connection.greet(hello), signal);
      this.#track(connection);
      return connection;
    } catch (error) {
      let why = signal.aborted ? `it was silent for ${withinMs} ms` : error;
      if (signal.aborted) this.#countSilence(url);
      giveUp();
      if (transport?.http && hasType(why, "gone")) {
        why = new NoConnection(transport.http, { url, proxy: this.#proxy }, SPREADS);
      }
      if (why instanceof NoConnection) return this.#singleRequests(url, why.http, why);
      // Where a node has been, a proxy's own response says only that the node is away.
      const isProxy = this.generation > 0 && hasType(why, "foreign");
      if (isProxy || !(why instanceof RolecastError)) throw unreachable(url, why);
      throw new NotSent(why.message, why);
    } finally {
      cancelTimer();
      unsubscribe();
    }
  }

  #singleRequests(url: string, http: Http, refusal?: NoConnection): Link {
    const headers = (signal: AbortSignal) => this.#tokens.obtain(signal).then(headersOf);
    return new SingleRequests({ url, http, headers, refusal });
  }

  #track(connection: Connection): void {
    // An open connection would keep a page out of the back/forward cache.
    const onHide = () => {
      this.#shown = new Promise((show) => addEventListener("pageshow", show, { once: true }));
      connection.end("the visitor has left the page");
    };
    globalThis.addEventListener?.("pagehide", onHide);
    this.#connections.add(connection);
    connection.onCheck = () => this.#review(connection);
    connection.onEnd = () => {
      globalThis.removeEventListener?.("pagehide", onHide);
      this.#connections.delete(connection);
      if (connection.wasCut) this.#cut = { connection, at: now() };
    };
  }
}

/** Whether a balancer that picks at random would have led to one more node in 99 % of all cases. */
function rulesOutOthers(reached: unknown[]): boolean {
  const count = new Set(reached).size;
  return (count / (count + 1)) ** reached.length < 0.01;
}

function headersOf(token: string | undefined): Record<string, string> {
  return {
    ...(token !== undefined && { authorization: `Bearer ${token}` }),
    ...(nodeProcess && { "user-agent": AGENT }),
  };
}
