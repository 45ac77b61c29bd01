/**
 * Three Socket.IO servers with a client each: `a` at the first node, and `b` and `c` at the second.
 * Only `b` knows both nodes.
 *
 * `tests/adapters/run` starts this, and stops and starts the second node when it is asked to.
 */

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import * as net from "node:net";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Mesh } from "rolecast";
import { createAdapter } from "rolecast/socket.io";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";

const PATIENCE_MS = 60_000;
const [firstNode, secondNode, ...ports] = process.argv.slice(2);
const runner = createInterface(process.stdin);

class ServerProcess {
  constructor(name, url, port) {
    Object.assign(this, { name, url, port });
  }

  async start() {
    const program = new URL("socket-io-server.js", import.meta.url);
    const options = { env: { ROLECAST_URL: this.url }, serialization: "advanced" };
    this.child = fork(program, [this.name, this.port], options);
    await this.#answer();
  }

  /** Runs a function in the server, and returns its result. */
  async run(code, argument) {
    this.child.send({ source: code.toString(), argument });
    const { value, error } = await this.#answer();
    if (error) throw error;
    return value;
  }

  async connect(namespace, rooms = []) {
    const url = `http://127.0.0.1:${this.port}${namespace}`;
    const options = { auth: { rooms }, transports: ["websocket"], forceNew: true };
    const client = connect(url, { ...options, reconnectionDelay: 50, reconnectionDelayMax: 200 });
    client.received = [];
    client.on("news", (value) => client.received.push(value));
    client.on("vote", (value, ack) => ack([this.name, value]));
    await eventually(() => assert.ok(client.connected));
    return client;
  }

  async #answer() {
    return (await once(this.child, "message", { signal: AbortSignal.timeout(PATIENCE_MS) }))[0];
  }
}

async function eventually(check) {
  const deadline = Date.now() + PATIENCE_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(20);
    }
  }
}

async function step(name, test) {
  await test();
  console.log(`ok ${name}`);
}

async function askRunner(action) {
  console.log(JSON.stringify({ event: "ask", action }));
  await once(runner, "line");
}

/** Returns what each client has received up to a last broadcast from this server. */
async function newsAfter(server, receivers = clients, namespace = "/") {
  await server.run(({ io }, name) => io.of(name).emit("news", "end"), namespace);
  await eventually(() => assert.ok(receivers.every(({ received }) => received.at(-1) === "end")));
  return receivers.map(({ received }) => received.splice(0).slice(0, -1));
}

async function serversOfSockets({ io }, timeoutMs = 60_000) {
  const sockets = await io.timeout(timeoutMs).fetchSockets();
  return sockets.map((socket) => socket.data.server).sort();
}

async function vote({ io }) {
  return (await io.timeout(60_000).emitWithAck("vote", 1)).map(([name]) => name).sort();
}

/** Waits until each server sees all sockets, and then checks every direction once. */
async function assertWhole() {
  for (const server of servers) {
    await eventually(async () => assert.deepEqual(await server.run(serversOfSockets, 1000), ALL));
  }
  for (const server of servers) {
    assert.deepEqual(await server.run(vote), ALL);
    await server.run(({ io }) => io.to("red").emit("news", "red"));
    assert.deepEqual(await newsAfter(server), [["red"], [], ["red"]]);
  }
}

const ALL = ["a", "b", "c"];
const servers = [firstNode, `${secondNode},${firstNode}`, secondNode].map(
  (url, index) => new ServerProcess(ALL[index], url, ports[index]),
);
const [a, b, c] = servers;
process.on("exit", () => {
  for (const { child } of servers) child?.kill("SIGKILL");
});
await Promise.all(servers.map((server) => server.start()));
const clients = [
  await a.connect("/", ["red"]),
  await b.connect("/", [17]),
  await c.connect("/", ["red", 17]),
];

await step("servers that have just started know each other", async () => {
  for (const server of servers) assert.deepEqual(await server.run(serversOfSockets), ALL);
});

await step("broadcasts reach their rooms once", async () => {
  await a.run(({ io }) => {
    io.to(17).emit("news", "number");
    io.to(["red", 17]).emit("news", "union");
    io.except("red").emit("news", "except");
    io.local.emit("news", "local");
  });
  const expected = [
    ["union", "local"],
    ["number", "union", "except"],
    ["number", "union"],
  ];
  assert.deepEqual(await newsAfter(a), expected);
});

await step("broadcasts keep their order and their values", async () => {
  await c.run(({ io }) => {
    for (let index = 0; index < 500; index++) {
      io.emit("news", index === 250 ? Buffer.alloc(300_000, 7) : index);
    }
    const part = new Uint8Array([0, 1, 2, 3]).subarray(1, 3);
    io.emit("news", { list: [part, new ArrayBuffer(1)], at: new Date(0), text: "Zoë" });
  });
  const expected = Array.from({ length: 500 }, (_, index) => index);
  expected[250] = Buffer.alloc(300_000, 7);
  const at = "1970-01-01T00:00:00.000Z";
  expected.push({ list: [Buffer.of(1, 2), Buffer.of(0)], at, text: "Zoë" });
  assert.deepEqual(await newsAfter(c), [expected, expected, expected]);
});

