import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { createReadStream } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Mesh } from "../dist/index.js";
import { block, mockNode, sendEvent, sendJson, simpleNode, wrapFetch } from "./mock-node.js";

test("calls share one listener on a long-lived signal, and leave none", async (t) => {
  const mesh = new Mesh({ url: await mockNode(t, simpleNode()), connections: 12 });
  const { signal } = new AbortController();
  const listeners = () => getEventListeners(signal, "abort").length;
  const calls = Array.from({ length: 30 }, () => mesh.publish("chat", "x", { signal }));
  calls.push(mesh.send("chat", "x", { signal }), mesh.send("chat", "x", { signal }));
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

test("a wait for a job outlasts the client's timeout", async (t) => {
  const url = await mockNode(t, (_, response) =>
    setTimeout(1000).then(() => sendJson(response, 17)),
  );
  assert.equal((await new Mesh({ url, timeout: 10 }).submit("slow")).json(), 17);
});

test("the default timeout of a long payload is left to the node", async (t) => {
  const calls = [];
  const url = await mockNode(t, simpleNode({ calls }));
  const mesh = new Mesh(url);
  const long = new Uint8Array(40_000);
  await mesh.send("films", long);
  await mesh.send("films", "short");
  await mesh.send("films", long, { timeout: "30s" });
  await new Mesh({ url, timeout: "30s" }).send("films", long);
  await mesh.send("films", long, { keep: "1h" });
  const hasTimeout = calls.map((call) => call.includes("timeout="));
  assert.deepEqual(hasTimeout, [false, true, true, true, false]);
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
  const mesh = new Mesh({ url: await mockNode(t, simpleNode({ calls })), program: "a" });
  for await (const message of await mesh.listen("chat")) {
    assert.equal(message.text(), "hello");
    break;
  }
  assert.ok(calls.includes("DELETE /v1/roles/chat/messages?after=1"), calls.join("\n"));
});

test("a loop that is left does not acknowledge a large message either", async (t) => {
  const calls = [];
  const url = await mockNode(t, (request, response) => {
    calls.push(`${request.method} ${request.url}`);
    if (request.method !== "GET") return sendJson(response, {});
    sendEvent(response, 1, "holding");
    sendEvent(response, 2, "large", { payload: "long", bytes: 4 });
  });
  for await (const _ of await new Mesh({ url, program: "a" }).listen("chat")) break;
  assert.ok(calls.includes("DELETE /v1/roles/chat/messages?after=1"), calls.join("\n"));
});

const unfinished = { name: "TypeError", message: /unfinished/ };

test("a second loop cannot acknowledge an unfinished message", async (t) => {
  const calls = [];
  const mesh = new Mesh({
    url: await mockNode(t, simpleNode({ calls, messages: 3 })),
    program: "a",
  });
  const stream = await mesh.listen("chat");
  for await (const _ of stream) {
    await assert.rejects(async () => {
      for await (const _ of stream) break;
    }, unfinished);
    break;
  }
  assert.ok(calls.includes("DELETE /v1/roles/chat/messages?after=1"), calls.join("\n"));
});

test("an overlapping read cannot acknowledge an unfinished message", async (t) => {
  const mesh = new Mesh({ url: await mockNode(t, simpleNode({ messages: 3 })), program: "a" });
  t.after(() => mesh.close());
  const stream = await mesh.listen("chat");
  const giveUp = new AbortController();
  const aborted = stream.next({ signal: giveUp.signal });
  giveUp.abort();
  const [first] = await Promise.all([
    stream.next(),
    assert.rejects(stream.next(), unfinished),
    assert.rejects(aborted, { name: "AbortError" }),
  ]);
  assert.equal(first.value.text(), "hello");
  assert.equal((await stream.next()).done, false);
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

test("a call bypasses the cache that a framework adds to fetch", async (t) => {
  const calls = [];
  const url = await mockNode(
    t,
    (request, response) => {
      calls.push(request.url);
      sendJson(response, { findings: [{ kind: "no-worker" }] });
    },
    { lacksUpgrade: true },
  );
  t.mock.method(process, "getBuiltinModule", () => undefined);
  const modes = new Set();
  wrapFetch(t, (_, { cache }) => modes.add(cache));
  assert.deepEqual(await new Mesh(url).findings(), [{ kind: "no-worker" }]);
  assert.deepEqual(calls, ["/v1/findings"]);
  assert.deepEqual([...modes], ["no-store"]);
});

test("submit refuses an unknown option, and names the right one", async (t) => {
  const mesh = new Mesh(await mockNode(t, simpleNode()));
  const hints = { jobId: /use id/, backoff: /use backOff/, lifo: /"lifo": it takes .*priority/ };
  for (const [name, message] of Object.entries(hints)) {
    await assert.rejects(mesh.submit("mail", "x", { [name]: 1 }), { name: "TypeError", message });
  }
});

test("sending, listening, own and work refuse an unknown option", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  t.after(() => mesh.close());
  const handler = () => mesh.drain();
  const cases = [
    ["send", ["x"], "jobId"],
    ["publish", ["x"], "keep"],
    ["sendMany", [["x"]], "group"],
    ["publishMany", [["x"]], "headers"],
    ["request", ["x"], "ack"],
    ["requestAll", ["x"], "to"],
    ["listen", [], "queue"],
    ["events", [], "queue"],
    ["own", [], "ttl"],
    ["own", [handler], "ttl"],
    ["work", [handler], "concurrency"],
  ];
  for (const [method, rest, name] of cases) {
    const message = new RegExp(`^${method} has no option "${name}": it takes .*signal`);
    await assert.rejects(mesh[method]("a", ...rest, { [name]: 1 }), { name: "TypeError", message });
  }
  assert.throws(() => mesh.work("a", { atOnce: 2 }), /work without a handler has no option/);
  await assert.rejects(mesh.listen("a", handler), /the options of listen are an object/);
  assert.deepEqual(calls, []);
  await mesh.publish("a", "x", { keep: undefined });
});

test("own and work refuse a function after their options", async (t) => {
  const mesh = new Mesh(await mockNode(t, simpleNode()));
  t.after(() => mesh.close());
  const order = { name: "TypeError", message: /\(\w+, \w+, options\)/ };
  await assert.rejects(mesh.own("leader", { lease: "5s" }, assert.fail), order);
  assert.throws(() => mesh.work("jobs", { atOnce: 2 }, assert.fail), order);
});

test("a submit that waits long for its turn warns once, and goes on", async (t) => {
  const warnings = [];
  const warned = new AbortController();
  const mayRespond = Promise.race([
    once(warned.signal, "abort"),
    setTimeout(60_000, 0, { ref: false }),
  ]);
  const url = await mockNode(t, (_, response) => mayRespond.then(() => sendJson(response, 17)));
  const onWarning = (message) => {
    warnings.push(message);
    warned.abort();
  };
  const mesh = new Mesh({ url, connections: 4, timeout: 50, onWarning });
  await Promise.all(Array.from({ length: 3 }, () => mesh.submit("crawl", "page")));
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /crawl.*raise connections/);
});

test("a stream disconnects while its page is hidden, and then resumes", async (t) => {
  const page = new EventTarget();
  globalThis.addEventListener = page.addEventListener.bind(page);
  t.after(() => delete globalThis.addEventListener);
  const connections = [];
  const url = await mockNode(t, ({ headers }, response) => {
    connections.push(response.socket);
    sendEvent(response, connections.length, "message", { payload: headers["last-event-id"] ?? "" });
  });
  const stream = await new Mesh(url).listen("chat", { release: true });
  t.after(() => stream.close());
  await stream.next();
  const reading = stream.next();
  page.dispatchEvent(new Event("pagehide"));
  await once(connections[0], "close", { signal: AbortSignal.timeout(60_000) });
  await setTimeout(200);
  assert.equal(connections.length, 1);
  page.dispatchEvent(new Event("pageshow"));
  assert.equal((await reading).value.text(), "1");
});

test("tools that ignore exports find the module and its types", () => {
  const { main, types, exports } = createRequire(import.meta.url)("../package.json");
  assert.deepEqual({ types, default: main }, exports["."].require);
});

test("the package works as CommonJS", async (t) => {
  const required = createRequire(import.meta.url)("rolecast");
  assert.notEqual(required.Mesh, Mesh);
  await new required.Mesh(await mockNode(t, simpleNode())).publish("chat");
});

test("a buffer may be reused as soon as the call has begun", async (t) => {
  const url = await mockNode(t, (request, response) => {
    sendJson(response, request.body.toString());
  });
  const buffer = Buffer.from("first");
  const result = new Mesh(url).submit("echo", buffer);
  buffer.write("later");
  assert.equal((await result).json(), "first");
});

test("purge and again refuse what they would ignore", async (t) => {
  const calls = [];
  const kept = new Mesh(await mockNode(t, simpleNode({ calls }))).kept("orders");
  for (const options of [{ olderThan: "7d" }, "7d", new Date()]) {
    await assert.rejects(kept.purge(options), TypeError);
    await assert.rejects(kept.again(options), TypeError);
  }
  assert.deepEqual(calls, []);
});

test("jobs that a blocked loop has not begun go back before their time limit", async (t) => {
  const calls = [];
  const node = simpleNode({ jobs: 4, calls });
  const url = await mockNode(t, (request, response) => {
    node(request, response);
    if (calls.filter((call) => /\/(done|back)$/.test(call)).length === 4) mesh.drain();
  });
  const mesh = new Mesh(url);
  let runs = 0;
  const handler = () => {
    runs++;
    block(1200);
  };
  await mesh.work("pdf", handler, { atOnce: 4, timeLimit: "10s" });
  assert.equal(runs, 1);
});

test("a generator that does not run to its end fails its kept message", async (t) => {
  function* never() {}
  async function* broken() {
    yield "begun";
    throw new Error("the bank is down");
  }
  for (const handler of [never, broken]) {
    const calls = [];
    const node = simpleNode({ calls });
    const url = await mockNode(t, (request, response) => {
      node(request, response);
      if (/\/(done|failed)/.test(request.url)) mesh.drain();
    });
    const mesh = new Mesh({ url, onWarning() {} });
    await mesh.work("orders", handler, { keptAs: "billing" });
    const ends = calls.filter((call) => /\/(done|failed)/.test(call));
    assert.equal(ends.length, 1);
    assert.match(ends[0], /failed/);
  }
});

test("an exact send asks the node to refuse a pattern", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  await mesh.publish("user:17", "x", { exact: true });
  await mesh.publish("user:17", "x", { exact: false });
  assert.deepEqual(
    calls.map((call) => call.includes("exact=true")),
    [true, false],
  );
});

test("a program is named after its option, its environment or its script", async (t) => {
  const url = await mockNode(t, ({ hello }, response) => sendJson(response, hello));
  const nameOf = async (program) => (await new Mesh({ url, program }).node()).program;
  process.env.ROLECAST_PROGRAM = "billing";
  assert.deepEqual([await nameOf("shop"), await nameOf()], ["shop", "billing"]);
  delete process.env.ROLECAST_PROGRAM;
  assert.equal(await nameOf(), "calls.test");
});

test("an unknown option of the client is a warning", () => {
  const warnings = [];
  new Mesh({ servers: "a", onWarning: (message) => warnings.push(message) });
  assert.match(warnings.join(), /no option "servers": it takes url/);
});

test("a publish to a pattern that reaches nobody warns once", async (t) => {
  const warnings = [];
  const url = await mockNode(t, (_, response) => sendJson(response, { holders: 0 }));
  const mesh = new Mesh({ url, onWarning: (message) => warnings.push(message) });
  for (const role of ["user:17", "user:*", "user:*"]) await mesh.publish(role);
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /user:\* has reached nobody/);
});

