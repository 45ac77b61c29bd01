import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { describe, test } from "node:test";
import { mockNode, simpleNode } from "./mock-node.js";

const COPY = new URL("../dist/cjs/index.js", import.meta.url);
const INDEX = new URL("../dist/index.js", import.meta.url);
/** This is less than any of the timeouts, leases and keep-alives that a program could wait for. */
const EXIT_WITHIN_MS = 20_000;

/** Runs a program that has a `mesh`, and returns its exit code or signal. */
async function run(t, code, { node, leaseMs } = {}) {
  const env = { ROLECAST_URL: await mockNode(t, simpleNode({ leaseMs }), node) };
  const program = `import { Mesh } from "${INDEX}"; const mesh = new Mesh(); ${code}`;
  const options = { env, stdio: "inherit", timeout: EXIT_WITHIN_MS, killSignal: "SIGKILL" };
  const child = spawn(process.execPath, ["--input-type=module", "--eval", program], options);
  const [exitCode, signal] = await once(child, "exit");
  return exitCode ?? signal;
}

describe("a process", { concurrency: 4 }, () => {
  test("exits by itself when it has nothing left to do", async (t) => {
    const code = `
      await mesh.publish("chat", "hello");
      for await (const message of await mesh.listen("chat")) break;
      await mesh.own("leader", () => {});
      await mesh.work("jobs", async () => {
        await new Promise((resolve) => setTimeout(resolve, 200));
        mesh.drain();
      }, { timeLimit: "10m" });`;
    assert.equal(await run(t, code), 0);
  });

  test("exits after close, whatever was open", async (t) => {
    const code = `
      await mesh.listen("chat");
      await mesh.listen("ledger", { unique: true });
      await mesh.own("leader");
      mesh.work("jobs", () => {});
      gc();
      await mesh.close();`;
    const withGc = `
      (await import("node:v8")).setFlagsFromString("--expose-gc");
      const gc = (await import("node:vm")).runInNewContext("gc");`;
    assert.equal(await run(t, withGc + code), 0);
  });

  test("does not outlive a SIGTERM that only its worker has handled", async (t) => {
    const code = `
      setInterval(() => {}, 1000);
      await mesh.work("jobs", () => process.kill(process.pid, "SIGTERM"));`;
    assert.equal(await run(t, code), "SIGTERM");
  });

  test("does not take the listener of signal-exit for a handler", async (t) => {
    const code = `
      globalThis[Symbol.for("signal-exit: emitter")] = { count: 1 };
      process.on("SIGTERM", () => process.listenerCount("SIGTERM") === 1 && process.exit(7));
      setInterval(() => {}, 1000);
      await mesh.work("jobs", () => process.kill(process.pid, "SIGTERM"));`;
    assert.equal(await run(t, code), 7);
  });

  for (const lacksUpgrade of [false, true]) {
    test(`is not kept alive by an idle ${lacksUpgrade ? "GET" : "WebSocket"}`, async (t) => {
      const code = `
        await mesh.publish("chat");
        await new Promise((resolve) => setTimeout(resolve, 10));
        await mesh.publish("chat");
        setTimeout(() => process.exit(1), 5000).unref();`;
      assert.equal(await run(t, code, { node: { lacksUpgrade } }), 0);
    });
  }

  test("works while a test has stopped the timers", async (t) => {
    const code = `
      for (const name of ["setTimeout", "setInterval", "setImmediate"]) globalThis[name] = () => {};
      await mesh.publish("chat");
      await mesh.work("jobs", () => mesh.drain());`;
    assert.equal(await run(t, code), 0);
  });

  test("keeps a lock while it computes in slices of almost a quarter of the lease", async (t) => {
    const code = `
      await mesh.own("leader", async ({ signal }) => {
        for (let slice = 0; slice < 7; slice++) {
          Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 900);
          await new Promise(setImmediate);
          signal.throwIfAborted();
        }
      });`;
    assert.equal(await run(t, code, { leaseMs: 4000 }), 0);
  });

  test("does not outlive a SIGTERM with two copies of the client", async (t) => {
    const code = `
      const copy = await import("${COPY}");
      setInterval(() => {}, 1000);
      for (const own of [mesh, new copy.Mesh()]) own.work("jobs", () => process.kill(process.pid));`;
    assert.equal(await run(t, code), "SIGTERM");
  });

  test("does not outlive a SIGTERM as process 1, whose own signal the kernel ignores", async (t) => {
    const code = `
      Object.defineProperties(process, { kill: { value() {} }, pid: { value: 1 } });
      setInterval(() => {}, 1000);
      await mesh.work("jobs", () => process.emit("SIGTERM"));`;
    assert.equal(await run(t, code), 143);
  });

  test("can keep SIGTERM to itself", async (t) => {
    const code = `
      const own = new Mesh({ drainOnSigterm: false });
      await own.work("jobs", () => process.exit(10 + process.listenerCount("SIGTERM")));`;
    assert.equal(await run(t, code), 10);
  });

  test("decides for itself if it has a handler for SIGTERM", async (t) => {
    const code = `
      process.once("SIGTERM", () => {});
      await mesh.work("jobs", () => process.kill(process.pid, "SIGTERM"));
      setTimeout(() => {}, 6000);`;
    assert.equal(await run(t, code), 0);
  });

  const HANDLER = `process.on("SIGTERM", () => {});`;
  for (const [what, { before = "", between = "", exitCode }] of Object.entries({
    "its own handler": { before: HANDLER, exitCode: 7 },
    "a handler that it has added since the first": { between: HANDLER, exitCode: 7 },
    "no handler": { exitCode: 143 },
    "a handler that the first has used up": {
      before: `process.once("SIGTERM", () => {});`,
      exitCode: 143,
    },
  })) {
    test(`exits with ${exitCode} after a second SIGTERM if it has ${what}`, async (t) => {
      const code = `
        const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
        ${before}
        await mesh.work("jobs", async ({ signal }) => {
          process.emit("SIGTERM");
          ${between}
          await sleep(600);
          process.emit("SIGTERM");
          await sleep(${exitCode === 143 ? 10_000 : 500});
          if (!signal.aborted) process.exitCode = 7;
        });`;
      assert.equal(await run(t, code), exitCode);
    });
  }

  test("is not ended as process 1 if it has added a handler since SIGTERM", async (t) => {
    const code = `
      Object.defineProperties(process, { kill: { value: () => process.exit(7) }, pid: { value: 1 } });
      setInterval(() => {}, 1000);
      await mesh.work("jobs", () => process.emit("SIGTERM"));
      ${HANDLER}`;
    assert.equal(await run(t, code), 7);
  });
});
