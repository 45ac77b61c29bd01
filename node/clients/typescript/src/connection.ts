/**
 * One connection to a node, which multiplexes calls. It retries nothing, and does not resume.
 *
 * What is ready at the end of a turn leaves in one message. Sockets and proxies buffer megabytes,
 * behind which a renewal would come too late, so other calls wait for a window that pongs open.
 *
 * A connection that has missed a heartbeat is in doubt: its node may hang, or a NAT may have
 * forgotten it while this process was suspended. Calls then wait for the answer to a ping, so that
 * they can still go elsewhere.
 */

import { bytesOf, concat, NO_BYTES, textOf } from "./bytes.js";
import {
  cutOff,
  errorOfProblem,
  malformed,
  NotSent,
  type RolecastError,
  unreachable,
} from "./errors.js";
import { Fifo } from "./fifo.js";
import {
  CONTENT_BYTES_MAX,
  type Credit,
  FrameWriter,
  frameReader,
  type Head,
  Kind,
  MORE,
  parseBatch,
  parseHead,
  readNumber,
} from "./frames.js";
import { isConnectFailure } from "./http.js";
import type { Exchange, Link, NodeState, Receiver, Request } from "./link.js";
import { chunksOf } from "./payload.js";
import { checkNodeRelease } from "./releases.js";
import { afterReads, endOfTurn, isPage, pollSockets } from "./runtime.js";
import { afterIfAlive, afterSilence, elapsedMs, type Instant, instant, now } from "./time.js";
import type { Transport } from "./transports.js";

interface OpenCall extends Exchange {
  readonly id: number;
  readonly request: Request;
  readonly receiver: Receiver;
  isWritten: boolean;
  upload: Upload | undefined;
  /** A response or a batch whose last continuation has not come. */
  partial: { kind: number; pieces: Uint8Array[] } | undefined;
}

/** What a node says first, and again when its state changes. */
interface Hello {
  node: string;
  version: string;
  stopping?: boolean;
  ready?: boolean;
  moves?: boolean;
  expires_in_ms?: number | null;
  /** Whether it takes a visitor's next token on this connection. */
  renews_token?: boolean;
  /** Its answer to such a token. */
  token_renewed?: boolean;
}

/** The rest of a body that needs continuations. */
interface Upload {
  /** What has been read and not sent. */
  chunk: Uint8Array;
  /** Where more comes from, unless `chunk` is the last. */
  source: AsyncGenerator<Uint8Array, void> | undefined;
  creditBytes: number;
}

/** The bytes that may await a pong. The slow window takes half a second at 1 Mbit/s. */
const WINDOW_BYTES = { slow: CONTENT_BYTES_MAX, fast: 256 << 10 };
/** A link is fast if its latest pong has come within this time. */
const FAST_PONG_MS = 250;
const UPLOAD_CREDIT_BYTES = 256 << 10;
const CHECK_EVERY_MS = 1000;
/** The node sends a heartbeat every 4 s. */
const DOUBT_AFTER_MS = 5000;
/** Checks are counted, so a blocked loop is no silence. */
const SILENT_CHECKS_MAX = 20;
/** The ids of pings. */
const Ping = { window: 1, doubt: 2 } as const;
/** After this time without a call, a connection is spare. This is a guess. */
const IDLE_MS_MAX = 10_000;
/** A reader that has closed may still owe replies, which the node awaits only while it is connected. */
const IDLE_READER_MS_MAX = 120_000;
/** A transport that cannot help keeping the process alive waits only this long for another call. */
const LINGER_MS = 100;
/** After this time without a read, a socket may have been closed unnoticed. */
const FRESH_MS = 2;
/** This is longer than a call takes by default. */
const RENEW_BEFORE_MS_MAX = 45_000;
const ID_MAX = 2 ** 30;
/** Clients that were dropped without `close` must not use up the sockets. This is a guess. */
const SPARES_MAX = 8;

/** They stay open, so that a call after a pause does not wait for a handshake. */
const spares = new Set<Connection>();

