import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { createReadStream } from "node:fs";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, sendJson, simpleNode } from "./mock-node.js";

test("calls share one listener on a long-lived signal, and leave none", async (t) => {
  const mesh = new Mesh({ url: await mockNode(t, simpleNode()), connections: 12 });
  const { signal } = new AbortController();
  const listeners = () => getEventListeners(signal, "abort").length;
  const calls = Array.from({ length: 30 }, () => mesh.publish("chat", "x", { signal }));
  assert.equal(listeners(), 1);
  await Promise.all(calls);
  const stream = await mesh.listen("chat", { signal });
  await stream.next({ signal });
  await stream.close();
  await mesh.own("leader", () => {}, { signal });
  await mesh.work("jobs", () => mesh.drain(), { signal });
  assert.equal(listeners(), 0);
  assert.equal(process.listenerCount("SIGTERM"), 0);
});

test("a call outlasts the timeout of Node's fetch", async (t) => {
  const url = await mockNode(t, (_, response) => setTimeout(() => sendJson(response, 17), 2000));
  // The first use of `Headers` loads the dispatcher, whose 300 s this test shortens.
  new Headers();
  const key = Symbol.for("undici.globalDispatcher.1");
  const usual = globalThis[key];
  globalThis[key] = new usual.constructor({ headersTimeout: 1 });
  t.after(() => {
    globalThis[key] = usual;
  });
  assert.equal((await new Mesh(url).submit("slow")).json(), 17);
});

test("a name that a URL would resolve is refused instead of reaching another resource", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  for (const name of [".", "..", "", "\ud800"]) {
    await assert.rejects(mesh.publish(name), { name: "NotSent", type: "malformed" });
  }
  await assert.rejects(mesh.kept("orders").forget(".."), { type: "malformed" });
  assert.deepEqual(calls, []);
});

test("a file that cannot be read fails its call, and not the process", async (t) => {
  const mesh = new Mesh(await mockNode(t, () => {}));
  const file = createReadStream(new URL("no-such-file", import.meta.url));
  await assert.rejects(mesh.publish("files", file), { type: "unreadable", message: /ENOENT/ });
});

test("a loop that is left does not acknowledge its last message", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  for await (const message of await mesh.listen("chat", { slow: "wait" })) {
    assert.equal(message.text(), "hello");
    break;
  }
  assert.ok(calls.includes("DELETE /v1/roles/chat/messages?after=1"), calls.join("\n"));
});

test("a loop over jobs fails the job that it does not end", async (t) => {
  const calls = [];
  const mesh = new Mesh({ url: await mockNode(t, simpleNode({ jobs: 3, calls })), onWarning() {} });
  let count = 0;
  for await (const job of mesh.work("jobs")) {
    count++;
    if (count === 1) await job.done();
    if (count === 3) break;
  }
  const ends = calls.filter((call) => /\/(done|failed|back)$/.test(call));
  const expected = ["1/done", "2/failed", "3/failed"].map((end) => `POST /v1/jobs/${end}`);
  assert.deepEqual(ends, expected);
});
