import assert from "node:assert/strict";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { block, mockNode, simpleNode, skippingClock, until } from "./mock-node.js";

const CHECKS = {
  lost: (owner) => assert.equal(owner.lost, true),
  "signal.aborted": ({ signal }) => assert.equal(signal.aborted, true),
  "signal.throwIfAborted": ({ signal }) => assert.throws(() => signal.throwIfAborted(), /expired/),
};

for (const [name, check] of Object.entries(CHECKS)) {
  test(`${name} shows an expired lease before a blocked loop runs again`, async (t) => {
    const mesh = new Mesh({ url: await mockNode(t, simpleNode({ leaseMs: 500 })), onWarning() {} });
    await mesh.own("leader", (owner) => {
      block(510);
      check(owner);
    });
  });
}

test("a lease expires while the machine is suspended, and stays lost", async (t) => {
  const mesh = new Mesh({ url: await mockNode(t, simpleNode()), onWarning() {} });
  await mesh.own("leader", (owner) => {
    assert.equal(owner.signal.aborted, false);
    owner.signal.throwIfAborted();
    // After a suspension, only the wall clock has advanced.
    const wokenAt = Date.now() + 60_000;
    const wallClock = t.mock.method(Date, "now", () => wokenAt);
    assert.equal(owner.lost, true);
    wallClock.mock.restore();
    assert.equal(owner.lost, true);
  });
});

for (const limit of ["alive", "timeLimit"]) {
  test(`a job is lost once its handler has blocked the loop beyond ${limit}`, async (t) => {
    const mesh = new Mesh({ url: await mockNode(t, simpleNode()), onWarning() {} });
    const seen = [];
    const handler = (job) => {
      seen.push(job.lost);
      // No timer fires during this minute, as in a blocked loop.
      const original = performance.now.bind(performance);
      t.mock.method(performance, "now", () => original() + 60_001);
      seen.push(job.signal.aborted);
      mesh.drain();
    };
    await mesh.work("jobs", handler, { alive: "10m", [limit]: "1m" });
    assert.deepEqual(seen, [false, true]);
  });
}

test("a kept job frees its slot at the time limit, and ends only with its handler", async (t) => {
  const calls = [];
  const node = simpleNode({ jobs: 2, job: { position: 1, group: "a" }, calls });
  const mesh = new Mesh({ url: await mockNode(t, node), onWarning() {} });
  const ends = () => calls.filter((call) => /\/(done|failed)/.test(call));
  const first = Promise.withResolvers();
  const seen = [];
  const handler = () => {
    if (seen.push(ends()) === 1) return first.promise;
    first.resolve();
    mesh.drain();
  };
  await mesh.work("jobs", handler, { timeLimit: "300ms" });
  assert.deepEqual(seen, [[], []]);
});

test("a kept job that stops at its time limit is not said to hang", async (t) => {
  const warnings = [];
  const url = await mockNode(t, simpleNode({ job: { position: 1 } }));
  const mesh = new Mesh({ url, onWarning: (warning) => warnings.push(warning) });
  const handler = async ({ signal }) => {
    await until(() => signal.aborted);
    mesh.drain();
  };
  await mesh.work("jobs", handler, { timeLimit: "300ms" });
  assert.doesNotMatch(warnings.join(), /hangs/);
});

test("a job's lease counts from when its heartbeat was sent", async (t) => {
  const skip = skippingClock(t);
  const serve = simpleNode();
  const heartbeats = [];
  const url = await mockNode(t, (request, response) =>
    request.url.includes("/alive") ? heartbeats.push(response) : serve(request, response),
  );
  const mesh = new Mesh({ url, onWarning() {} });
  const seen = [];
  const handler = async (job) => {
    mesh.drain();
    await until(() => heartbeats.length === 1);
    skip(400_000);
    heartbeats[0].send(204);
    await until(() => heartbeats.length === 2);
    seen.push(job.lost);
    skip(200_001);
    seen.push(job.lost);
  };
  await mesh.work("jobs", handler, { alive: "10m" });
  assert.deepEqual(seen, [false, true]);
});

const LOCK_LOST = { name: "AbortError", type: "lock-lost", mayHaveArrived: true };

test("own rejects if its function has outlasted the lease, and releases the role", async (t) => {
  const skip = skippingClock(t);
  const calls = [];
  const mesh = new Mesh(await mockNode(t, simpleNode({ calls })));
  assert.equal(await mesh.own("quick", () => 17), 17);
  const slow = ({ signal }) => {
    // Such a listener is what a finished `fetch` leaves behind.
    signal.addEventListener("abort", () => signal.aborted && signal.reason);
    skip(60_000);
  };
  await assert.rejects(mesh.own("slow", slow), LOCK_LOST);
  assert.equal(calls.filter((call) => call.startsWith("DELETE /v1/claims/")).length, 2);
});

test("close and dispose reject once if the role was lost unnoticed", async (t) => {
  const skip = skippingClock(t);
  const mesh = new Mesh(await mockNode(t, simpleNode()));
  for (const method of ["close", Symbol.asyncDispose]) {
    const owner = await mesh.own("leader");
    skip(60_000);
    await assert.rejects(owner[method](), LOCK_LOST);
    await owner[method]();
  }
});

test("own keeps the outcome of a function that has noticed the loss, or has failed", async (t) => {
  const skip = skippingClock(t);
  const mesh = new Mesh(await mockNode(t, simpleNode()));
  const afterLoss = (then) =>
    mesh.own("leader", (owner) => {
      skip(60_000);
      return then(owner);
    });
  assert.equal(await afterLoss((owner) => owner.wait()), true);
  assert.equal(await afterLoss(async (owner) => (await owner.messages().next()).done), true);
  await assert.rejects(
    afterLoss(() => Promise.reject(new RangeError())),
    RangeError,
  );
});

const KEPT_JOBS = {
  "with an order is lost after its lease": true,
  "without an order outlasts its lease, and is lost after alive": false,
};

for (const [name, isOrdered] of Object.entries(KEPT_JOBS)) {
  test(`a kept job ${name}`, async (t) => {
    const skip = skippingClock(t);
    const job = { position: 1, ordered: isOrdered, lease_ms: 300_000 };
    const url = await mockNode(t, simpleNode({ job }));
    const mesh = new Mesh({ url, onWarning() {} });
    const seen = [];
    const handler = (job) => {
      mesh.drain();
      for (const ms of [0, 300_000, 300_000]) {
        skip(ms);
        seen.push(job.lost);
      }
    };
    await mesh.work("jobs", handler, { alive: "10m" });
    assert.deepEqual(seen, [false, isOrdered, true]);
  });
}