await step("a broadcast is not overtaken by a message to a local socket", async () => {
  await a.run(({ io }) => {
    io.to("red").emit("news", "first");
    for (const socket of io.sockets.sockets.values()) socket.emit("news", "second");
  });
  assert.deepEqual(await newsAfter(a), [["first", "second"], [], ["first"]]);
});

await step("acknowledgements come from all servers", async () => {
  const acks = await a.run(({ io }) => io.to(17).timeout(60_000).emitWithAck("vote", Buffer.of(9)));
  assert.deepEqual(acks.sort(), [
    ["b", Buffer.of(9)],
    ["c", Buffer.of(9)],
  ]);
  const local = await a.run(({ io }) => io.local.timeout(30_000).emitWithAck("vote", 1));
  assert.deepEqual(local, [["a", 1]]);
});

await step("a fetched socket joins, answers, leaves and disconnects", async () => {
  const guest = await c.connect("/", ["guests"]);
  const seen = await a.run(async ({ io }) => {
    const count = async (room) => (await io.in(room).timeout(60_000).fetchSockets()).length;
    const [socket] = await io.in("guests").timeout(60_000).fetchSockets();
    socket.join("stage");
    const joined = await count("stage");
    socket.leave("stage");
    const left = await count("stage");
    const ack = await new Promise((resolve) => {
      socket.timeout(60_000).emit("vote", 1, (error, value) => resolve(error ?? value));
    });
    socket.disconnect();
    return { data: socket.data, joined, left, ack, guests: await count("guests") };
  });
  const data = { server: "c", avatar: Buffer.of(1, 2) };
  assert.deepEqual(seen, { data, joined: 1, left: 0, ack: ["c", 1], guests: 0 });
  await eventually(() => assert.ok(guest.disconnected));
});

await step("servers ask each other, and survive what they cannot handle", async () => {
  await a.run(async ({ io, mesh }) => {
    io.serverSideEmit("throw");
    await mesh.publish("socket.io:all", "no packet");
  });
  await assert.rejects(
    a.run(({ io }) => io.emit("news", 1n)),
    /BigInt/,
  );
  // Socket.IO gives this request 5 s.
  const ask = ({ io }) => io.serverSideEmitWithAck("who", Buffer.of(3));
  assert.deepEqual((await eventually(() => a.run(ask))).sort(), [
    ["b", Buffer.of(3)],
    ["c", Buffer.of(3)],
  ]);
  const failed = "a message from another Socket.IO server has failed";
  assert.deepEqual(await c.run(({ warnings }) => warnings.splice(0)), [failed, failed]);
});

await step("namespaces are apart, and need not exist everywhere", async () => {
  const [admin, team] = [await b.connect("/admin"), await c.connect("/team-1")];
  await a.run(({ io }) => io.of("/admin").emit("news", "secret"));
  assert.deepEqual(await newsAfter(a, [admin], "/admin"), [["secret"]]);
  assert.deepEqual(await newsAfter(a), [[], [], []]);
  const seen = await a.run(async ({ io }) => {
    const namespace = io.of("/team-1").timeout(60_000);
    return [(await namespace.fetchSockets()).length, await namespace.emitWithAck("vote", 1)];
  });
  assert.deepEqual(seen, [1, [["c", 1]]]);
  for (const client of [admin, team]) client.close();
});

await step("another application is apart, and wrong uses are refused", async () => {
  const mesh = new Mesh(firstNode);
  const required = createRequire(import.meta.url)("rolecast/socket.io");
  await assert.rejects(createAdapter(mesh, { name: {} }), /name must be a string/);
  const adapter = await required.createAdapter(mesh, { name: "other" });
  const io = new Server({ adapter });
  assert.equal(await io.of("/").adapter.serverCount(), 1);
  assert.throws(() => new Server({ adapter }), /once for each server/);
  const recovering = { adapter: await createAdapter(mesh, { name: "third" }) };
  assert.throws(() => new Server({ ...recovering, connectionStateRecovery: {} }), /remove/);
  await assert.rejects(createAdapter(mesh, { key: "x" }), /no option "key"/);
  await mesh.close();
});

await step("the handlers of disconnect can ask the others while a server closes", async () => {
  const mesh = new Mesh(firstNode);
  const web = createServer();
  const io = new Server(web, { adapter: await createAdapter(mesh) });
  await once(web.listen(0, "127.0.0.1"), "listening");
  let remaining;
  io.on("connection", (socket) => {
    socket.on("disconnect", () => {
      remaining = serversOfSockets({ io }).catch((error) => error);
    });
  });
  const client = await new ServerProcess("d", firstNode, web.address().port).connect("/");
  await eventually(async () => assert.equal(await io.of("/").adapter.serverCount(), 4));
  await io.close();
  client.close();
  assert.deepEqual(await remaining, ALL);
  await mesh.close();
  await assertWhole();
});

