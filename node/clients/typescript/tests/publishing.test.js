import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { messagesOf, mockNode, problem, sendJson, sendProblem, until } from "./mock-node.js";

/**
 * Starts a node that numbers the messages which it delivers.
 *
 * `calls` gets a line for each call, such as `chat: a b`. `refuses(text)` can return the status and
 * type with which a message fails, and `intercept(request, response)` is true if it has responded.
 */
async function publishingNode(t, { refuses, intercept, node } = {}) {
  const calls = [];
  const delivered = [];
  const deliver = (message) => ({ id: `a/1/${delivered.push(message)}`, holders: 2 });
  const respond = (request, response) => {
    const { pathname } = new URL(request.url, "http://node");
    const isBatch = pathname.endsWith("/batch");
    const messages = messagesOf(request);
    calls.push(`${pathname.split("/")[3]}: ${messages.map(({ text }) => text).join(" ")}`);
    if (intercept?.(request, response)) return;
    let refusal;
    const results = messages.map((message) => {
      refusal ??= refuses?.(message.text);
      return refusal ? JSON.parse(problem(...refusal)) : deliver(message);
    });
    if (isBatch) sendJson(response, { results });
    else sendJson(response, results[0], results[0].status);
  };
  const url = await mockNode(t, respond, node);
  return { url, calls, delivered, texts: () => delivered.map(({ text }) => text).join(" ") };
}

function publishAll(mesh, texts, options) {
  return texts.split(" ").map((text) => mesh.publish("chat", text, options));
}

/** Describes each result by its id, and each error by its class and type. */
async function outcomesOf(publishes) {
  const settled = await Promise.allSettled(publishes);
  return settled.map(({ value, reason }) => value?.id ?? `${reason.name} ${reason.type}`);
}

test("the publishes of one turn share a call for each role, and keep their results", async (t) => {
  const { url, calls, delivered } = await publishingNode(t);
  const mesh = new Mesh(url);
  const buffer = Buffer.from("c");
  const publishes = [mesh.publish("chat", "a"), mesh.publish("news", "b")];
  await undefined;
  publishes.push(mesh.publish("chat", buffer, { headers: { To: "Zoë" } }), mesh.publish("news", 4));
  buffer.write("x");
  assert.deepEqual(await outcomesOf(publishes), ["a/1/1", "a/1/3", "a/1/2", "a/1/4"]);
  assert.deepEqual(calls, ["chat: a c", "news: b 4"]);
  assert.deepEqual(
    delivered.map(({ headers }) => headers),
    [{}, { to: "Zoë" }, {}, { "content-type": "application/json" }],
  );
  assert.deepEqual(await publishes[0], { ...(await mesh.publish("chat", "e")), id: "a/1/1" });
});

test("a lone publish leaves in its own turn, as an ordinary call", async (t) => {
  const urls = [];
  const intercept = ({ url }) => void urls.push(url);
  const mesh = new Mesh((await publishingNode(t, { intercept })).url);
  const { WebSocket } = await import("ws");
  // A connection that has been silent for a moment polls its socket before it writes.
  t.mock.method(performance, "now", () => 0);
  t.mock.method(Date, "now", () => 0);
  await mesh.publish("chat", "first");
  const writes = t.mock.method(WebSocket.prototype, "send");
  const writesByNextTask = new Promise((resolve) => {
    setImmediate(() => resolve(writes.mock.callCount()));
  });
  await mesh.publish("chat", "second");
  assert.ok((await writesByNextTask) > 0);
  assert.equal(urls[1], "/v1/roles/chat/messages?if_nobody=drop&timeout=30");
});

test("other calls and other options keep their place among the publishes", async (t) => {
  const long = "L".repeat(20_000);
  const others = {
    send: (mesh) => mesh.send("chat", "x"),
    request: (mesh) => mesh.request("chat", "x"),
    publishMany: (mesh) => mesh.publishMany("chat", ["x"]),
    long: (mesh) => mesh.publish("chat", long),
    blob: (mesh) => mesh.publish("chat", new Blob(["x"])),
  };
  const options = [{ ack: true }, { timeout: 5000 }, { exact: true }, { site: "a" }, { host: "a" }];
  options.push({ pattern: true });
  options.push({ service: true }, { instance: 1 }, { signal: new AbortController().signal });
  for (const own of options) others[Object.keys(own)] = (mesh) => mesh.publish("chat", "x", own);
  for (const [name, other] of Object.entries(others)) {
    const { url, calls } = await publishingNode(t);
    const mesh = new Mesh(url);
    await Promise.all([...publishAll(mesh, "a b"), other(mesh), ...publishAll(mesh, "c d")]);
    // The mock sees a call when its body is complete, whereas a node orders the first frames.
    if (name === "blob") calls.splice(1, 0, calls.pop());
    const seen = calls.map((call) => call.replace(long, "x"));
    assert.deepEqual(seen, ["chat: a b", "chat: x", "chat: c d"], name);
  }
});

