/**
 * One Socket.IO server's connection to the others, which all its namespaces share.
 *
 * Each server holds `NAME:all` for commands and requests, and `NAME:server:ID` for responses.
 * Its node releases the second 3 s after its connection has ended, so the servers need no heartbeats:
 * the result of an empty message to `NAME:server:*`, a *probe*, lists those that are there.
 * The first resumes after a broken connection. It hands nothing over, or a new server would
 * run the old commands that a crashed one has left.
 *
 * A server that closes says goodbye. One that vanishes without that may only be cut off from its
 * node, and still have its clients, so a request that has found it waits until it times out.
 */

import { MessageType } from "socket.io-adapter";
import type { Mesh, Message, Sent, Stream } from "../index.js";
import { HAS_NO_SUCCESSOR, LINGERS, type ListenOptions } from "../role-reader.js";
import { decode, encode } from "./encoding.js";

/** A message of `ClusterAdapter`. Its `uid` is the id of the server that has sent it. */
export interface Packet {
  uid: string;
  nsp: string;
  type: number;
  data?: { requestId?: string; clientCount?: number; packet?: unknown; sockets?: unknown[] };
}

/** A request that has been sent. */
export interface Asked {
  /** The ids of the servers whose responses count. */
  servers: Promise<string[]>;
  /** Ignores further responses. */
  end(): void;
}

/** The responses to a request, and the error if some are missing. */
export interface Gathered {
  responses: Packet[];
  error: Error | undefined;
}

/** The namespace of a goodbye, which no adapter has. */
const WHOLE_SERVER = "";

/** Sends to the other servers, and receives from them. A failure to send is a warning. */
export class Cluster {
  readonly id = crypto.randomUUID();
  readonly #mesh: Mesh;
  readonly #all: string;
  readonly #serverPrefix: string;
  readonly #streams: Stream<Message>[] = [];
  readonly #requests = new Map<string | undefined, (response: Packet) => void>();
  readonly #sending = new Set<Promise<unknown>>();
  readonly #gathering = new Set<Promise<unknown>>();
  readonly #onGoodbye = new Set<(server: string) => void>();
  #isFailing = false;

  constructor(mesh: Mesh, name: string) {
    this.#mesh = mesh;
    this.#all = `${name}:all`;
    this.#serverPrefix = `${name}:server:`;
  }

