import assert from "node:assert/strict";
import { test } from "node:test";
import { Condition } from "../dist/time.js";

const ENDINGS = {
  timeout: (condition) => condition.until(() => false, undefined, 0),
  abort: (condition) => {
    const aborting = new AbortController();
    const waiting = condition.until(() => false, aborting.signal);
    aborting.abort();
    return assert.rejects(waiting, { name: "AbortError" });
  },
};

for (const [name, waitAndEnd] of Object.entries(ENDINGS)) {
  test(`the ${name} of a waiter wakes no other waiter of its condition`, async () => {
    const condition = new Condition();
    let checks = 0;
    let isMet = false;
    const check = () => {
      checks++;
      return isMet;
    };
    const others = Array.from({ length: 100 }, () => condition.until(check));
    for (let round = 0; round < 10; round++) await waitAndEnd(condition);
    assert.equal(checks, 100);

    condition.notify();
    await waitAndEnd(condition);
    assert.equal(checks, 200);

    isMet = true;
    condition.notify();
    await Promise.all(others);
    assert.equal(checks, 300);
  });
}
