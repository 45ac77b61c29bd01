import assert from "node:assert/strict";
import { test } from "node:test";
import { EventParser } from "../dist/event-parser.js";

const STREAM = Buffer.from(
  "\uFEFFid: 1\nevent: holding\ndata: grün 🌍\u2028\n\n: heartbeat\n\n" +
    "retry: 5\r\ndata:two\r\ndata:  lines\r\n\r\n" +
    "id: 2\rdata\r\r" +
    "id: 3\ndata: unfinished\n",
);
const EVENTS = [
  { name: "holding", data: "grün 🌍\u2028", id: "1" },
  { name: "message", data: "two\n lines", id: "1" },
  { name: "message", data: "", id: "2" },
];

test("a stream gives the same events wherever it is split into three pieces", () => {
  for (let first = 0; first <= STREAM.length; first++) {
    for (let second = first; second <= STREAM.length; second++) {
      const parser = new EventParser();
      const cuts = [[0, first], [first, second], [second]];
      const events = cuts.flatMap((cut) => parser.feed(STREAM.subarray(...cut)));
      assert.deepEqual(events, EVENTS, `split at ${first} and ${second}`);
    }
  }
});
