import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { FrameWriter, frameReader } from "../dist/frames.js";
import { Mesh } from "../dist/index.js";
import {
  mockNode,
  sendEvent,
  sendJson,
  sendProblem,
  simpleNode,
  until,
  wrapFetch,
} from "./mock-node.js";

const PATIENT = { patience: "30s", onWarning() {} };
const SHORT_PATIENCE_MS = 250;

test("frames are read however their bytes are split", () => {
  const bytes = new FrameWriter().add(3, 70_000, Buffer.from("grün")).add(9, 0).take();
  for (let at = 0; at <= bytes.length; at++) {
    const frames = [];
    const read = frameReader((kind, id, content) =>
      frames.push(`${kind} ${id} ${Buffer.from(content)}`),
    );
    read(bytes.subarray(0, at));
    read(bytes.subarray(at));
    assert.deepEqual(frames, ["3 70000 grün", "9 0 "]);
  }
});

const TRANSPORTS = {
  WebSocket: {},
  "plain HTTP": { lacksUpgrade: true },
  "single requests": { lacksUpgrade: true, lacksAffinity: true },
};

for (const [name, node] of Object.entries(TRANSPORTS)) {
  test(`over ${name}, repeated messages keep their order`, async (t) => {
    const arrived = [];
    let tries = 0;
    const respond = ({ body }, response) => {
      if (`${body}` === "0") tries++;
      if (tries < 3) return sendProblem(response, 503, "no-holder");
      arrived.push(Number(body));
      sendJson(response, {});
    };
    const mesh = new Mesh({ url: await mockNode(t, respond, node), connections: 60, ...PATIENT });
    const numbers = Array.from({ length: 50 }, (_, number) => number);
    await Promise.all(numbers.map((number) => mesh.send("chat", number)));
    assert.deepEqual(arrived, numbers);
  });

  test(`over ${name}, a long stream arrives even if it cannot be iterated`, async (t) => {
    const url = await mockNode(t, ({ body }, response) => sendJson(response, body.length), node);
    const stream = new Response(new Uint8Array(2_000_000)).body;
    stream[Symbol.asyncIterator] = undefined;
    assert.equal((await new Mesh(url).submit("size", stream)).json(), 2_000_000);
  });
}

test("with neither WebSocket nor affinity, listeners, workers and locks say why they fail", async (t) => {
  const mesh = new Mesh(await mockNode(t, assert.fail, TRANSPORTS["single requests"]));
  const error = { name: "NotSent", message: /WebSocket.*affinity/ };
  await assert.rejects(mesh.listen("chat"), error);
  await assert.rejects(mesh.work("jobs", assert.fail), error);
  await assert.rejects(mesh.own("leader"), error);
});

test("behind a proxy that buffers responses, a program can send, and hears why it cannot listen", async (t) => {
  const mesh = new Mesh(
    await mockNode(t, (_, response) => sendJson(response, {}), {
      lacksUpgrade: true,
      buffers: true,
    }),
  );
  await mesh.publish("chat", "x", { signal: AbortSignal.timeout(15_000) });
  await assert.rejects(mesh.listen("chat"), { name: "NotSent", message: /buffers/ });
});

test("after a balancer has cut its connection, a client returns to the same node", async (t) => {
  let turn = 0;
  const node = {
    get hello() {
      return { node: "abc"[turn++ % 3] };
    },
  };
  const url = await mockNode(
    t,
    (_, response) => (turn === 1 ? response.socket.destroy() : sendJson(response, { turn })),
    node,
  );
  assert.deepEqual(await new Mesh({ url, ...PATIENT }).node(), { turn: 4 });
});

test("the more nodes a balancer has, the longer a client looks for its own", async (t) => {
  for (const names of [`a${"bcdef".repeat(3)}a`, `a${"b".repeat(7)}`]) {
    let turn = 0;
    const node = {
      get hello() {
        return { node: names[turn++] };
      },
    };
    const respond = (_, response) =>
      turn === 1 ? response.socket.destroy() : sendJson(response, { turn });
    const url = await mockNode(t, respond, node);
    assert.deepEqual(await new Mesh({ url, ...PATIENT }).node(), { turn: names.length });
  }
});

