import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { toDelay, toMoment, toMs, toRange } from "../dist/durations.js";

const PAGE = readFileSync(new URL("../../../../docs/reference/times.md", import.meta.url), "utf8");

function examples(heading) {
  const section = PAGE.split("\n## ").find((text) => text.startsWith(heading));
  const rows = [...section.matchAll(/^\| `(.*)` \| (.*) \|$/gm)];
  assert.ok(rows.length > 10);
  return rows.map((row) => row.slice(1));
}

test("the durations of the manual are read", () => {
  for (const [text, seconds] of examples("Durations")) {
    if (seconds === "refused") assert.throws(() => toMs(text), /a duration is/, text);
    else assert.equal(toMs(text), seconds * 1000, text);
  }
  // This is how a `Temporal.Duration` shows itself.
  assert.equal(toMs({ toString: () => "PT1M" }), 60_000);
});

test("local dates become UTC, and those with a zone are left to the node", () => {
  process.env.TZ = "Europe/Berlin";
  for (const [text, utc] of examples("Dates")) {
    if (/:\d\d(\.\d+)?(Z|-|\[| )/.test(text)) assert.equal(toMoment(text), text);
    else if (utc === "refused") assert.throws(() => toMoment(text), RangeError, text);
    else assert.equal(toMoment(text), new Date(utc).toISOString(), text);
  }
  assert.equal(toMoment(new Date(0)), "1970-01-01T00:00:00.000Z");
  assert.equal(toMoment({ epochMilliseconds: 0 }), "1970-01-01T00:00:00.000Z");
  assert.equal(toMoment("2 hours ago"), "7200.000");
});

test("a delay that has passed is none, and an age is no delay", () => {
  assert.equal(toDelay(-1), "0.000");
  assert.equal(toDelay("2 hours"), "7200.000");
  assert.throws(() => toDelay("2 hours ago"), RangeError);
});

test("a back-off is a pair, a text or one pause", () => {
  for (const pauses of [[1000, "10m"], "1s..10m"]) assert.equal(toRange(pauses), "1.000..600.000");
  for (const pause of [15_000, "15s"]) assert.equal(toRange(pause), "15.000..15.000");
  assert.throws(() => toRange([1, 2, 3]), /a back-off is/);
});
