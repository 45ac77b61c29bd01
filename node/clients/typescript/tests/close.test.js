import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Closed, Mesh } from "../dist/index.js";
import { block, mockNode, sendEvent, sendJson, simpleNode } from "./mock-node.js";

/** A test waits for one renewal, and a busy machine must not let the lease run out. */
const LEASE_MS = 10_000;

async function connect(t, { program, ...options } = {}) {
  const calls = [];
  const url = await mockNode(t, simpleNode({ ...options, calls }));
  const mesh = new Mesh({ url, program });
  const deletes = () => calls.filter((call) => call.startsWith("DELETE"));
  return { mesh, calls, deletes };
}

async function nextOf(calls) {
  const before = calls.length;
  while (calls.length === before) await sleep(10);
  return calls[before];
}

for (const closed of ["mesh", "stream"]) {
  for (const finishes of [true, false]) {
    const outcome = finishes ? "confirms a finished" : "does not confirm an unfinished";
    test(`closing the ${closed} during a loop's body ${outcome} message`, async (t) => {
      const { mesh, deletes } = await connect(t, { messages: 3, program: "a" });
      const stream = await mesh.listen("chat");
      let closing;
      for await (const _ of stream) {
        closing = { mesh, stream }[closed].close();
        if (!finishes) break;
      }
      await closing;
      assert.deepEqual(deletes(), [`DELETE /v1/roles/chat/messages?after=${finishes ? 2 : 1}`]);
    });
  }
}

test("a close between two buffered messages confirms the first", async (t) => {
  const { mesh, deletes } = await connect(t, { messages: 3, program: "a" });
  for await (const _ of await mesh.listen("chat")) {
    setImmediate(() => mesh.close());
    block(15);
  }
  assert.deepEqual(deletes(), ["DELETE /v1/roles/chat/messages?after=2"]);
});

test("close waits for the body of a loop, which keeps its unique role", async (t) => {
  const { mesh, calls } = await connect(t, { messages: 2, leaseMs: LEASE_MS });
  const order = [];
  let closing;
  for await (const _ of await mesh.listen("chat", { unique: true })) {
    closing = mesh.close().then(() => order.push("closed"));
    order.push(await nextOf(calls));
  }
  await closing;
  assert.deepEqual(order, ["POST /v1/claims/17/renew", "closed"]);
});

for (const how of ["close", "a signal"]) {
  test(`after ${how}, a lock is renewed until its function has ended`, async (t) => {
    const { mesh, calls, deletes } = await connect(t, { leaseMs: LEASE_MS });
    const stopping = new AbortController();
    const lead = async (owner) => {
      if (how === "close") void mesh.close();
      else stopping.abort();
      assert.deepEqual([owner.lost, owner.signal.aborted], [true, true]);
      assert.equal(await nextOf(calls), "POST /v1/claims/17/renew");
    };
    await mesh.own("leader", lead, { signal: stopping.signal });
    assert.deepEqual(deletes(), ["DELETE /v1/claims/17?after=1"]);
  });
}

test("close ends the wait for a role, and refuses later roles and streams", async (t) => {
  const url = await mockNode(t, ({ method }, response) => {
    if (method === "GET") sendEvent(response, 1, "holding", { claim: 17, lease_ms: 2000 });
    else sendJson(response, { fence: null });
  });
  const mesh = new Mesh(url);
  await Promise.all([assert.rejects(mesh.own("leader"), Closed), mesh.close()]);
  for (const method of ["own", "listen", "events", "watch"]) {
    await assert.rejects(method === "watch" ? mesh.watch() : mesh[method]("leader"), Closed);
  }
  await mesh.publish("chat");
});

test("close waits for the sends in flight", async (t) => {
  const { mesh, calls } = await connect(t);
  for (let count = 0; count < 10; count++) void mesh.publish(`chat:${count}`);
  await mesh.close();
  assert.equal(calls.length, 10);
});

test("a job that close waits for keeps its lock and its stream, and gets more", async (t) => {
  const { mesh, calls } = await connect(t);
  let closing;
  await mesh.work("jobs", async () => {
    const chat = await mesh.listen("chat");
    await mesh.own("held", async (owner) => {
      closing = mesh.close();
      await mesh.own("later", () => {});
      assert.equal(owner.lost, false);
    });
    for (const stream of [chat, await mesh.listen("news"), await mesh.watch()]) {
      assert.equal((await stream.next()).done, false);
    }
  });
  await closing;
  assert.ok(calls.includes("POST /v1/jobs/1/done"));
  assert.ok(calls.includes("DELETE /v1/roles/news/messages?after=2"));
  await assert.rejects(mesh.own("later"), Closed);
});

test("close warns of the jobs that it leaves unfinished", async (t) => {
  const warnings = [];
  const url = await mockNode(t, () => {});
  const mesh = new Mesh({ url, onWarning: (message) => warnings.push(message) });
  for (const to of "abc") mesh.submit("mail", to, { wait: false }).catch(() => {});
  await mesh.close();
  assert.match(warnings.join(), /leaves 3 .* unfinished/);
});