test("a job and a lock stay with their node while its proxy restarts", async (t) => {
  t.mock.method(performance, "now", () => 0);
  const calls = { own: [], other: [] };
  const node = {};
  let socket;
  const onHandedOver = (response) => {
    socket = response.socket;
  };
  const url = [
    await mockNode(t, simpleNode({ calls: calls.own, onHandedOver }), node),
    await mockNode(t, simpleNode({ calls: calls.other, jobs: 0 }), { hello: { node: "b" } }),
  ];
  const mesh = new Mesh({ url, onWarning() {} });
  const claims = (at) => at.filter((call) => call.includes("unique=true")).length;
  await mesh.own("leader");
  await mesh.work("jobs", async () => {
    node.refusal = [502, "restarting"];
    socket.destroy();
    await until(() => calls.other.length > 0);
    delete node.refusal;
    await until(() => claims(calls.own) + claims(calls.other) > 1);
    mesh.drain();
  });
  await mesh.close();
  assert.equal(claims(calls.other), 0);
  assert.ok(calls.own.includes("POST /v1/jobs/1/done"));
});

test("over plain HTTP, short messages pass a proxy's limit for bodies", async (t) => {
  const arrived = [];
  const respond = ({ body }, response) => {
    arrived.push(body[0]);
    sendJson(response, {});
  };
  const url = await mockNode(t, respond, { lacksUpgrade: true, bodyBytesMax: 10_000 });
  const mesh = new Mesh(url);
  const numbers = Array.from({ length: 50 }, (_, number) => number);
  await Promise.all(numbers.map((number) => mesh.publish("chat", Buffer.alloc(1000, number))));
  assert.deepEqual(arrived, numbers);
});

test("a listener whose node stops goes to the next one without a pause", async (t) => {
  const calls = [];
  const stop = (_, response) => {
    calls.push("old");
    sendEvent(response, 1, "closed", { reason: "stopping" });
    response.send(204);
  };
  // Every pause then lasts for hours.
  t.mock.method(Math, "random", () => 1e6);
  const mesh = new Mesh([await mockNode(t, stop), await mockNode(t, simpleNode())]);
  const stream = await mesh.listen("chat", { release: true, signal: AbortSignal.timeout(30_000) });
  assert.equal((await stream.next()).value.text(), "hello");
  await stream.close();
  assert.deepEqual(calls, ["old"]);
});

test("a message that a later one has overtaken is not repeated", async (t) => {
  let count = 0;
  const url = await mockNode(t, (_, response) =>
    ++count === 1 ? sendProblem(response, 503, "busy") : sendJson(response, {}),
  );
  const mesh = new Mesh({ url, ...PATIENT });
  await Promise.all([assert.rejects(mesh.send("chat"), { type: "busy" }), mesh.send("chat")]);
  assert.equal(count, 2);
});

test("a send is repeated after a cut only if it has an id", async (t) => {
  let count = 0;
  const url = await mockNode(t, (_, response) =>
    ++count % 2 ? response.socket.destroy() : sendJson(response, { results: [], ticket: "a@1" }),
  );
  const mesh = new Mesh({ url, ...PATIENT });
  const keep = "1h";
  await mesh.send("a", "x", { keep, id: "1" });
  await mesh.sendMany("a", [{ payload: "x", id: "2" }], { keep });
  await mesh.submit("a", "x", { keep, id: "3", wait: false });
  await assert.rejects(mesh.send("a", "x", { keep }), { name: "MayHaveArrived" });
  assert.equal(count, 7);
});

test("a send whose repeat finds no node may still have arrived", async (t) => {
  const node = {};
  const vanish = (_, response) => {
    node.refusal = [502, "no upstream"];
    response.socket.destroy();
  };
  const mesh = new Mesh({ url: await mockNode(t, vanish, node), patience: 200 });
  await assert.rejects(mesh.send("a", "x", { keep: "1h", id: "1" }), { name: "MayHaveArrived" });
});

