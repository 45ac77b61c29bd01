import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { block, mockNode, sendJson, simpleNode } from "./mock-node.js";

const COUNT = 6;

/** Makes a handler that blocks, and that counts how often timers have run since the first call. */
function blockingHandler() {
  const seen = [];
  let timers = 0;
  const handle = () => {
    seen.push(timers);
    setTimeout(() => timers++);
    block(15);
    return seen.length === COUNT;
  };
  return { handle, check: () => assert.deepEqual(seen, [0, 1, 2, 3, 4, 5]) };
}

const BACKLOGS = {
  "a stream": (mesh) => mesh.listen("chat"),
  "a unique stream": (mesh) => mesh.listen("chat", { unique: true }),
  "an owner": async (mesh) => (await mesh.own("chat")).messages(),
};

for (const [name, open] of Object.entries(BACKLOGS)) {
  test(`timers run between the buffered messages of ${name}`, async (t) => {
    const mesh = new Mesh({
      url: await mockNode(t, simpleNode({ messages: COUNT })),
      onWarning() {},
    });
    t.after(() => mesh.close());
    const { handle, check } = blockingHandler();
    for await (const _ of await open(mesh)) if (handle()) break;
    check();
  });
}

test("timers run between the kept messages of a page", async (t) => {
  const messages = Array.from({ length: COUNT }, () => ({ payload: "x" }));
  const url = await mockNode(t, (_, response) => sendJson(response, { messages, next: null }));
  const { handle, check } = blockingHandler();
  for await (const _ of new Mesh(url).kept("orders").read()) handle();
  check();
});

test("timers run between the jobs of a batch", async (t) => {
  const mesh = new Mesh(await mockNode(t, simpleNode({ jobs: COUNT })));
  const { handle, check } = blockingHandler();
  await mesh.work("jobs", () => handle() && mesh.drain(), { atOnce: COUNT });
  check();
});

test("timers run between handlers that begin between two other timers", async (t) => {
  for (const ms of [2, 3, 7]) {
    const interval = setInterval(() => {}, ms);
    t.after(() => clearInterval(interval));
  }
  const messages = Array.from({ length: 150 }, () => ({ payload: "x" }));
  const url = await mockNode(t, (_, response) => sendJson(response, { messages, next: null }));
  let handled = 0;
  let timers = 0;
  for await (const _ of new Mesh(url).kept("orders").read()) {
    assert.equal(timers, handled++);
    setTimeout(() => timers++);
    // The pause after a long handler ends in a timer.
    block(handled % 3 === 0 ? 21 : 11);
  }
  assert.equal(handled, messages.length);
});
