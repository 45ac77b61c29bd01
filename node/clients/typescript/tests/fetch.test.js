import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:net";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, simpleNode } from "./mock-node.js";

const DISPATCHER = Symbol.for("undici.globalDispatcher.1");
const REFUSAL = { refusal: [403, "this way is closed"] };

/** Gives `fetch` a dispatcher that sends everything to `origin`. */
async function redirectFetch(t, origin) {
  await fetch("data:,");
  const keys = [Symbol.for("undici.globalDispatcher.2"), DISPATCHER];
  const key = keys.find((key) => globalThis[key]);
  const original = globalThis[key];
  globalThis[key] = {
    dispatch: (options, handler) => original.dispatch({ ...options, origin }, handler),
  };
  t.after(() => {
    globalThis[key] = original;
  });
}

async function checkDelivery(url, calls, options = {}) {
  const mesh = new Mesh({ url, ...options });
  await mesh.publish("chat");
  await mesh.work("jobs", () => mesh.drain());
  await mesh.close();
  assert.ok(calls.includes("POST /v1/jobs/1/done"));
}

test("with proxy, the dispatcher is used even if the node can be reached without it", async (t) => {
  const calls = [];
  await redirectFetch(t, await mockNode(t, simpleNode({ calls })));
  await checkDelivery(await mockNode(t, simpleNode()), calls, { proxy: true });
});

test("by default, the dispatcher is used if the node cannot be reached without it", async (t) => {
  const calls = [];
  await redirectFetch(t, await mockNode(t, simpleNode({ calls })));
  await checkDelivery(await mockNode(t, assert.fail, REFUSAL), calls);
});

test("by default, the dispatcher is not used while the node can be reached", async (t) => {
  const calls = [];
  await redirectFetch(t, await mockNode(t, simpleNode()));
  await checkDelivery(await mockNode(t, simpleNode({ calls })), calls);
});

test("with proxy set to false, the dispatcher is never used", async (t) => {
  await redirectFetch(t, await mockNode(t, simpleNode()));
  const mesh = new Mesh({ url: await mockNode(t, assert.fail, REFUSAL), proxy: false });
  await assert.rejects(mesh.publish("chat"), /this way is closed/);
});

test("a fetch that hangs does not hide why the node cannot be reached", async (t) => {
  const { fetch } = globalThis;
  globalThis.fetch = (_, { signal }) =>
    new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
  t.after(() => {
    globalThis.fetch = fetch;
  });
  const balancer = createServer((socket) => socket.destroy()).listen(0, "127.0.0.1");
  t.after(() => balancer.close());
  await once(balancer, "listening");
  const mesh = new Mesh({ url: `http://127.0.0.1:${balancer.address().port}`, patience: 0 });
  await assert.rejects(mesh.publish("chat"), /socket hang up|ECONNRESET|EPIPE/);
});

test("a mock of fetch gets a request for each call, until it is restored", async (t) => {
  const url = await mockNode(t, simpleNode());
  const mesh = new Mesh({ url, token: "secret" });
  const { mock } = t.mock.method(globalThis, "fetch", async () => Response.json({ holders: 7 }));
  assert.equal((await mesh.publish("chat", "hello")).holders, 7);
  const [target, { headers, body }] = mock.calls[0].arguments;
  assert.ok(target.startsWith(`${url}/v1/roles/chat/messages?`));
  assert.deepEqual([headers.authorization, `${Buffer.from(body)}`], ["Bearer secret", "hello"]);
  mock.restore();
  assert.equal((await mesh.publish("chat")).holders, 1);
});
