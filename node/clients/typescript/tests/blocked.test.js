import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { block, mockNode, simpleNode } from "./mock-node.js";

/** Runs a worker until its first job has ended or is requeued, and returns that call. */
async function callAfterHandOver(t, onHandedOver) {
  const calls = [];
  const respond = simpleNode({ calls, onHandedOver: () => onHandedOver(mesh) });
  const url = await mockNode(t, (request, response) => {
    // On a busy machine, even an empty handler lasts until the first heartbeat.
    if (request.url.includes("/alive")) return;
    respond(request, response);
    if (calls.length > 1) mesh.drain();
  });
  const mesh = new Mesh(url);
  await mesh.work("jobs", () => {});
  return calls[1];
}

test("a response that arrives while the event loop is blocked beats its timeout", async (t) => {
  const respond = simpleNode();
  const mesh = new Mesh(
    await mockNode(t, (request, response) => {
      respond(request, response);
      block(500);
    }),
  );
  await mesh.publish("chat");
  await mesh.publish("chat", "x", { timeout: 50 });
});

test("a job that arrives while the event loop is blocked is run", async (t) => {
  assert.equal(await callAfterHandOver(t, () => block(5000)), "POST /v1/jobs/1/done");
});

test("a draining worker requeues a job that arrives while the loop is blocked", async (t) => {
  const call = await callAfterHandOver(t, (mesh) => {
    mesh.drain();
    block(3000);
  });
  assert.equal(call, "DELETE /v1/feeds/9?after=0");
});

test("a job is not begun if it may have expired while the loop was blocked", async (t) => {
  const original = performance.now.bind(performance);
  const skipAlive = () => t.mock.method(performance, "now", () => original() + 30_000);
  assert.equal(await callAfterHandOver(t, skipAlive), "POST /v1/jobs/1/back");
});
