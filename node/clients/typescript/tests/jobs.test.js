import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, sendJson, sendProblem, simpleNode, until } from "./mock-node.js";

/** Runs a handler for one kept job, and returns how that has ended. */
async function endOf(t, handler, options) {
  let end;
  const serve = simpleNode({ job: { position: 1 } });
  const url = await mockNode(t, (request, response) => {
    serve(request, response);
    if (!/\/(done|failed|reject)$/.test(request.url)) return;
    end = `${request.url.split("/").at(-1)}: ${request.body}`;
    mesh.drain();
  });
  const mesh = new Mesh({ url, onWarning() {} });
  await mesh.work("jobs", handler, options);
  return end;
}

test("a kept message whose result cannot be encoded is done", async (t) => {
  assert.equal(await endOf(t, () => ({ id: 17n }), { keptAs: "billing" }), "done: ");
});

for (const [how, isLost] of [
  ["lost", (job) => job.lost],
  ["signal", (job) => job.signal.aborted],
]) {
  test(`a handler that returns after a sleep because of ${how} has not done its job`, async (t) => {
    const end = await endOf(t, (job) => {
      const woken = Date.now() + 3_600_000;
      t.mock.method(Date, "now", () => woken);
      assert.ok(isLost(job));
    });
    assert.match(end, /^failed: its handler has stopped/);
  });
}

test("the reason of a failure has its causes, even if they form a cycle", async (t) => {
  const refusal = new Error("ECONNREFUSED");
  refusal.cause = new Error("fetch failed", { cause: new AggregateError([refusal]) });
  const end = await endOf(t, () => Promise.reject(refusal.cause));
  assert.match(end, /^failed: Error: fetch failed, caused by .*ECONNREFUSED/);
});

test("each job has the async context of its worker, and not that of another job", async (t) => {
  const mesh = new Mesh(await mockNode(t, simpleNode({ jobs: 4 })));
  const tenant = new AsyncLocalStorage();
  const seen = [];
  const handler = () => {
    if (seen.push(tenant.getStore()) === 4) mesh.drain();
    tenant.enterWith("job");
  };
  await tenant.run("first call", () => mesh.publish("chat"));
  await tenant.run("worker", () => mesh.work("jobs", handler, { atOnce: 2 }));
  assert.deepEqual(seen, Array(4).fill("worker"));
});

test("results share a call, and one that the node has not taken is sent again", async (t) => {
  const serve = simpleNode({ jobs: 3 });
  const ends = [];
  const url = await mockNode(t, (request, response) => {
    const { url, body } = request;
    if (url.endsWith("/done")) ends.push(body.toString("hex"));
    if (!url.endsWith("/batch")) return serve(request, response);
    ends.push(
      JSON.parse(body)
        .jobs.map(({ payload }) => payload)
        .join(),
    );
    sendJson(response, { results: [null, { status: 503 }] });
  });
  const mesh = new Mesh(url);
  const results = ["a", "b", Uint8Array.of(255)];
  const running = [];
  const handler = () =>
    new Promise((resolve) => {
      if (running.push(resolve) < results.length) return;
      mesh.drain();
      for (const finish of running) finish(results.shift());
    });
  await mesh.work("jobs", handler, { atOnce: 3 });
  assert.deepEqual(ends.sort(), ["62", "a,b", "ff"]);
});

test("a draining worker keeps a result until its node is back", async (t) => {
  const serve = simpleNode();
  const ends = [];
  const url = await mockNode(t, (request, response) => {
    const isRefused = request.url.endsWith("/done") && ends.push(`${request.body}`) === 1;
    if (isRefused) sendProblem(response, 503, "busy");
    else serve(request, response);
  });
  const mesh = new Mesh({ url, patience: 0, onWarning() {} });
  await mesh.work("jobs", () => mesh.drain() ?? "paid");
  assert.deepEqual(ends, ["paid", "paid"]);
});

test("the result of a kept job waits for longer than alive", async (t) => {
  const serve = simpleNode({ job: { position: 1 } });
  let refusals = 0;
  const url = await mockNode(t, (request, response) => {
    if (request.url.endsWith("/done") && refusals++ < 10) sendProblem(response, 503, "busy");
    else serve(request, response);
  });
  const mesh = new Mesh({ url, patience: 0, onWarning() {} });
  let isTaken;
  const handler = async (job) => {
    isTaken = await job.done("paid");
    mesh.drain();
  };
  await mesh.work("jobs", handler, { alive: "1.5s" });
  assert.equal(isTaken, true);
});

test("a slot is granted with the end of its job, but unconfirmed ends do not pile up", async (t) => {
  const serve = simpleNode({ jobs: 300 });
  const held = [];
  const url = await mockNode(t, (request, response) =>
    request.url.endsWith("/done") ? held.push(response) : serve(request, response),
  );
  const mesh = new Mesh(url);
  const working = mesh.work("jobs", () => {});
  await until(() => held.length === 257);
  await mesh.publish("chat");
  await mesh.publish("chat");
  assert.equal(held.length, 257);
  mesh.drain();
  for (const response of held) response.send(204);
  await working;
});

test("a handler that ignores the loss of its job frees its slot, and is not waited for", async (t) => {
  const serve = simpleNode({ jobs: 2 });
  const url = await mockNode(t, (request, response) =>
    request.url.startsWith("/v1/jobs/1/alive")
      ? sendProblem(response, 404, "gone")
      : serve(request, response),
  );
  const mesh = new Mesh({ url, onWarning() {} });
  t.after(() => mesh.drain());
  let begun = 0;
  const working = mesh.work("jobs", () => (++begun === 1 ? new Promise(() => {}) : "x"));
  await until(() => begun === 2);
  mesh.drain();
  await working;
});

test("the list of schedules includes all pages", async (t) => {
  const pages = {
    "/v1/schedules": { schedules: [{ name: "a&b", next: [] }], next: "a&b" },
    "/v1/schedules?after=a%26b": { schedules: [{ name: "c", next: [] }] },
  };
  const mesh = new Mesh(await mockNode(t, ({ url }, response) => sendJson(response, pages[url])));
  const names = (await mesh.schedules()).map(({ name }) => name);
  assert.deepEqual(names, ["a&b", "c"]);
});
