/**
 * A Socket.IO adapter, with which rooms, broadcasts and acknowledgements span several servers.
 *
 * `ClusterAdapter` handles what other servers ask. Asking them differs from it in two ways:
 * local sockets do not wait for the mesh, and a request does not wait for a server that has closed.
 */

import {
  Adapter,
  type BroadcastOptions,
  ClusterAdapter,
  type ClusterMessage,
  type ClusterResponse,
  MessageType,
  type Room,
} from "socket.io-adapter";
import type { Mesh } from "../index.js";
import { Cluster, type Packet } from "./cluster.js";

/** The options of {@link createAdapter}. */
export interface AdapterOptions {
  /** The name that the servers of one application share; `socket.io` by default. */
  name?: string | undefined;
}

/** The part of Socket.IO's `Namespace` that the adapter uses. */
interface Namespace {
  name: string;
  server: object;
}

/** As in Socket.IO's own adapters. */
const REQUEST_TIMEOUT_MS = 5000;
/** The response of a server that lacks the namespace, as it may if namespaces are dynamic. */
const NO_NAMESPACE = MessageType.ADAPTER_CLOSE;

/**
 * Joins the other servers, and returns the adapter for one Socket.IO server.
 *
 * It rejects if no node can be reached. `io.close()` leaves the others, and does not close the mesh.
 *
 * ```ts
 * const io = new Server(3000, { adapter: await createAdapter(new Mesh()) });
 * ```
 */
export async function createAdapter(
  mesh: Mesh,
  { name = "socket.io", ...unknown }: AdapterOptions = {},
): Promise<(namespace: Namespace) => Adapter> {
  const [option] = Object.keys(unknown);
  if (option) throw new TypeError(`createAdapter has no option "${option}": it takes name`);
  if (typeof name !== "string") throw new TypeError(`name must be a string, not ${typeof name}`);
  const cluster = new Cluster(mesh, name);
  const adapters = new Map<string, RolecastAdapter>();
  await cluster.join((packet) => {
    const { uid, nsp, data: { requestId } = {} } = packet;
    const adapter = adapters.get(nsp);
    if (adapter) adapter.receive(packet);
    else if (requestId !== undefined) {
      cluster.respond(uid, { uid: cluster.id, nsp, type: NO_NAMESPACE, data: { requestId } });
    }
  });
  let server: object | undefined;
  // biome-ignore lint/complexity/useArrowFunction: Socket.IO calls it with `new`.
  return function (namespace) {
    server ??= namespace.server;
    if (server !== namespace.server) throw new Error("call createAdapter once for each server");
    return new RolecastAdapter(namespace, cluster, adapters);
  };
}

/** The adapter of one namespace. */
class RolecastAdapter extends ClusterAdapter {
  protected override readonly uid: string;
  readonly #cluster: Cluster;
  readonly #adapters: Map<string, RolecastAdapter>;
  /** How many servers a broadcast with acknowledgements went to. Socket.IO asks that right after it. */
  #reached: Promise<number> | undefined;

  constructor(namespace: Namespace, cluster: Cluster, adapters: Map<string, RolecastAdapter>) {
    super(namespace);
    if (this.nsp.server.opts.connectionStateRecovery) {
      throw new Error("the Rolecast adapter stores no packets: remove connectionStateRecovery");
    }
    this.uid = cluster.id;
    this.#cluster = cluster;
    this.#adapters = adapters.set(namespace.name, this);
  }

  receive(packet: Packet): void {
    this.onMessage(packet as ClusterMessage);
  }

