/** The TypeScript client's programs of the ageing test: `echo ROLE`, or `resident NAME` of ../residents.py. */

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Mesh, RolecastError } from "../../../node/clients/typescript/dist/index.js";

const PATIENCE_MS = 10_000;
const TIME_TO_LIVE = "60s";
const FEED_HOLDERS = 4;
/** Often enough that garbage is collected while the mesh rests before a measurement. */
const COLLECTED_EVERY_MS = 5_000;

const mesh = new Mesh({ timeout: PATIENCE_MS });
setInterval(globalThis.gc, COLLECTED_EVERY_MS).unref();

/** A receipt or a peer has reported that a message may be lost. */
class Unconfirmed extends Error {}

const OPERATIONS = {
  names: (id, peer) => multicast(`name:${peer}:${id}`, id, 1),
  feed: (id) => multicast("feed", id, FEED_HOLDERS),
  subscriptions: subscribe,
  queues: work,
  consumers: consume,
  locks: (id) => mesh.own(`lock:${id}`, () => {}),
  ids: (id) => mesh.send("ledger", id, { keep: TIME_TO_LIVE, id, key: id }),
};

/** Answers requests until the daemon replaces the program. */
async function echo(role) {
  process.on("SIGTERM", () => mesh.close());
  for await (const request of await mesh.listen(role)) await request.reply(request.payload);
}

/** Receives messages, and executes the orders on stdin. */
async function reside(name) {
  for (const role of [`name:${name}:*`, "feed"]) void reportAll(await mesh.events(role));
  console.log("ready");
  for await (const order of createInterface({ input: process.stdin })) {
    void execute(...order.split(" "));
  }
}

async function reportAll(events) {
  for await (const event of events) report(event);
}

function report(event) {
  if (event.event === "message") console.log("got", event.text());
  if (event.event === "skipped") console.log(`skipped ${event.events ?? "unknown"}`);
}

async function execute(kind, id, peer) {
  try {
    await OPERATIONS[kind](id, peer);
    console.log("ok", id);
  } catch (error) {
    if (!(error instanceof RolecastError || error instanceof Unconfirmed)) throw error;
    console.log("failed", id, error.message.replaceAll("\n", " "));
  }
}

async function multicast(role, id, holders) {
  const sent = await mesh.send(role, id, { ack: true });
  if (sent.acknowledged < holders) throw new Unconfirmed("the receipt lacks a holder");
}

async function subscribe(id, peer) {
  const role = `subscription:${id}:new`;
  const name = /[05]$/.test(id) ? `subscription:${id}:*` : role;
  const events = await mesh.events(name, { where: { id }, release: true });
  async function readOne() {
    for await (const event of events) {
      report(event);
      if (event.event === "message" || event.event === "skipped") return;
    }
  }
  try {
    await awaitCallBack(readOne(), role, peer);
  } finally {
    await events.close();
  }
}

async function work(id, peer) {
  const stop = new AbortController();
  try {
    await awaitCallBack(workOnce(`queue:${id}`, { signal: stop.signal }), `queue:${id}`, peer);
  } finally {
    stop.abort();
  }
}

async function workOnce(queue, options) {
  for await (const job of mesh.work(queue, options)) {
    console.log("got", job.text());
    await job.done();
    return;
  }
}

async function awaitCallBack(receiving, role, peer) {
  // If the message does not come, the test's ledger misses it.
  const ended = receiving.catch(() => {});
  const reply = await mesh.request(`call-back:${peer}`, role, { timeout: 2 * PATIENCE_MS });
  if (reply.text() !== "ok") throw new Unconfirmed(reply.text());
  await Promise.race([ended, sleep(2 * PATIENCE_MS)]);
}

async function consume(id) {
  const role = `kept:${id}`;
  await mesh.send(role, id, { keep: TIME_TO_LIVE });
  try {
    await workOnce(role, { keptAs: id });
  } finally {
    await forget(role, id);
  }
}

/** Removes a consumer, which would otherwise be the test's own leak. */
async function forget(role, consumer) {
  for (;;) {
    try {
      return await mesh.kept(role).forget(consumer);
    } catch (error) {
      if (!(error instanceof RolecastError)) throw error;
      await sleep(1000);
    }
  }
}

const [mode, name] = process.argv.slice(2);
await { echo, resident: reside }[mode](name);