test("a worker outlasts a proxy's own errors", async (t) => {
  const node = {};
  const serve = simpleNode();
  const statuses = [404, 500];
  const respond = (request, response) => {
    if (statuses.length === 0 || !request.url.includes("/work")) return serve(request, response);
    node.refusal = [statuses.pop(), "not here"];
    response.sendBatch([{ event: "working", feed: 1 }]);
    response.onSlots = (slots) => slots > 0 && response.socket.destroy();
  };
  const url = await mockNode(t, respond, node);
  const mesh = new Mesh({ url, onWarning: () => delete node.refusal });
  await mesh.work("jobs", () => mesh.drain());
});

test("a worker that starts during a proxy's error 500 waits for its node", async (t) => {
  const node = { refusal: [500, '{"type": "about:blank"}'] };
  const url = await mockNode(t, simpleNode(), node);
  const mesh = new Mesh({ url, onWarning: () => delete node.refusal });
  await mesh.work("jobs", () => mesh.drain());
});

test("a worker leaves a stopping node, and ends its job there", async (t) => {
  const calls = { old: [], next: [] };
  let feed;
  const onHandedOver = (response) => {
    feed = response;
  };
  const serve = simpleNode({ calls: calls.old, onHandedOver });
  // The worker asks this node again if the next one is slow to connect.
  const stopping = (request, response) =>
    feed && request.url.includes("/work?")
      ? sendProblem(response, 503, "closed")
      : serve(request, response);
  const url = [
    await mockNode(t, assert.fail, { hello: { stopping: true } }),
    await mockNode(t, stopping),
    await mockNode(t, simpleNode({ calls: calls.next, jobs: 0 })),
  ];
  const mesh = new Mesh(url);
  await mesh.work("jobs", async () => {
    sendProblem(feed, 503, "closed");
    while (calls.next.length === 0) await mesh.publish("chat");
    mesh.drain();
  });
  assert.ok(calls.old.includes("POST /v1/jobs/1/done"));
  assert.ok(!calls.old.some((call) => call.startsWith("DELETE /v1/feeds/")));
});

test("a node that is not ready is the last resort", async (t) => {
  const name = (node) => (_, response) => sendJson(response, { node });
  const unready = await mockNode(t, name("unready"), { hello: { ready: false } });
  const ready = await mockNode(t, name("ready"));
  assert.deepEqual(await new Mesh([unready, ready]).node(), { node: "ready" });
  assert.deepEqual(await new Mesh([unready]).node(), { node: "unready" });
});

test("a listener leaves a node that is no longer ready", async (t) => {
  const cutOff = (_, response) => {
    sendEvent(response, 1, "holding");
    response.sendHello({ ready: false });
  };
  const mesh = new Mesh([await mockNode(t, cutOff), await mockNode(t, simpleNode())]);
  const stream = await mesh.listen("chat", { release: true, signal: AbortSignal.timeout(30_000) });
  assert.equal((await stream.next()).value.text(), "hello");
  await stream.close();
});

/** Returns two nodes. The first is cut off while it has a send, and then passes that to `onCutOff`. */
async function cutOffNodes(t, onCutOff) {
  const stored = [];
  const cutOff = async (_, response) => {
    await sleep(2 * SHORT_PATIENCE_MS);
    response.sendHello({ ready: false });
    onCutOff(response);
  };
  const store = ({ body }, response) => sendJson(response, { position: stored.push(`${body}`) });
  const node = { hello: { node: "b" } };
  return { url: [await mockNode(t, cutOff), await mockNode(t, store, node)], stored };
}

const refuse = (response) => sendProblem(response, 503, "no-quorum");

