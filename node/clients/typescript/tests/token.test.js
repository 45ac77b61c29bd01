import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, sendEvent, sendJson } from "./mock-node.js";

function refuse(response) {
  sendJson(response, { type: "urn:rolecast:unauthorized", may_have_arrived: false }, 401);
}

test("a stream resumes with the next token, even if the function fails once", async (t) => {
  const seen = [];
  const url = await mockNode(t, ({ method, headers }, response) => {
    if (method !== "GET") return sendJson(response, {});
    seen.push([headers.authorization, headers["last-event-id"]]);
    if (seen.length === 2) return refuse(response);
    sendEvent(response, seen.length, "message", { payload: headers.authorization });
    response.end();
  });
  const tokens = [() => "old", () => Promise.reject(new Error("offline")), async () => "new"];
  const mesh = new Mesh({ url, token: () => tokens.shift()(), onWarning() {} });
  const stream = await mesh.listen("user:17");
  assert.equal((await stream.next()).value.text(), "Bearer old");
  assert.equal((await stream.next()).value.text(), "Bearer new");
  await stream.close();
  const expected = [
    ["Bearer old", undefined],
    ["Bearer old", "1"],
    ["Bearer new", "1"],
  ];
  assert.deepEqual(seen, expected);
});

test("calls that are refused together share one call of the function", async (t) => {
  const url = await mockNode(t, ({ headers }, response) =>
    headers.authorization === "Bearer 1" ? refuse(response) : sendJson(response, {}),
  );
  let calls = 0;
  const mesh = new Mesh({ url, token: () => `${++calls}` });
  assert.equal(calls, 0);
  await Promise.all(Array.from({ length: 20 }, () => mesh.publish("chat")));
  assert.equal(calls, 2);
});

test("a call fails if the next token is refused too", async (t) => {
  const url = await mockNode(t, (_, response) => refuse(response));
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
  const url = await mockNode(t, ({ headers: { authorization } }, response) => {
    if (authorization !== (streams === 0 ? "Bearer old" : "Bearer new")) return refuse(response);
    sendEvent(response, ++streams, "message", { payload: authorization });
    response.end();
  });
  const tokens = ["old", "Service Unavailable", "<html>\r\n</html>", "new"];
  const mesh = new Mesh({ url, token: () => tokens.shift(), onWarning() {} });
  const stream = await mesh.listen("user:17", { release: true });
  await stream.next();
  assert.equal((await stream.next()).value.text(), "Bearer new");
  await stream.close();
});
