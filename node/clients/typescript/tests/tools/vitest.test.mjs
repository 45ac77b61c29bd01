import { Mesh } from "rolecast";
import { expect, test, vi } from "vitest";
import exercise from "./exercise.js";

test.each(["useRealTimers", "useFakeTimers"])("the client works after %s", async (use) => {
  vi[use]();
  expect(await exercise(Mesh)).toBe("hi 100000 owned");
});
