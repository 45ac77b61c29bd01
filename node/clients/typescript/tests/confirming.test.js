import assert from "node:assert/strict";
import { createHook } from "node:async_hooks";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Mesh } from "../dist/index.js";
import { mockNode, simpleNode, until } from "./mock-node.js";

/** Longer than a listener may wait with its confirmation. */
const QUIET_MS = 1200;

async function listen(t, { messages = 3, token, options } = {}) {
  const calls = [];
  const mesh = new Mesh({ url: await mockNode(t, simpleNode({ calls, messages })), token });
  t.after(() => mesh.close());
  const stream = await mesh.listen("chat", options);
  const confirmed = () => calls.flatMap((call) => call.match(/\/ack\?upto=(.*)/)?.[1] ?? []);
  return { mesh, stream, confirmed };
}

/** Collects the timers that are started until the test ends. */
function watchTimers(t) {
  const timers = [];
  const init = (_, type, __, timer) => type === "Timeout" && timers.push(timer);
  const hook = createHook({ init }).enable();
  t.after(() => hook.disable());
  return timers;
}

test("a quiet listener confirms what the program has taken, and no more", async (t) => {
  const { stream, confirmed } = await listen(t);
  await stream.next();
  await stream.next();
  await until(() => confirmed().length > 0);
  assert.deepEqual(confirmed(), ["3"]);
  await stream.next();
  await until(() => confirmed().length > 1);
  await sleep(QUIET_MS);
  assert.deepEqual(confirmed(), ["3", "4"]);
});

test("idle listeners have no timers, and those of busy ones let the process end", async (t) => {
  const count = 100;
  const { mesh } = await listen(t, { messages: 1 });
  const timers = watchTimers(t);
  const running = () => timers.filter((timer) => !timer._destroyed);
  const open = (_, index) => mesh.listen(`user:${index}`, { slow: "skip" });
  const streams = await Promise.all(Array.from({ length: count }, open));
  // The connection and the scheduler have a few timers for all calls.
  assert.ok(running().length < 10);
  await Promise.all(streams.map((stream) => stream.next()));
  const own = running().filter((timer) => timer._idleTimeout < 1000 && !timer.hasRef());
  assert.ok(own.length >= count, `${own.length} timers`);
  await until(() => running().length < 10);
});

test("an observer, a visitor and a closed listener confirm nothing", async (t) => {
  const listeners = [
    await listen(t, { options: { observe: true } }),
    await listen(t, { token: "rcv1.visitor" }),
    await listen(t),
  ];
  for (const { stream } of listeners) await stream.next();
  await listeners[2].stream.close();
  await sleep(QUIET_MS);
  assert.deepEqual(
    listeners.flatMap(({ confirmed }) => confirmed()),
    [],
  );
});