test("a loop that is left confirms a request, but not a message to one holder", async (t) => {
  const handedBack = [];
  const url = await mockNode(t, (request, response) => {
    const { pathname, searchParams } = new URL(request.url, "http://node");
    if (request.method === "DELETE") handedBack.push(searchParams.get("after"));
    if (request.method !== "GET") return response.send(204);
    sendEvent(response, 1, "holding");
    sendEvent(response, 2, "message", { kind: pathname.split("/")[3], payload: "x" });
  });
  for (const kind of ["single", "request"]) {
    for await (const _ of await new Mesh({ url, program: "a" }).listen(kind)) break;
  }
  assert.deepEqual(handedBack, ["1", "2"]);
});

test("a call that has always ignored unknown options warns of them", async (t) => {
  const warnings = [];
  const url = await mockNode(t, (_, response) => sendJson(response, { messages: [], next: null }));
  const mesh = new Mesh({ url, onWarning: (message) => warnings.push(message.split(":")[0]) });
  await mesh.visitorToken(["chat"], { expiresIn: "1m" });
  await mesh.ticket("a@1").result({ timeoutMs: 5 });
  await mesh.kept("orders").read({ since: "1h" }).next();
  assert.deepEqual(warnings, [
    'visitorToken has no option "expiresIn"',
    'result has no option "timeoutMs"',
    'read has no option "since"',
  ]);
  await assert.rejects(mesh.recoverKept({ dry_run: true }), TypeError);
});