/** The calls on one transport. */
export class Connection implements Link {
  readonly url: string;
  readonly isOrdered = true;
  readonly hasHeartbeats = true;
  readonly isVisitor: boolean;
  readonly isHttp: boolean;
  isOpen = true;
  state: NodeState = "ready";
  node: string | undefined;
  moves = false;
  isLeft = false;
  isReplaced = false;
  doubtedSince: Instant | undefined;
  /** Whether the node would take the next token on this connection, or is being offered one. */
  renewal: "possible" | "pending" | "impossible" = "impossible";
  /** Called every second, and when its state changes. */
  onCheck = () => {};
  /** Called once, when it has ended. */
  onEnd = () => {};
  readonly #transport: Transport;
  readonly #calls = new Map<number, OpenCall>();
  readonly #unwritten = new Fifo<OpenCall>();
  readonly #urgent: OpenCall[] = [];
  /** The calls that have a continuation to send, in turn. */
  readonly #uploads = new Set<OpenCall>();
  readonly #writer = new FrameWriter();
  /** How much of the window each unanswered ping stands for. */
  readonly #pings: { bytes: number; sentAt: number }[] = [];
  #unpingedBytes = 0;
  #unconfirmedBytes = 0;
  #windowBytes = WINDOW_BYTES.slow;
  #greeting: { resolve(): void; reject(why: unknown): void } | undefined;
  #fresh: { since: Instant; forMs: number } | undefined;
  #hasOnlyStreams = true;
  #lastId = 0;
  #lastCall = { method: "", target: "", lines: "", head: NO_BYTES };
  #lastHead: Head | undefined;
  #isFlushDue = false;
  #isPosting = false;
  #hasEnded = false;
  #heardAt = instant();
  /** Whether the event loop has not waited since the last read. */
  #hasJustRead = false;
  #silentChecks = 0;
  #unansweredChecks = 0;
  #idleSince = this.#heardAt;
  #idleMsMax = IDLE_MS_MAX;
  #isRetired = false;
  #cancelCheck = () => {};
  #cancelLinger = () => {};

  constructor(url: string, transport: Transport, isVisitor: boolean) {
    this.isVisitor = isVisitor;
    this.isHttp = transport.http !== undefined;
    this.url = url;
    this.#transport = transport;
  }

  /** A visitor may not send a batch, and a proxy may refuse a POST that is longer than each message. */
  get takesBatches(): boolean {
    return !this.isVisitor && !this.isHttp;
  }

  get isSilent(): boolean {
    return this.#unansweredChecks > 1;
  }