test("a batch has the options that its publishes had when they began", async (t) => {
  const urls = [];
  const intercept = ({ url }) => void urls.push(url.replace(/.*messages|&timeout.*/g, ""));
  const mesh = new Mesh((await publishingNode(t, { intercept })).url);
  const options = { site: "a" };
  const first = publishAll(mesh, "a b", options);
  options.site = "b";
  await Promise.all([...first, ...publishAll(mesh, "c d", options)]);
  assert.deepEqual(urls, ["/batch?if_nobody=drop&site=a", "/batch?if_nobody=drop&site=b"]);
});

test("publishes with ack, a pattern or a short timeout do not share a call", async (t) => {
  const { url, calls } = await publishingNode(t);
  const mesh = new Mesh(url);
  await Promise.all(publishAll(mesh, "a b", { ack: true }));
  await Promise.all([mesh.publish("user*", "c"), mesh.publish("user*", "d")]);
  await Promise.all(publishAll(mesh, "e f", { timeout: 2999 }));
  assert.deepEqual(calls, ["chat: a", "chat: b", "user*: c", "user*: d", "chat: e", "chat: f"]);
});

test("a long loop is cut into short batches, in order, and close waits for them", async (t) => {
  const lengths = [];
  const intercept = ({ body }) => void lengths.push(body.length);
  const { url, texts } = await publishingNode(t, { intercept });
  const mesh = new Mesh(url);
  const all = Array.from({ length: 20_000 }, (_, index) => index).join(" ");
  publishAll(mesh, all);
  await mesh.close();
  assert.ok(texts() === all);
  assert.ok(lengths.length < 20 && Math.max(...lengths) <= 32 << 10, `${lengths}`);
});

test("payloads of any length keep their bytes and headers, in a batch and alone", async (t) => {
  const lengths = [0, 0, 1, 0, 7, 8192, 3, 8192, 8192, 8192, 0, 500, 500];
  const messages = lengths.map((length, index) => ({
    text: String.fromCharCode(65 + index).repeat(length),
    headers: index % 3 ? {} : { index: `${index}` },
  }));
  for (const token of [undefined, "rcv1.visitor"]) {
    const { url, delivered } = await publishingNode(t);
    const mesh = new Mesh({ url, token });
    await Promise.all(messages.map(({ text, headers }) => mesh.publish("chat", text, { headers })));
    assert.deepEqual(delivered, messages);
  }
});

test("a loop may reuse its buffer for each publish", async (t) => {
  const { url, texts } = await publishingNode(t);
  const mesh = new Mesh(url);
  const buffer = Buffer.alloc(1);
  for (const beginsEmpty of [true, false]) {
    const publishes = beginsEmpty ? [mesh.publish("chat")] : [];
    for (const letter of "abc") publishes.push(mesh.publish("chat", buffer.fill(letter)));
    buffer.fill("x");
    await Promise.all(publishes);
  }
  assert.equal(texts(), " a b c a b c");
});

test("a publish that the client refuses does not fail its neighbours", async (t) => {
  const { url, calls } = await publishingNode(t);
  const mesh = new Mesh(url);
  const outcomes = await outcomesOf([
    mesh.publish("chat", "a"),
    mesh.publish("chat", "x", { headers: { "no name": "" } }),
    mesh.publish("chat", 1n),
    mesh.publish("chat", "b"),
  ]);
  assert.deepEqual(outcomes, ["a/1/1", "NotSent malformed", "TypeError undefined", "a/1/2"]);
  assert.deepEqual(calls, ["chat: a b"]);
});

test("a publish that the node refuses does not fail its neighbours", async (t) => {
  const refuses = (text) => (text === "bad" ? [400, "malformed"] : undefined);
  const refuseBatch = ({ url }, response) => {
    if (url.includes("/batch")) sendProblem(response, 400, "malformed");
    return url.includes("/batch");
  };
  for (const intercept of [undefined, refuseBatch]) {
    const { url, calls, texts } = await publishingNode(t, { refuses, intercept });
    const outcomes = await outcomesOf(publishAll(new Mesh(url), "a bad b c"));
    assert.deepEqual(outcomes, ["a/1/1", "NotSent malformed", "a/1/2", "a/1/3"]);
    assert.equal(texts(), "a b c");
    assert.equal(calls[0], "chat: a bad b c");
  }
});