test("short items and runs of results are expanded", async (t) => {
  const url = await mockNode(t, ({ method }, response) => {
    const results = [
      { id: "a/1/9", holders: 2, count: 2 },
      { id: "a/1/20", holders: 1 },
    ];
    if (method !== "GET") return sendJson(response, { results });
    const first = { event: "message", role: "chat", headers: { a: "b" }, seq: 1, payload: "x" };
    response.sendBatch([first, { seq: 2, payload: "yz" }]);
  });
  const mesh = new Mesh(url);
  t.after(() => mesh.close());
  const sent = await mesh.publishMany("chat", ["a", "b", "c"]);
  assert.deepEqual(
    sent.map(({ id, holders }) => `${id} ${holders}`),
    ["a/1/9 2", "a/1/10 2", "a/1/20 1"],
  );
  const stream = await mesh.listen("chat");
  (await stream.next()).value.headers.a = "changed";
  const { value } = await stream.next();
  assert.deepEqual([value.role, value.seq, value.headers.a, value.text()], ["chat", 2, "b", "yz"]);
});

test("only a reply that the program does not await lets its confirmation wait", async (t) => {
  const marks = [];
  const url = await mockNode(t, ({ method, url, headers }, response) => {
    if (url.endsWith("/reply")) marks.push(headers["rolecast-unhurried"]);
    if (method === "GET") sendEvent(response, 1, "message", { request: 7, payload: "x" });
    else response.send(204);
  });
  const mesh = new Mesh(url);
  const { value: request } = await (await mesh.listen("pricing")).next();
  assert.equal(await request.reply("a"), true);
  request.reply("b").catch(assert.fail);
  await mesh.close();
  assert.deepEqual(marks, [undefined, "true"]);
});

test("an address that is no URL is named", () => {
  assert.throws(() => new Mesh("127.0.0.1:7480"), /http:\/\/HOST:PORT.*127\.0\.0\.1:7480/);
  new Mesh("http://127.0.0.1:7480,");
});

test("calls to thousands of names take the fast path for their parameters", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  const names = Array.from({ length: 3000 }, (_, index) => `user:${index}`);
  await mesh.send("first");
  const encodings = t.mock.method(URLSearchParams.prototype, "toString");
  for (let round = 0; round < 2; round++) {
    for (let at = 0; at < names.length; at += 100) {
      await Promise.all(names.slice(at, at + 100).map((name) => mesh.send(name)));
    }
  }
  // A call that has waited for long, as on a busy machine, states the rest of its timeout.
  assert.ok(encodings.mock.callCount() < 1000, `${encodings.mock.callCount()} encodings`);
  const paths = [...names, ...names].map(
    (name) => `/v1/roles/${encodeURIComponent(name)}/messages`,
  );
  assert.deepEqual(
    calls.slice(1).map((call) => call.match(/^POST (.*)\?timeout=[\d.]+$/)[1]),
    paths,
  );
});
