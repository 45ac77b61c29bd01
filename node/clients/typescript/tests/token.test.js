import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, sendEvent, sendJson, sendProblem, until } from "./mock-node.js";

test("a stream resumes with the next token, even if the function fails once", async (t) => {
  const seen = [];
  const respond = ({ method, headers, hello }, response) => {
    if (method !== "GET") return sendJson(response, {});
    seen.push([hello.token, headers["last-event-id"]]);
    sendEvent(response, seen.length, "message", { payload: hello.token });
    if (seen.length === 1) response.socket.end();
  };
  const shown = [];
  const url = await mockNode(t, respond, { accepts: ({ token }) => shown.push(token) !== 2 });
  const tokens = [() => "old", () => Promise.reject(new Error("offline")), async () => "new"];
  const mesh = new Mesh({ url, token: () => tokens.shift()(), onWarning() {} });
  const stream = await mesh.listen("user:17");
  assert.equal((await stream.next()).value.text(), "old");
  assert.equal((await stream.next()).value.text(), "new");
  await stream.close();
  const expected = [
    ["old", undefined],
    ["new", "1"],
  ];
  assert.deepEqual(seen, expected);
  assert.deepEqual(shown, ["old", "old", "new"]);
});

test("calls that are refused together share one call of the function", async (t) => {
  const url = await mockNode(t, (_, response) => sendJson(response, {}), {
    accepts: ({ token }) => token !== "1",
  });
  let calls = 0;
  const mesh = new Mesh({ url, token: () => `${++calls}` });
  assert.equal(calls, 0);
  await Promise.all(Array.from({ length: 20 }, () => mesh.send("chat")));
  assert.equal(calls, 2);
});

test("a call fails if the next token is refused too", async (t) => {
  const url = await mockNode(t, assert.fail, { accepts: () => false });
  let calls = 0;
  const mesh = new Mesh({ url, token: () => `${++calls}` });
  await assert.rejects(mesh.listen("chat"), { name: "NotSent", status: 401 });
  assert.equal(calls, 2);
});

test("a function that hangs does not hold a call beyond its timeout", {
  timeout: 25_000,
}, async (t) => {
  const url = await mockNode(t, (_, response) => sendJson(response, {}));
  const mesh = new Mesh({ url, token: () => new Promise(() => {}) });
  const call = mesh.publish("chat", "x", { timeout: 10 });
  await assert.rejects(call, { name: "NotSent", type: "no-token" });
});

test("a stream that has worked outlasts bad results of the function", async (t) => {
  let streams = 0;
  const respond = ({ hello }, response) => {
    sendEvent(response, ++streams, "message", { payload: hello.token });
    response.socket.end();
  };
  const accepts = ({ token }) => token === (streams === 0 ? "old" : "new");
  const url = await mockNode(t, respond, { accepts });
  const tokens = ["old", "Service Unavailable", "<html>\r\n</html>", "new"];
  const mesh = new Mesh({ url, token: () => tokens.shift(), onWarning() {} });
  const stream = await mesh.listen("user:17", { release: true });
  await stream.next();
  assert.equal((await stream.next()).value.text(), "new");
  await stream.close();
});

test("a name that the token lacks is tried with the next token, and other streams go on", async (t) => {
  const streams = [];
  const url = await mockNode(t, ({ url, hello }, response) => {
    if (!url.includes(`room${hello.token}`)) return sendProblem(response, 403, "not-allowed");
    sendEvent(response, streams.push(response), "holding");
  });
  let calls = 0;
  const mesh = new Mesh({ url, token: () => `${++calls}` });
  t.after(() => mesh.close());
  const first = await mesh.listen("room1");
  await mesh.listen("room2");
  await assert.rejects(mesh.listen("secret"), { status: 403 });
  sendEvent(streams[0], 2, "message", { payload: "hello" });
  assert.equal((await first.next()).value.text(), "hello");
  await mesh.close();
  assert.equal(calls, 3);
});

test("a visitor has one connection, however many rooms it joins", async (t) => {
  const streams = new Map();
  const url = await mockNode(t, ({ url, hello }, response) => {
    const room = Number(url.split("/")[3]);
    if (room > Number(hello.token.at(-1))) return sendProblem(response, 403, "forbidden");
    streams.set(room, response.socket);
    sendEvent(response, 1, "holding");
  });
  let issued = 0;
  const mesh = new Mesh({ url, token: () => `rcv1.${++issued}` });
  t.after(() => mesh.close());
  for (const room of ["1", "2", "3"]) await mesh.listen(room, { release: true });
  await until(() => new Set(streams.values()).size === 1);
});

test("a token is replaced before it expires, and the calls under it go on", async (t) => {
  let slow;
  const respond = ({ url, hello }, response) => {
    if (url.includes("/requests")) slow = response;
    else sendJson(response, hello);
  };
  const node = { hello: { expires_in_ms: 100 } };
  let issued = 0;
  const mesh = new Mesh({ url: await mockNode(t, respond, node), token: () => `t${++issued}` });
  const request = mesh.request("search");
  await until(() => slow);
  node.hello = {};
  await until(() => issued === 2);
  while ((await mesh.node()).token === "t1");
  slow.send(200, "found");
  assert.equal((await request).text(), "found");
});

test("a stream gets its next token on its connection, even if the function fails once", async (t) => {
  const streams = [];
  const offered = [];
  const url = await mockNode(
    t,
    (_, response) => sendEvent(response, streams.push(response), "holding"),
    {
      hello: { expires_in_ms: 100, renews_token: true },
      renews: ({ token }) => ({ token_renewed: offered.push(token) > 0, expires_in_ms: 600_000 }),
    },
  );
  const tokens = [() => "old", () => Promise.reject(new Error("offline")), () => "new"];
  const mesh = new Mesh({ url, token: () => tokens.shift()() });
  t.after(() => mesh.close());
  const stream = await mesh.listen("user:17", { release: true });
  await until(() => offered.length > 0);
  sendEvent(streams[0], 2, "message", { payload: "hello" });
  assert.equal((await stream.next()).value.text(), "hello");
  assert.deepEqual([offered, streams.length], [["new"], 1]);
});

test("calls move to a new connection if the node does not take the next token", async (t) => {
  const sockets = new Set();
  const respond = ({ url }, response) => {
    sockets.add(response.socket);
    if (!url.includes("/requests")) sendJson(response, {});
  };
  const url = await mockNode(t, respond, {
    hello: { expires_in_ms: 100, renews_token: true },
    renews: () => ({ token_renewed: false }),
  });
  const mesh = new Mesh({ url, token: () => "token" });
  const waiting = new AbortController();
  t.after(() => waiting.abort());
  mesh.request("search", "", { signal: waiting.signal }).catch(() => {});
  const signal = AbortSignal.timeout(30_000);
  while (sockets.size < 2) await mesh.node({ signal });
});