await step("a server whose connection is cut misses nothing, and a new one is spared", async () => {
  const sockets = new Set();
  let isDown = false;
  const proxy = net.createServer((client) => {
    const { port, hostname } = new URL(firstNode);
    const node = net.connect(port, hostname);
    for (const socket of [client, node]) sockets.add(socket.on("error", () => {}));
    client.pipe(node).pipe(client);
    if (isDown) client.pause();
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const heard = [];
  const start = async (name, url) => {
    const mesh = new Mesh({ url, onWarning() {} });
    const io = new Server({ adapter: await createAdapter(mesh, { name: "cut" }) });
    io.on("news", (value) => heard.push([name, value]));
    return { mesh, io };
  };
  const sender = await start("sender", firstNode);
  const cut = await start("cut", `http://127.0.0.1:${proxy.address().port}`);
  cut.io.of("/").adapter.sids.set("user", new Set());
  cut.io.of("/").sockets.set("user", { id: "user", handshake: {}, rooms: [], data: {} });
  isDown = true;
  for (const socket of sockets) socket.destroy();
  const cutAt = performance.now();
  const fetching = sender.io.timeout(PATIENCE_MS).fetchSockets();
  await eventually(async () => assert.equal(await sender.io.of("/").adapter.serverCount(), 1));
  assert.ok(performance.now() - cutAt > 2500, "requests have not waited for the server's return");
  sender.io.serverSideEmit("news", "meanwhile");
  await sender.io.of("/").adapter.serverCount();
  const later = await start("later", firstNode);
  isDown = false;
  for (const socket of sockets) socket.resume();
  await eventually(async () => assert.equal(await sender.io.of("/").adapter.serverCount(), 3));
  assert.equal((await fetching).length, 1, "the request has left out the server that was cut");
  await sender.io.fetchSockets();
  assert.deepEqual(heard, [["cut", "meanwhile"]]);
  for (const { mesh } of [sender, cut, later]) await mesh.close();
  proxy.close();
});

await step("a request stops waiting for a server that closes", async () => {
  const [mesh, other] = [new Mesh(firstNode), new Mesh(firstNode)];
  const io = new Server({ adapter: await createAdapter(mesh, { name: "closing" }) });
  const closing = new Server({ adapter: await createAdapter(other, { name: "closing" }) });
  closing.on("news", () => closing.of("/").adapter.close());
  assert.deepEqual(await io.serverSideEmitWithAck("news"), []);
  await Promise.all([mesh.close(), other.close()]);
});

await step("a request fails if a server vanishes, and later ones do without it", async () => {
  b.child.kill("SIGSTOP");
  const fetching = c.run(async ({ io }, pid) => {
    const sockets = io.timeout(4000).fetchSockets();
    // This follows the request, which has then gone to all three.
    await io.of("/").adapter.serverCount();
    process.kill(pid, "SIGKILL");
    return (await sockets).length;
  }, b.child.pid);
  await assert.rejects(fetching, /no response from 1 of the Socket.IO servers/);
  await eventually(async () => assert.deepEqual(await a.run(serversOfSockets, 1000), ["a", "c"]));
  assert.deepEqual(await c.run(vote), ["a", "c"]);
});

await step("a server restarts", async () => {
  await b.start();
  await assertWhole();
});

for (const action of ["SIGTERM", "SIGKILL"]) {
  await step(`a node restarts after ${action}`, async () => {
    await askRunner(action);
    assert.deepEqual(await newsAfter(c, [clients[2]]), [[]]);
    const acks = c.run(({ io }) => io.timeout(100).emitWithAck("vote", 1));
    await assert.rejects(acks, /timed out/);
    const warnings = () => c.run(({ warnings }) => warnings.join());
    await eventually(async () => assert.match(await warnings(), /servers miss messages/));
    await c.run(({ warnings }) => warnings.splice(0));
    await eventually(async () => assert.deepEqual(await a.run(serversOfSockets, 1000), ["a", "b"]));
    assert.deepEqual(await newsAfter(a, clients.slice(0, 2)), [[], []]);
    await askRunner("start");
    await eventually(async () => assert.deepEqual(await a.run(serversOfSockets, 1000), ALL));
    // A broadcast of the outage may have been repeated until now.
    await eventually(async () => assert.deepEqual(await c.run(serversOfSockets, 1000), ALL));
    await a.run(vote);
    for (const client of clients) client.received.length = 0;
    await assertWhole();
  });
}

await step("a server that closes leaves the others, and its process ends", async () => {
  for (const client of clients) client.close();
  for (const [index, server] of servers.entries()) {
    const count = ({ io }) => io.of("/").adapter.serverCount();
    await eventually(async () => assert.equal(await server.run(count), 3 - index));
    await server.run(({ io }) => io.close());
    server.child.disconnect();
    await eventually(() => assert.equal(server.child.exitCode, 0));
  }
});
runner.close();