  override async close(): Promise<void> {
    if (this.#adapters.get(this.nsp.name) === this) this.#adapters.delete(this.nsp.name);
    if (this.#adapters.size === 0) await this.#cluster.leave();
  }

  override async serverCount(): Promise<number> {
    const reached = this.#reached;
    this.#reached = undefined;
    return reached ?? (await this.#cluster.probe()).length + 1;
  }

  override broadcast(packet: unknown, opts: BroadcastOptions): Promise<void> {
    return super.broadcast(packet, this.#tellOthers(MessageType.BROADCAST, opts, { packet }));
  }

  override broadcastWithAck(
    packet: unknown,
    opts: BroadcastOptions,
    onClientCount: (count: number) => void,
    onAck: (value: unknown) => void,
  ): void {
    let reached = Promise.resolve(1);
    if (!opts.flags?.local) {
      const request = this.#packet(MessageType.BROADCAST, { packet, opts: listed(opts) });
      const { servers, end } = this.#cluster.ask(request, ({ type, data }) => {
        if (type === MessageType.BROADCAST_ACK) onAck(data?.packet);
        else onClientCount(data?.clientCount ?? 0);
      });
      (setTimeout(end, opts.flags?.timeout) as unknown as { unref(): void }).unref();
      // Socket.IO handles no rejection here. With an endless count, it reports a timeout.
      reached = servers.then(({ length }) => length + 1).catch(() => Infinity);
    }
    super.broadcastWithAck(packet, onlyLocal(opts), onClientCount, onAck);
    this.#reached = reached;
  }

  override addSockets(opts: BroadcastOptions, rooms: Room[]): Promise<void> {
    return super.addSockets(this.#tellOthers(MessageType.SOCKETS_JOIN, opts, { rooms }), rooms);
  }

  override delSockets(opts: BroadcastOptions, rooms: Room[]): Promise<void> {
    return super.delSockets(this.#tellOthers(MessageType.SOCKETS_LEAVE, opts, { rooms }), rooms);
  }

  override disconnectSockets(opts: BroadcastOptions, close: boolean): Promise<void> {
    const local = this.#tellOthers(MessageType.DISCONNECT_SOCKETS, opts, { close });
    return super.disconnectSockets(local, close);
  }

  override async fetchSockets(opts: BroadcastOptions): Promise<unknown[]> {
    // `ClusterAdapter` would count the servers even for local sockets.
    const own = Adapter.prototype.fetchSockets.call(this, opts);
    if (opts.flags?.local) return own;
    const request = this.#packet(MessageType.FETCH_SOCKETS, { opts: listed(opts) });
    const timeoutMs = opts.flags?.timeout ?? REQUEST_TIMEOUT_MS;
    const { responses, error } = await this.#cluster.gather(request, timeoutMs);
    if (error) throw error;
    return [...(await own), ...responses.flatMap(({ data }) => data?.sockets ?? [])];
  }

  /** Socket.IO drops the promise, so a value that cannot be encoded throws at once. */
  override serverSideEmit(packet: unknown[]): Promise<void> {
    const ack = packet.at(-1);
    if (typeof ack !== "function") {
      this.#cluster.tell(this.#packet(MessageType.SERVER_SIDE_EMIT, { packet }));
      return Promise.resolve();
    }
    const request = this.#packet(MessageType.SERVER_SIDE_EMIT, { packet: packet.slice(0, -1) });
    return this.#cluster.gather(request, REQUEST_TIMEOUT_MS).then(({ responses, error }) => {
      const answers = responses.filter(({ type }) => type !== NO_NAMESPACE);
      const values = answers.map(({ data }) => data?.packet);
      ack(error ?? null, values);
    });
  }

  protected override async doPublish(message: ClusterMessage): Promise<string> {
    this.#cluster.tell(message as Packet);
    return "";
  }

  protected override async doPublishResponse(to: string, response: ClusterResponse): Promise<void> {
    this.#cluster.respond(to, response);
  }

  /** Sends a command to the other servers, and returns the options that apply it to this one. */
  #tellOthers(type: MessageType, opts: BroadcastOptions, data: object): BroadcastOptions {
    if (!opts.flags?.local) this.#cluster.tell(this.#packet(type, { ...data, opts: listed(opts) }));
    return onlyLocal(opts);
  }

  #packet(type: MessageType, data: object): Packet {
    return { uid: this.uid, nsp: this.nsp.name, type, data };
  }
}

function listed({ rooms, except = new Set(), flags }: BroadcastOptions): object {
  return { rooms: [...rooms], except: [...except], flags };
}

function onlyLocal(opts: BroadcastOptions): BroadcastOptions {
  return { ...opts, flags: { ...opts.flags, local: true } };
}
