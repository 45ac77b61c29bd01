import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { block, mockNode, simpleNode } from "./mock-node.js";

/** Runs a worker until its first job has ended or it polls again, and returns that call. */
async function callAfterHandOver(t, onHandedOver) {
  const calls = [];
  const respond = simpleNode({ calls });
  const url = await mockNode(t, (request, response) => {
    // On a busy machine, even an empty handler lasts until the first heartbeat.
    if (request.url.includes("/alive")) return;
    respond(request, response);
    if (calls.length === 1) onHandedOver(mesh);
    else mesh.drain();
  });
  const mesh = new Mesh(url);
  await mesh.work("jobs", () => {});
  return calls[1];
}

/** Makes the timers of several seconds ten times as fast. */
function shortenTimeouts(t) {
  const original = setTimeout;
  t.mock.method(globalThis, "setTimeout", (fire, ms, ...rest) =>
    original(fire, ms >= 4000 ? ms / 10 : ms, ...rest),
  );
}

test("a job that arrives while the event loop is blocked is run", async (t) => {
  shortenTimeouts(t);
  assert.equal(await callAfterHandOver(t, () => block(5000)), "POST /v1/jobs/1/done");
});

test("a draining worker requeues a job that arrives while the loop is blocked", async (t) => {
  shortenTimeouts(t);
  const call = await callAfterHandOver(t, (mesh) => {
    mesh.drain();
    block(3000);
  });
  assert.equal(call, "POST /v1/jobs/1/back");
});

test("a job is not begun if it may have expired while the loop was blocked", async (t) => {
  const original = performance.now.bind(performance);
  const skipAlive = () => t.mock.method(performance, "now", () => original() + 30_000);
  assert.equal(await callAfterHandOver(t, skipAlive), "POST /v1/jobs/1/back");
});