  /** Resolves when the other servers can reach this one. `onPacket` gets their commands and requests. */
  async join(onPacket: (packet: Packet) => void): Promise<void> {
    try {
      // In this order, a server that a probe finds also gets the request.
      await this.#listen(this.#all, { [HAS_NO_SUCCESSOR]: true }, (packet) => {
        if (packet.nsp !== WHOLE_SERVER) return onPacket(packet);
        for (const listener of this.#onGoodbye) listener(packet.uid);
      });
      await this.#listen(
        this.#serverPrefix + this.id,
        { release: true, [LINGERS]: true },
        (response) => this.#requests.get(response.data?.requestId)?.(response),
      );
    } catch (error) {
      await this.leave();
      throw error;
    }
  }

  /** Stops receiving, and waits for the requests and messages in flight. */
  async leave(): Promise<void> {
    // `io.close()` has just run the handlers of `disconnect`, which often call `fetchSockets`.
    while (this.#gathering.size > 0) await Promise.all(this.#gathering);
    const [commands, responses] = this.#streams.splice(0);
    await responses?.close();
    await commands?.close();
    await Promise.all(this.#sending);
    // This comes last, so that it overtakes no response, and no later probe finds this server.
    if (responses) this.tell({ uid: this.id, nsp: WHOLE_SERVER, type: MessageType.ADAPTER_CLOSE });
    await Promise.all(this.#sending);
  }

  /** Returns the ids of the other servers. */
  async probe(): Promise<string[]> {
    const { roles } = await this.#publish(`${this.#serverPrefix}*`, undefined, true);
    const ids = Object.keys(roles).map((role) => role.slice(this.#serverPrefix.length));
    if (!ids.includes(this.id)) {
      throw new Error("this Socket.IO server is closed, or is reconnecting to its node");
    }
    return ids.filter((id) => id !== this.id);
  }

  /** Sends a command to all servers. It throws if the packet cannot be encoded. */
  tell(packet: Packet): void {
    void this.#publish(this.#all, encode(packet));
  }

  /** Sends a response to one server. */
  respond(server: string, packet: Packet): void {
    try {
      void this.#publish(this.#serverPrefix + server, encode(packet));
    } catch (error) {
      this.#mesh.warn("an answer to another Socket.IO server must be JSON or binary data", error);
    }
  }

  /** Sends a request to all servers. It throws if the packet cannot be encoded. */
  ask(request: Packet, onResponse: (response: Packet) => void): Asked {
    const requestId = crypto.randomUUID();
    const payload = encode({ ...request, data: { ...request.data, requestId } });
    const sent = Promise.all([this.probe(), this.#publish(this.#all, payload)]);
    const servers = sent.then(([ids]) => ids);
    this.#requests.set(requestId, (response) => {
      // A server that is just joining may respond although the probe has missed it.
      const accept = (ids: string[]) => ids.includes(response.uid) && onResponse(response);
      void servers.then(accept, () => {});
    });
    return { servers, end: () => this.#requests.delete(requestId) };
  }

  /** Sends a request to all servers, and waits until each has responded or said goodbye. */
  gather(request: Packet, timeoutMs: number): Promise<Gathered> {
    const responses: Packet[] = [];
    const finished = new Set<string>();
    let found: string[] | undefined;
    let onFinished: (server: string) => void;
    const asked = this.ask(request, (response) => {
      responses.push(response);
      onFinished(response.uid);
    });
    const gathered = new Promise<Gathered>((resolve) => {
      const missing = () => found?.filter((server) => !finished.has(server));
      const end = (error?: Error) => {
        this.#gathering.delete(gathered);
        this.#onGoodbye.delete(onFinished);
        clearTimeout(timer);
        asked.end();
        resolve({ responses, error });
      };
      const timer = setTimeout(() => end(timeoutError(missing(), timeoutMs)), timeoutMs);
      onFinished = (server) => {
        finished.add(server);
        if (missing()?.length === 0) end();
      };
      this.#onGoodbye.add(onFinished);
      asked.servers.then((servers) => {
        found = servers;
        if (missing()?.length === 0) end();
      }, end);
    });
    this.#gathering.add(gathered);
    return gathered;
  }

  #publish(role: string, payload: Uint8Array | undefined, pattern = false): Promise<Sent> {
    const sent = this.#mesh.publish(role, payload, pattern ? { pattern } : {});
    const settled = sent.then(
      () => {
        this.#sending.delete(settled);
        this.#isFailing = false;
      },
      (error) => {
        this.#sending.delete(settled);
        // An outage gets one warning, and not one for each message.
        if (!this.#isFailing) this.#mesh.warn("the other Socket.IO servers miss messages", error);
        this.#isFailing = true;
      },
    );
    this.#sending.add(settled);
    return sent;
  }

  async #listen(
    role: string,
    options: ListenOptions & { [HAS_NO_SUCCESSOR]?: boolean; [LINGERS]?: boolean },
    onPacket: (packet: Packet) => void,
  ): Promise<void> {
    const stream = await this.#mesh.listen(role, options);
    this.#streams.push(stream);
    this.#read(stream, onPacket).catch((error) =>
      this.#mesh.warn("this Socket.IO server no longer hears the others; restart it", error),
    );
  }

  async #read(stream: Stream<Message>, onPacket: (packet: Packet) => void): Promise<void> {
    for await (const { payload } of stream) {
      if (payload.length === 0) continue;
      try {
        const packet = decode(payload) as Packet;
        if (packet.uid !== this.id) onPacket(packet);
      } catch (error) {
        this.#mesh.warn("a message from another Socket.IO server has failed", error);
      }
    }
  }
}

function timeoutError(missing: string[] | undefined, timeoutMs: number): Error {
  const who = missing ? `${missing.length} of the Socket.IO servers` : "the Rolecast node";
  return new Error(`timeout reached: no response from ${who} within ${timeoutMs} ms`);
}
