import assert from "node:assert/strict";
import { test } from "node:test";
import { json, Mesh } from "../dist/index.js";
import { mockNode, sendJson, simpleNode } from "./mock-node.js";

test("an option of the wrong type is refused", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  t.after(() => mesh.close());
  const kept = mesh.kept("orders");
  const cases = [
    [(options) => mesh.send("chat", "x", options), { id: {}, key: 17, group: ["a"], ack: "no" }],
    [(options) => mesh.publish("chat", "x", options), { site: {}, exact: "no", instance: "1" }],
    [(options) => mesh.request("chat", "x", options), { sticky: {}, preferSite: 1 }],
    [(options) => mesh.sendMany("chat", [{ payload: "x", ...options }]), { id: new Date() }],
    [(options) => mesh.submit("mail", "x", options), { messageKey: {}, wait: "no", priority: "1" }],
    [(options) => mesh.listen("chat", options), { unique: "group", release: 1 }],
    [(options) => mesh.work("mail", () => mesh.drain(), options), { keptAs: {}, rate: [1] }],
    [(options) => mesh.schedule("daily").set("mail", "x", options), { zone: {}, overlap: "no" }],
    [({ queue }) => mesh.schedule("daily").set(queue, "x", {}), { queue: {} }],
    [(options) => mesh.visitorToken([], options), { sendRate: [1] }],
    [({ seats }) => mesh.resizeElectors(seats), { seats: [3] }],
    [({ key }) => kept.last(key), { key: {} }],
    [({ bytesMax }) => kept.limit(bytesMax), { bytesMax: undefined }],
    [(options) => kept.purge(options), { dryRun: "no" }],
    [(options) => kept.again(options), { consumer: {} }],
    [(options) => kept.rewind("billing", options), { from: [1] }],
    [async (options) => new Mesh(options), { program: 17, drainOnSigterm: "no" }],
  ];
  for (const [call, wrong] of cases) {
    for (const [name, value] of Object.entries(wrong)) {
      const message = new RegExp(`^${name} must be a`);
      await assert.rejects(call({ [name]: value }), { name: "TypeError", message }, name);
    }
  }
  await assert.rejects(mesh.send("chat", "x", { keep: ["1h"] }), /a duration is/);
  assert.throws(() => mesh.ticket(17), /the id of a ticket/);
  assert.deepEqual(calls, []);
  await mesh.send("chat", "x", { id: undefined, site: null });
});

test("a payload that JSON would write as null or {} is refused", async (t) => {
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  const wrong = [NaN, { price: [Infinity] }, new Map([[1, 2]]), json({ tags: new Set("a") })];
  for (const payload of [...wrong, { user: Promise.resolve() }, new Response(), new Error()]) {
    await assert.rejects(mesh.send("chat", payload), { name: "TypeError", message: /JSON cannot/ });
  }
  assert.deepEqual(calls, []);
  const tags = Object.assign(new Set("a"), { toJSON: () => ["a"] });
  await mesh.send("chat", { none: null, empty: {}, at: new Date(), tags });
});

test("the node's errors name options as this client does", async (t) => {
  let detail;
  const url = await mockNode(t, (_, response) =>
    sendJson(response, { type: "urn:rolecast:malformed", detail }, 400),
  );
  const mesh = new Mesh(url);
  const cases = [
    ["send", "has no key: add `message_key`", "has no key: add `key`"],
    ["submit", "`free_id` needs `message_key`", "`freeId` needs `messageKey`"],
    ["send", "prefer_site says how: it needs to=one", 'preferSite says how: it needs to: "one"'],
    ["send", "ack=true is for multicasts", "ack: true is for multicasts"],
    ["submit", "add as=NAME, or as=default", 'add keptAs: NAME, or keptAs: "default"'],
    ["submit", "send_rate: too high", "sendRate: too high"],
    ["submit", "back_off=a_b c_d=e: no back-off", "backOff=a_b c_d=e: no back-off"],
  ];
  for (const [method, written, message] of cases) {
    detail = written;
    await assert.rejects(mesh[method]("chat", "x"), { type: "malformed", message });
  }
});