  /** Whether its token expires soon. Mere streams are not worth a second connection before that. */
  get isExpiring(): boolean {
    if (this.#fresh === undefined) return false;
    if (this.#hasOnlyStreams && this.renewal === "impossible") return false;
    return elapsedMs(this.#fresh.since) >= this.#fresh.forMs;
  }

  /** Whether it has ended although its node seemed well. */
  get wasCut(): boolean {
    return this.#hasEnded && !this.#isRetired && !this.isSilent && this.state === "ready";
  }

  get isIdle(): boolean {
    return this.#calls.size === 0;
  }

  /** Exchanges hellos. It rejects with the type `gone` if POSTs do not reach the node of the GET. */
  async greet(hello: object): Promise<void> {
    const transport = this.#transport;
    const read = frameReader((kind, id, content) => this.#onFrame(kind, id, content));
    const onBytes = (bytes: Uint8Array) => {
      const heardAt = instant();
      this.#doubtAfter(elapsedMs(this.#heardAt, heardAt));
      this.#heardAt = heardAt;
      if (!this.#hasJustRead) afterReads(() => (this.#hasJustRead = false));
      this.#hasJustRead = true;
      this.#silentChecks = 0;
      this.#unansweredChecks = 0;
      try {
        read(bytes);
      } catch (error) {
        this.end(error);
      }
    };
    await new Promise<void>((resolve, reject) => {
      this.#greeting = { resolve, reject };
      transport.listen(onBytes, (why) => this.end(why));
      const message = this.#writer.add(Kind.hello, 0, bytesOf(JSON.stringify(hello))).take();
      transport.send(message)?.catch(reject);
    });
    if (transport.http) {
      // A load balancer may have chosen the right node by chance.
      const probe = this.#writer.add(Kind.pong, 0).take();
      await Promise.all([transport.send(probe), transport.send(probe)]);
    }
    if (this.#hasEnded) throw new Error("it was closed");
    this.#check();
    this.#onIdle();
  }

  start(request: Request, receiver: Receiver): Exchange {
    do this.#lastId = (this.#lastId % ID_MAX) + 1;
    while (this.#calls.has(this.#lastId));
    const call: OpenCall = {
      id: this.#lastId,
      request,
      receiver,
      isWritten: false,
      upload: undefined,
      partial: undefined,
      grant: (credit) => this.#grant(call, credit),
      cancel: () => this.#cancel(call),
    };
    if (this.isIdle) {
      this.#transport.socket?.ref();
      this.#cancelLinger();
      spares.delete(this);
    }
    this.#calls.set(call.id, call);
    if (request.credit === undefined) this.#hasOnlyStreams = false;
    if (request.isUrgent) {
      if (this.#urgent.push(call) === 1) endOfTurn(() => this.#flushUrgent());
    } else {
      this.#unwritten.push(call);
      this.#flushSoon();
    }
    return call;
  }

  retire(): void {
    this.#isRetired = true;
    if (this.isIdle) this.#onIdle();
  }

  /** Offers the node a visitor's next token. */
  offerToken(token: string | undefined): void {
    this.#writer.add(Kind.hello, 0, bytesOf(JSON.stringify({ protocol: 1, token })));
    this.#flushSoon();
  }

  /** Breaks off its streams, whose readers then open them on the current connection. */
  cutStreams(): void {
    for (const call of this.#calls.values()) {
      if (call.request.credit) this.#breakOff(call, "another connection has replaced it");
    }
  }

  /** Breaks off the calls that can be repeated at another node without this node's response. */
  cutMovableCalls(): void {
    for (const call of this.#calls.values()) {
      if (call.request.isMovable) this.#breakOff(call, "it is cut off from its mesh");
    }
  }

  /** Closes the transport, and fails the open calls. */
  end(why: unknown): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.isOpen = false;
    spares.delete(this);
    this.#cancelCheck();
    this.#cancelLinger();
    this.#greeting?.reject(why);
    this.#transport.close();
    this.onEnd();
    for (const call of this.#calls.values()) this.#breakOff(call, why);
  }

  #onFrame(flaggedKind: number, id: number, content: Uint8Array): void {
    const kind = flaggedKind & ~MORE;
    const call = this.#calls.get(id);
    switch (kind) {
      case Kind.response:
      case Kind.batch:
      case Kind.continuation:
        if (call) this.#onPiece(call, kind, content, flaggedKind >= MORE);
        break;
      case Kind.credit:
        if (call?.upload === undefined) break;
        call.upload.creditBytes += readNumber(content, 0);
        call.receiver.onProgress();
        if (call.upload.chunk.length > 0) this.#uploads.add(call);
        this.#flushSoon();
        break;
      case Kind.cancel:
        if (call) this.#breakOff(call, "the node could not complete its response");
        break;
      case Kind.ping:
        this.#writer.add(Kind.pong, id);
        this.#flushSoon();
        break;
      case Kind.pong:
        // The timers of a hidden page may run only once a minute, but heartbeats still arrive.
        if (id === 0 && this.isExpiring) this.onCheck();
        if (id === 0) break;
        if (id === Ping.doubt) this.doubtedSince = undefined;
        else this.#openWindow();
        this.#flushSoon();
        break;
      case Kind.hello:
        this.#onHello(JSON.parse(textOf(content)));
        break;
      case Kind.close:
        this.end(errorOfProblem(JSON.parse(textOf(content))));
    }
  }

  #onHello(hello: Hello): void {
    const { node, stopping, ready = true, expires_in_ms: validMs, token_renewed } = hello;
    if (this.node === undefined) {
      checkNodeRelease(this.url, hello.version);
      this.moves = hello.moves ?? false;
      if (hello.renews_token) this.renewal = "possible";
    }
    if (token_renewed !== undefined) this.renewal = token_renewed ? "possible" : "impossible";
    if (token_renewed) this.#fresh = undefined;
    this.node = node;
    this.state = ready ? "ready" : "unready";
    if (stopping) this.state = "stopping";
    if (typeof validMs === "number") {
      const forMs = validMs - Math.min(validMs / 2, RENEW_BEFORE_MS_MAX);
      this.#fresh ??= { since: this.#heardAt, forMs };
    }
    this.#greeting?.resolve();
    this.onCheck();
  }

  #onPiece(call: OpenCall, kind: number, piece: Uint8Array, hasMore: boolean): void {
    if (kind === Kind.continuation) call.partial?.pieces.push(piece);
    else call.partial = hasMore ? { kind, pieces: [piece] } : undefined;
    if (hasMore) {
      call.receiver.onProgress();
      return;
    }
    const { partial } = call;
    call.partial = undefined;
    if ((partial?.kind ?? kind) === Kind.batch) {
      const batch = partial ? concat(partial.pieces) : piece;
      this.#idleMsMax = IDLE_READER_MS_MAX;
      call.receiver.onBatch(parseBatch(batch), batch.length);
      return;
    }
    const first = partial?.pieces.shift() ?? piece;
    this.#lastHead = parseHead(first, this.#lastHead);
    const { status, headers, bytes } = this.#lastHead;
    const start = first.slice(bytes.length);
    const body = partial ? concat([start, ...partial.pieces]) : start;
    this.#remove(call);
    call.receiver.onAnswer({ status, headers, body, link: this });
  }

  #grant(call: OpenCall, credit: Credit): void {
    if (!this.#calls.has(call.id)) return;
    this.#writer.addCredit(call.id, credit);
    this.#flushSoon();
  }

  #cancel(call: OpenCall): void {
    if (!this.#calls.has(call.id)) return;
    if (call.isWritten && this.isOpen) {
      this.#writer.add(Kind.cancel, call.id);
      this.#flushSoon();
    }
    this.#remove(call);
  }

  #breakOff(call: OpenCall, why: unknown): void {
    this.#fail(call, call.isWritten ? cutOff(this.url, why) : unreachable(this.url, why));
  }

  #fail(call: OpenCall, error: RolecastError): void {
    if (!this.#calls.has(call.id)) return;
    this.#cancel(call);
    call.receiver.onError(error);
  }

  #remove(call: OpenCall): void {
    this.#calls.delete(call.id);
    if (call.upload) {
      this.#uploads.delete(call);
      call.upload.source?.return().catch(() => {});
      call.upload = undefined;
    }
    if (this.isIdle && !this.#hasEnded) this.#onIdle();
  }

  #onIdle(): void {
    const { socket } = this.#transport;
    this.#idleSince = this.#heardAt;
    this.#cancelLinger();
    if (this.#isRetired) this.end("it is not needed");
    else if (socket) socket.unref();
    else if (!isPage) this.#cancelLinger = afterIfAlive(LINGER_MS, () => this.retire());
  }

  #check(): void {
    this.#cancelCheck = afterSilence(CHECK_EVERY_MS, () => this.#check(), afterIfAlive);
    this.#doubtAfter(elapsedMs(this.#heardAt));
    if (this.doubtedSince) this.#unansweredChecks++;
    if (this.#silentChecks++ >= SILENT_CHECKS_MAX) {
      this.end(`it was silent for ${SILENT_CHECKS_MAX * CHECK_EVERY_MS} ms`);
    } else if (this.isIdle && this.isSilent) {
      this.retire();
    } else if (this.isIdle && elapsedMs(this.#idleSince) >= this.#idleMsMax) {
      if (this.state === "ready") spares.add(this);
      else this.retire();
      if (spares.size > SPARES_MAX) spares.values().next().value?.retire();
    }
    if (this.isOpen) this.onCheck();
  }

  #doubtAfter(silentMs: number): void {
    if (silentMs < DOUBT_AFTER_MS || this.doubtedSince) return;
    this.doubtedSince = this.#heardAt;
    this.#writer.add(Kind.ping, Ping.doubt);
    this.#flushSoon();
  }

  #flushSoon(): void {
    if (this.#isFlushDue) return;
    this.#isFlushDue = true;
    const silentMs = elapsedMs(this.#heardAt);
    this.#doubtAfter(silentMs);
    // A call that is written to a closed socket would have to be reported as "may have arrived".
    if (silentMs > FRESH_MS || !this.#hasJustRead) void pollSockets().then(this.#flush);
    else endOfTurn(this.#flush);
  }

  readonly #flush = (): void => {
    this.#isFlushDue = false;
    if (this.#isPosting || !this.#checkOpen()) return;
    const writer = this.#writer;
    const written: OpenCall[] = [];
    while (
      !this.doubtedSince &&
      this.#unconfirmedBytes < this.#windowBytes &&
      this.#unwritten.length + this.#uploads.size > 0
    ) {
      const before = writer.length;
      const call = this.#unwritten.shift();
      if (call && this.#writeCall(call, writer)) written.push(call);
      if (this.#uploads.size > 0) this.#writeContinuation();
      this.#useWindow(writer.length - before);
    }
    const posting = this.#send(writer, written);
    this.#isPosting = posting !== undefined;
    void posting?.then(() => {
      this.#isPosting = false;
      this.#flushSoon();
    });
  };

  #flushUrgent(): void {
    if (!this.#checkOpen()) return;
    const writer = new FrameWriter();
    const written = this.#urgent.splice(0).filter((call) => this.#writeCall(call, writer));
    void this.#send(writer, written);
  }

  #checkOpen(): boolean {
    if (!this.#transport.isOpen()) this.end("it was closed");
    return this.isOpen;
  }

  #send(writer: FrameWriter, calls: OpenCall[]): Promise<void> | undefined {
    if (writer.length === 0) return undefined;
    return this.#transport.send(writer.take())?.catch((error) => {
      if (error instanceof NotSent || isConnectFailure(error)) this.#onUnread(calls, error);
      else this.end(error);
    });
  }

  /** A POST has missed the node. The calls that it has in full can still get their responses. */
  #onUnread(unread: OpenCall[], why: unknown): void {
    this.isOpen = false;
    for (const call of unread) call.isWritten = false;
    for (const call of this.#calls.values()) {
      if (!call.isWritten || call.upload || call.request.credit) this.#breakOff(call, why);
    }
    this.retire();
  }

  #useWindow(bytes: number): void {
    this.#unconfirmedBytes += bytes;
    this.#unpingedBytes += bytes;
    if (this.#unpingedBytes < CONTENT_BYTES_MAX) return;
    this.#pings.push({ bytes: this.#unpingedBytes, sentAt: now() });
    this.#unpingedBytes = 0;
    this.#writer.add(Kind.ping, Ping.window);
  }

  #openWindow(): void {
    const ping = this.#pings.shift();
    if (ping === undefined) return;
    this.#unconfirmedBytes -= ping.bytes;
    this.#windowBytes = now() - ping.sentAt < FAST_PONG_MS ? WINDOW_BYTES.fast : WINDOW_BYTES.slow;
  }

  /** Writes the first frame of a call, unless the call has ended. */
  #writeCall(call: OpenCall, writer: FrameWriter): boolean {
    if (!this.#calls.has(call.id)) return false;
    const { body, credit } = call.request;
    const data = body?.data ?? NO_BYTES;
    const isBytes = ArrayBuffer.isView(data);
    let head = this.#headOf(call.request, undefined);
    if (isBytes && head.length + data.length <= CONTENT_BYTES_MAX) {
      writer.add(Kind.call, call.id, head, data);
    } else {
      head = this.#headOf(call.request, body?.length);
      if (head.length > CONTENT_BYTES_MAX) {
        this.#fail(call, malformed(`its name and options exceed ${CONTENT_BYTES_MAX} bytes`));
        return false;
      }
      writer.add(Kind.call | MORE, call.id, head);
      const source = isBytes ? undefined : chunksOf(data);
      call.upload = { chunk: isBytes ? data : NO_BYTES, source, creditBytes: UPLOAD_CREDIT_BYTES };
      this.#uploads.add(call);
    }
    if (credit) writer.addCredit(call.id, credit);
    call.isWritten = true;
    return true;
  }

  #headOf(
    { method, target, headers, isUnhurried }: Request,
    length: number | undefined,
  ): Uint8Array {
    let lines = length === undefined ? "" : `content-length: ${length}\n`;
    if (isUnhurried?.()) lines += "rolecast-unhurried: true\n";
    for (const name in headers) lines += `${name}: ${headers[name]}\n`;
    const last = this.#lastCall;
    if (target !== last.target || method !== last.method || lines !== last.lines) {
      this.#lastCall = { method, target, lines, head: bytesOf(`${method} ${target}\n${lines}\n`) };
    }
    return this.#lastCall.head;
  }

  #writeContinuation(): void {
    const call = this.#uploads.values().next().value as OpenCall;
    const upload = call.upload as Upload;
    const piece = upload.chunk.subarray(0, Math.min(upload.creditBytes, CONTENT_BYTES_MAX));
    this.#uploads.delete(call);
    upload.chunk = upload.chunk.subarray(piece.length);
    upload.creditBytes -= piece.length;
    if (upload.chunk.length === 0 && upload.source === undefined) {
      this.#writer.add(Kind.continuation, call.id, piece);
      return;
    }
    if (piece.length > 0) this.#writer.add(Kind.continuation | MORE, call.id, piece);
    if (upload.chunk.length === 0) void this.#readChunk(call, upload);
    else if (upload.creditBytes > 0) this.#uploads.add(call);
  }

  async #readChunk(call: OpenCall, upload: Upload): Promise<void> {
    try {
      // The source may reuse the buffer of its last chunk, which the writer has yet to copy.
      await undefined;
      const chunk = (await upload.source?.next())?.value;
      if (call.upload === undefined) return;
      if (chunk) upload.chunk = chunk;
      else upload.source = undefined;
      this.#uploads.add(call);
      this.#flushSoon();
    } catch (error) {
      this.#fail(call, error as RolecastError);
    }
  }
}