test("the unsent rest of a batch is retried, ahead of later publishes", async (t) => {
  let refusals = 0;
  const refuses = (text) => (text === "b" && refusals++ < 2 ? [503, "busy"] : undefined);
  const { url, calls, texts } = await publishingNode(t, { refuses });
  const mesh = new Mesh({ url, patience: "30s" });
  const first = publishAll(mesh, "a b c");
  await first[0];
  const outcomes = await outcomesOf([...first, ...publishAll(mesh, "d e")]);
  assert.deepEqual(outcomes, ["a/1/1", "a/1/2", "a/1/3", "a/1/4", "a/1/5"]);
  assert.equal(texts(), "a b c d e");
  assert.equal(calls[0], "chat: a b c");
});

test("the rest of a batch fails rather than arrive after a later message", async (t) => {
  const refuses = (text) => (text === "b" ? [503, "busy"] : undefined);
  const { url, texts } = await publishingNode(t, { refuses });
  const mesh = new Mesh(url);
  const outcomes = await outcomesOf([...publishAll(mesh, "a b c"), mesh.send("chat", "d")]);
  assert.deepEqual(outcomes, ["a/1/1", "NotSent busy", "NotSent busy", "a/1/2"]);
  assert.equal(texts(), "a d");
});

test("a batch without a usable response may have arrived, and is not repeated", async (t) => {
  const failures = {
    "cut-off": (response) => response.socket.destroy(),
    foreign: (response) => sendJson(response, { results: [] }),
  };
  for (const [type, fail] of Object.entries(failures)) {
    const intercept = (_, response) => [fail(response)];
    const { url, calls } = await publishingNode(t, { intercept });
    const outcomes = await outcomesOf(publishAll(new Mesh(url), "a b"));
    assert.deepEqual(outcomes, Array(2).fill(`MayHaveArrived ${type}`));
    assert.deepEqual(calls, ["chat: a b"]);
  }
});

test("a signal withdraws only its own publishes", async (t) => {
  const { url, calls } = await publishingNode(t);
  const mesh = new Mesh(url);
  const giveUp = new AbortController();
  const withdrawn = publishAll(mesh, "x y", { signal: giveUp.signal });
  const others = publishAll(mesh, "a b");
  giveUp.abort();
  await Promise.all(withdrawn.map((sent) => assert.rejects(sent, { name: "AbortError" })));
  await Promise.all(others);
  assert.deepEqual(calls, ["chat: a b"]);
});

test("a visitor and a client without WebSocket make a call for each publish", async (t) => {
  const cases = [
    { token: "rcv1.visitor" },
    { node: { lacksUpgrade: true } },
    { node: { lacksUpgrade: true, lacksAffinity: true } },
  ];
  for (const { token, node } of cases) {
    const { url, calls } = await publishingNode(t, { node });
    const mesh = new Mesh({ url, token });
    const publishes = [...publishAll(mesh, "a b"), mesh.send("chat", "c")];
    const outcomes = await outcomesOf([...publishes, ...publishAll(mesh, "d e")]);
    assert.deepEqual(outcomes, ["a/1/1", "a/1/2", "a/1/3", "a/1/4", "a/1/5"]);
    assert.deepEqual(calls, ["chat: a", "chat: b", "chat: c", "chat: d", "chat: e"]);
    await mesh.close();
  }
});

test("a batch waits until a node that stops has passed on the earlier ones", async (t) => {
  const hello = { moves: true };
  let finishMove;
  const intercept = ({ url }, response) => {
    if (url === "/v1/move") finishMove = () => sendJson(response, { pending: [] });
    else response.sendHello({ node: "a", stopping: true, moves: true });
    return url === "/v1/move";
  };
  const old = await publishingNode(t, { intercept, node: { hello } });
  const next = await publishingNode(t, { node: { hello: { ...hello, node: "b" } } });
  const mesh = new Mesh([old.url, next.url]);
  await Promise.all(publishAll(mesh, "a b"));
  await until(() => finishMove);
  const later = publishAll(mesh, "c d");
  await mesh.node();
  assert.ok(!next.calls.includes("chat: c d"));
  finishMove();
  await Promise.all(later);
  assert.deepEqual([old.calls[0], next.calls.at(-1)], ["chat: a b", "chat: c d"]);
});
