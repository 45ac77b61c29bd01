/** Which releases of the node the client works with. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { Mesh } from "../dist/index.js";
import { mockNode, problem, simpleNode } from "./mock-node.js";

const { version } = JSON.parse(await readFile(new URL("../package.json", import.meta.url)));
const REFUSAL = {
  name: "NotSent",
  type: "needs-upgrade",
  message: new RegExp(`runs release 0.1.5, but this client of release ${version} needs 0.2.0 or`),
};

/** Starts a node of 0.1.5, and counts its hellos. */
async function olderNode(t, options = {}) {
  const hellos = [];
  const accepts = (hello) => void hellos.push(hello);
  const url = await mockNode(t, assert.fail, { ...options, accepts, hello: { version: "0.1.5" } });
  return { url, hellos };
}

for (const lacksUpgrade of [false, true]) {
  const transport = lacksUpgrade ? "plain HTTP" : "WebSocket";
  test(`an older node is refused at its first hello over ${transport}`, async (t) => {
    const { url, hellos } = await olderNode(t, { lacksUpgrade });
    const mesh = new Mesh(url);
    await assert.rejects(mesh.publish("chat"), REFUSAL);
    assert.equal(hellos.length, 1);
    await assert.rejects(mesh.listen("chat"), REFUSAL);
    await assert.rejects(mesh.work("jobs", assert.fail), REFUSAL);
  });
}

test("a node that is away does not hide the refusal", async (t) => {
  const away = await mockNode(t, assert.fail, { refusal: [503, problem(503, "busy")] });
  const { url, hellos } = await olderNode(t);
  await assert.rejects(new Mesh([away, url]).publish("chat"), REFUSAL);
  assert.equal(hellos.length, 1);
});

test("a node without the route for connections is refused as too old", async (t) => {
  const url = await mockNode(t, assert.fail, { refusal: [404, problem(404, "not-found")] });
  const message = new RegExp(`before 0.1.4, but this client of release ${version} needs`);
  await assert.rejects(new Mesh(url).publish("chat"), { type: "needs-upgrade", message });
});

test("later releases are accepted", async (t) => {
  for (const version of ["0.2.1", "0.10.0", "1.0.0-rc.1"]) {
    const mesh = new Mesh(await mockNode(t, simpleNode(), { hello: { version } }));
    assert.equal((await mesh.publish("chat")).holders, 1);
  }
});
