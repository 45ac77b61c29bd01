const exercise = require("./exercise.js");

test.each(["useRealTimers", "useFakeTimers"])("the client is loaded after %s", async (use) => {
  jest[use]().resetModules();
  expect(await exercise(require("rolecast").Mesh)).toBe("hi 100000 owned");
});
