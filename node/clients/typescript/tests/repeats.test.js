import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, sendEvent, sendJson } from "./mock-node.js";

/** Whether each message is marked, if a node delivers messages with these members. */
async function marksOf(t, places) {
  const url = await mockNode(t, (request, response) => {
    if (request.method !== "GET") return sendJson(response, {});
    sendEvent(response, 1, "holding");
    response.sendBatch(places.map((place) => ({ event: "message", payload: "x", ...place })));
  });
  const mesh = new Mesh({ url });
  t.after(() => mesh.close());
  const stream = await mesh.listen("*");
  const marks = [];
  for (const _ of places) marks.push((await stream.next()).value.isRedelivered);
  return marks;
}

test("ordered messages that a lagging node delivers again are marked", async (t) => {
  const ofA = (position) => ({ role: "a", position });
  const places = [...[7, 8, 7, 8, 9].map(ofA), { role: "b", position: 1 }, ofA(null)];
  assert.deepEqual(await marksOf(t, places), [false, false, true, true, false, false, false]);
});

test("multicasts that come again from the next node are marked", async (t) => {
  const inFlow = (flow, ...seqs) => seqs.map((seq) => ({ origin: "f", epoch: 1, flow, seq }));
  const places = [...inFlow(1, 7, 8, 8, 9), ...inFlow(2, 1)];
  assert.deepEqual(await marksOf(t, places), [false, false, true, false, false]);
});

test("a listener remembers the positions of the roles that were used last", async (t) => {
  const others = Array.from({ length: 1023 }, (_, index) => String(index));
  const roles = ["busy", ...others, "busy", "new", "busy", "1", "0"];
  const places = roles.map((role) => ({ role, position: 1 }));
  assert.deepEqual((await marksOf(t, places)).slice(-3), [true, true, false]);
});
