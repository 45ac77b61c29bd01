import { Mesh } from "rolecast";
import { expect } from "vitest";
import { test } from "./rolecast-fixture.mjs";

test("a client without an address uses the node of the fixture", async ({ mesh }) => {
  const own = new Mesh();
  expect((await own.node()).node).toBe((await mesh.node()).node);
  await own.close();
});
