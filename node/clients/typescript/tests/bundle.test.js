/** What the error of a listener blames when neither WebSocket nor plain HTTP carries a connection. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { Mesh } from "../dist/index.js";
import { mockNode } from "./mock-node.js";

const CASES = {
  "a package ws that throws, as in an ES module from esbuild": {
    ws: 'throw new Error("Dynamic require is not supported");',
    expected:
      /the package ws has not loaded \(Error: Dynamic require is not supported\).*--external:ws/,
  },
  "a stub in place of ws": { ws: "", expected: /the package ws has not loaded/ },
  "the option proxy": { ws: "", options: { proxy: true }, expected: /runtime's own/ },
};

for (const [name, { ws, options = {}, expected }] of Object.entries(CASES)) {
  test(`with ${name}, a listener hears why the program has no WebSocket`, async (t) => {
    const cwd = await mkdtemp(join(tmpdir(), "rolecast-"));
    t.after(() => rm(cwd, { recursive: true }));
    const filter = (path) => !/(cjs|\.ts)$/.test(path);
    await cp(new URL("../dist", import.meta.url), cwd, { recursive: true, filter });
    await writeFile(join(cwd, "package.json"), '{ "type": "module" }');
    await mkdir(join(cwd, "node_modules/ws"), { recursive: true });
    await writeFile(join(cwd, "node_modules/ws/index.js"), ws);
    const program = `
      import { Mesh } from "./index.js";
      delete globalThis.WebSocket;
      const mesh = new Mesh(${JSON.stringify(options)});
      console.log(await mesh.listen("chat").catch((error) => error.type + error.message));
      process.exit();`;
    const env = { ROLECAST_URL: await mockNode(t, () => {}, { lacksAffinity: true }) };
    const flags = ["--input-type=module", "--eval", program];
    const { stdout } = await promisify(execFile)(process.execPath, flags, { cwd, env });
    assert.match(stdout, /^no-affinity/);
    assert.match(stdout, expected);
    assert.doesNotMatch(stdout, /passes WebSocket on/);
  });
}

test("with ws, a listener hears that the proxy does not pass WebSocket on", async (t) => {
  const url = await mockNode(t, () => {}, { lacksUpgrade: true, lacksAffinity: true });
  const message = /need a proxy that passes WebSocket on: the one at/;
  await assert.rejects(new Mesh(url).listen("chat"), { type: "no-affinity", message });
});
