import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { createServer } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Mesh } from "../dist/index.js";
import { mockNode, sendJson, sendProblem, simpleNode, skippingClock, until } from "./mock-node.js";

test("after a suspension, no call is written to a connection that has been forgotten", async (t) => {
  const skip = skippingClock(t);
  const url = await mockNode(t, ({ body }, response) => {
    sendJson(response, {});
    if (`${body}` === "first") response.socket.pause();
  });
  const mesh = new Mesh(url);
  await mesh.publish("chat", "first");
  skip(40_000);
  await mesh.publish("chat", "second", { signal: AbortSignal.timeout(15_000) });
});

test("after a suspension, a connection that answers is kept", async (t) => {
  const skip = skippingClock(t);
  const url = await mockNode(t, (_, response) =>
    sendJson(response, { port: response.socket.remotePort }),
  );
  const mesh = new Mesh(url);
  const before = await mesh.node();
  skip(40_000);
  assert.deepEqual(await mesh.node(), before);
});

test("a job ends at the next node soon after its own has fallen silent", async (t) => {
  const skip = skippingClock(t);
  const calls = [];
  const onHandedOver = (response) => response.socket.pause();
  const url = [
    await mockNode(t, simpleNode({ onHandedOver })),
    await mockNode(t, simpleNode({ calls, jobs: 0 })),
  ];
  const mesh = new Mesh({ url, onWarning() {} });
  const began = performance.now();
  await mesh.work("jobs", async (job) => {
    skip(6000);
    await job.done();
    mesh.drain();
  });
  assert.ok(calls.includes("POST /v1/jobs/1/done"));
  assert.ok(performance.now() - began < 18_000, "it has waited for the connection to end");
});

test("a job that ends a silence is not begun, because it may be as old", async (t) => {
  const skip = skippingClock(t);
  const calls = [];
  const serve = simpleNode({ calls, jobs: 0 });
  let feed;
  const url = await mockNode(t, (request, response) => {
    feed ??= response;
    serve(request, response);
  });
  // The worker looks at its event loop 20 times per lease, and finds that it has not been blocked.
  const mesh = new Mesh({ url, onWarning() {} });
  const working = mesh.work("jobs", () => {}, { alive: "2s" });
  await until(() => feed);
  await mesh.publish("chat");
  feed.socket.pause();
  skip(6000);
  await sleep(250);
  feed.sendBatch([{ event: "job", job: 1, attempt: 1, payload: "x" }]);
  feed.socket.resume();
  const end = () => calls.find((call) => /\/(done|back)$/.test(call));
  await until(end);
  mesh.drain();
  await working;
  assert.equal(end(), "POST /v1/jobs/1/back");
});

test("a name with two addresses leads past a node that hangs", async (t) => {
  const { port } = new URL(await mockNode(t, simpleNode()));
  const hung = createServer((socket) => socket.on("error", () => {}).resume());
  await once(hung.listen(port, "127.0.0.2"), "listening");
  t.after(() => hung.close());
  const addresses = ["127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 }));
  t.mock.method(dns, "lookup", (_name, _options, found) => setImmediate(found, null, addresses));
  const mesh = new Mesh(`http://nodes.test:${port}`);
  const givingUp = new AbortController();
  hung.once("connection", () => givingUp.abort());
  await assert.rejects(mesh.publish("chat", "x", { signal: givingUp.signal }));
  await mesh.publish("chat", "x", { signal: AbortSignal.timeout(15_000) });
});

test("a silent address does not delay the move from a node that stops", async (t) => {
  let silentSocket;
  const silent = createServer((socket) => {
    silentSocket ??= socket;
    socket.on("error", () => {}).resume();
  });
  await once(silent.listen(0, "127.0.0.1"), "listening");
  t.after(() => silent.close());
  const stop = (_, response) => {
    response.sendHello({ stopping: true });
    sendProblem(response, 503, "closed");
  };
  const url = [
    await mockNode(t, stop),
    `http://127.0.0.1:${silent.address().port}`,
    await mockNode(t, simpleNode(), { hello: { node: "b" } }),
  ];
  // The silent address has 4 s to respond.
  await new Mesh({ url, patience: "3s" }).send("chat", "x");
  await until(() => silentSocket.destroyed);
});

test("an idle connection stays open, unless the process has many", async (t) => {
  const skip = skippingClock(t);
  const sockets = [];
  const url = await mockNode(t, (_, response) => {
    sockets.push(response.socket);
    sendJson(response, {});
  });
  for (let count = 0; count < 10; count++) await new Mesh(url).node();
  skip(11_000);
  const open = () => sockets.filter((socket) => !socket.destroyed).length;
  await until(() => open() <= 8);
  await sleep(300);
  assert.equal(open(), 8);
});
