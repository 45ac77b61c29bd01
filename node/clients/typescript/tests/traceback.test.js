import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, simpleNode } from "./mock-node.js";

/** Runs a handler that fails one job, and returns what the node has got. */
async function failureOf(t, handler, job = { position: 1 }) {
  let failure;
  const serve = simpleNode({ job });
  const url = await mockNode(t, (request, response) => {
    serve(request, response);
    if (!request.url.endsWith("/failed")) return;
    const field = request.headers["rolecast-traceback"];
    failure = { reason: `${request.body}`, traceback: field && decodeURIComponent(field) };
    mesh.drain();
  });
  const mesh = new Mesh({ url, onWarning() {} });
  await mesh.work("jobs", handler);
  return failure;
}

function bounce(message, cause) {
  throw new Error(message, cause && { cause });
}

test("a kept job fails with its stack and that of its cause, and a short reason", async (t) => {
  const { reason, traceback } = await failureOf(t, () => bounce("100%41", new TypeError("é")));
  assert.equal(reason, "Error: 100%41, caused by TypeError: é");
  assert.match(traceback, /^Error: 100%41\n +at bounce .*\nCaused by: TypeError: é\n +at /s);
});

test("long messages, broken text and a cycle of causes leave a bounded stack", async (t) => {
  const cause = new Error("€".repeat(5000));
  cause.cause = cause;
  const { traceback } = await failureOf(t, () => bounce("\ud800".repeat(5000), cause));
  assert.ok(Buffer.byteLength(traceback) <= 3000);
  assert.match(traceback, /\n +at bounce /);
});

test("no stack is sent for a value that has none, or for a job in memory", async (t) => {
  const text = await failureOf(t, () => Promise.reject("no"));
  assert.deepEqual(text, { reason: "no", traceback: undefined });
  const inMemory = await failureOf(t, () => bounce("no"), {});
  assert.deepEqual(inMemory, { reason: "Error: no", traceback: undefined });
});