test("a send with an id does not wait for a node that is cut off", async (t) => {
  const { url, stored } = await cutOffNodes(t, () => {});
  const mesh = new Mesh({ url, patience: `${SHORT_PATIENCE_MS}ms` });
  const options = { keep: "1h", signal: AbortSignal.timeout(10_000) };
  await Promise.all(["a", "b"].map((id) => mesh.send("orders", id, { ...options, id })));
  assert.deepEqual(stored, ["a", "b"]);
});

test("a send that a cut-off node has not stored is repeated at the next node", async (t) => {
  for (const delayMs of [0, 500]) {
    let later;
    const { url, stored } = await cutOffNodes(t, async (response) => {
      if (delayMs > 0) await sleep(delayMs);
      later ??= mesh.send("orders", "b", { keep: "1h" });
      if (delayMs > 0) await sleep(delayMs);
      refuse(response);
    });
    const mesh = new Mesh({ url, patience: `${SHORT_PATIENCE_MS}ms` });
    await mesh.send("orders", "a", { keep: "1h" });
    await later;
    assert.deepEqual(stored, ["a", "b"]);
  }
});

test("a send is not repeated at a cut-off node that is the only one", async (t) => {
  const refused = [];
  const { url } = await cutOffNodes(t, (response) => refused.push(refuse(response)));
  const mesh = new Mesh({ url: url[0], patience: `${SHORT_PATIENCE_MS}ms` });
  await assert.rejects(mesh.send("orders", "a", { keep: "1h" }), { type: "no-quorum" });
  assert.equal(refused.length, 1);
});

test("a reader resumes while its program is busy with a message", async (t) => {
  const log = [];
  const url = await mockNode(t, ({ method, headers }, response) => {
    if (method !== "GET") return response.send(204);
    const lastId = headers["last-event-id"];
    if (lastId) log.push(`resumed after ${lastId}`);
    sendEvent(response, lastId ? 2 : 1, "message", { payload: "x" });
    if (!lastId) response.send(204);
  });
  const stream = await new Mesh(url).listen("chat");
  await stream.next();
  await until(() => log.length > 0);
  log.push("handled");
  await stream.next();
  await stream.close();
  assert.deepEqual(log, ["resumed after 1", "handled"]);
});

for (const name of ["WebSocket", "plain HTTP"]) {
  test(`over ${name}, a renewal waits neither for an upload nor for fetch`, async (t) => {
    wrapFetch(t, assert.fail);
    const calls = [];
    const node = { ...TRANSPORTS[name], ignoresPings: true };
    const mesh = new Mesh(await mockNode(t, simpleNode({ calls, leaseMs: 6000 }), node));
    await mesh.own("leader", async ({ signal }) => {
      calls.length = 0;
      mesh.publish("files", new Uint8Array(1 << 20), { signal }).catch(() => {});
      await until(() => calls.length > 0);
      assert.deepEqual(calls, ["POST /v1/claims/17/renew"]);
    });
  });
}

test("until a pong shows a fast link, little of an upload is ahead of an urgent call", async (t) => {
  const serve = simpleNode({ leaseMs: 2000 });
  let bytesRead;
  const respond = (request, response) => {
    bytesRead = response.socket.bytesRead;
    serve(request, response);
  };
  const url = await mockNode(t, respond, { ignoresPings: true });
  const mesh = new Mesh({ url, onWarning() {} });
  await mesh.own("leader", async (owner) => {
    mesh.publish("files", new Uint8Array(1 << 20), { signal: owner.signal }).catch(() => {});
    await until(() => bytesRead > 60_000 || owner.lost);
    assert.ok(bytesRead < 140_000, `${bytesRead} bytes`);
  });
});

/** Makes a request for each name, with room for `limit`. A name's first letter is its role. */
async function flood(t, limit, names) {
  const open = new Map();
  const url = await mockNode(t, ({ method, body }, response) =>
    method === "GET" ? sendJson(response, {}) : open.set(`${body}`, response),
  );
  const mesh = new Mesh({ url, connections: 3 * limit + 1, patience: 0 });
  await mesh.node();
  const calls = new Map(names.map((name) => [name, mesh.request(name[0], name).catch(() => {})]));
  await mesh.node();
  return async (answered) => {
    for (const name of answered) {
      open.get(name).send(200);
      await calls.get(name);
      await mesh.node();
    }
    return [...open.keys()].join(" ");
  };
}

test("free room goes to the oldest call", async (t) => {
  const answer = await flood(t, 1, ["x", "a1", "a2", "b", "c"]);
  assert.equal(await answer(["x", "a1", "a2", "b"]), "x a1 a2 b c");
});

test("a flood of calls to one name keeps its order, and leaves room for others", async (t) => {
  const answer = await flood(t, 4, ["a1", "a2", "a3", "b1", "a4", "a5", "c1"]);
  assert.equal(await answer(["b1", "c1", "a1", "a2", "a3"]), "a1 a2 a3 b1 c1 a4 a5");
});

test("calls to many names leave a busy name its share", async (t) => {
  const answer = await flood(t, 12, [..."opqrstuvwxyz", "a1", "a2", "a3", "a4", "b", "c"]);
  assert.match(await answer("wxyz"), / z a1 a2 a3 b$/);
});

test("clients use the first address, unless they shuffle", async (t) => {
  const answer = (node) => mockNode(t, (_, response) => sendJson(response, { node }));
  const url = [await answer("a"), await answer("b")];
  const used = async (shuffle) => {
    const ask = async () => {
      const mesh = new Mesh({ url, shuffle });
      return (await mesh.node().finally(() => mesh.close())).node;
    };
    return [...new Set(await Promise.all(Array.from({ length: 30 }, ask)))].sort();
  };
  assert.deepEqual([await used(false), await used(true)], [["a"], ["a", "b"]]);
});

/** Returns two nodes and their calls. The first hands out two jobs, and answers no call about them. */
async function nodesWithJobs(t, job) {
  const calls = { old: [], next: [] };
  let feed;
  const onHandedOver = (response) => {
    feed = response;
  };
  const serve = simpleNode({ jobs: 2, job, onHandedOver });
  const old = (request, response) => {
    calls.old.push(request.url);
    if (!request.url.startsWith("/v1/jobs/")) serve(request, response);
  };
  const serveNext = simpleNode({ jobs: 0, calls: calls.next });
  const next = (request, response) => {
    if (request.url === "/v1/jobs/batch") sendJson(response, { results: [null, null] });
    else serveNext(request, response);
  };
  const url = [await mockNode(t, old), await mockNode(t, next, { hello: { node: "b" } })];
  return { url, calls, cutOff: () => feed.sendHello({ ready: false }) };
}

const count = (calls, part) => calls.filter((call) => call.includes(part)).length;

test("the heartbeats and results of kept jobs leave a node that is cut off", async (t) => {
  const { url, calls, cutOff } = await nodesWithJobs(t, { position: 1 });
  const mesh = new Mesh({ url, onWarning() {} });
  const accepted = [];
  const handler = async (job) => {
    await until(() => count(calls.next, "/alive") === 2);
    accepted.push(await job.done());
    mesh.drain();
  };
  const working = mesh.work("jobs", handler, { atOnce: 2, alive: "10m" });
  await until(() => count(calls.old, "/alive") === 2);
  cutOff();
  await until(() => accepted.length === 2);
  await working;
  assert.deepEqual(accepted, [true, true]);
  assert.equal(count(calls.old, "/v1/jobs/"), 2);
});

test("a batch of kept jobs' results does not wait for a node that is cut off", async (t) => {
  const { url, calls, cutOff } = await nodesWithJobs(t, { position: 1 });
  const mesh = new Mesh({ url, timeout: "10m", onWarning() {} });
  const accepted = [];
  const handler = async (job) => accepted.push(await job.done());
  const working = mesh.work("jobs", handler, { atOnce: 2, alive: "10m" });
  await until(() => calls.old.includes("/v1/jobs/batch"));
  cutOff();
  await until(() => accepted.length === 2);
  assert.deepEqual(accepted, [true, true]);
  mesh.drain();
  await working;
});
