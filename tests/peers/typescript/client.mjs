/**
 * One process of the scenario `typescript`, with the tasks and the output of echo.py and bulk.py.
 *
 *     client.mjs rolecast|nats PORT reply
 *     client.mjs rolecast|nats PORT request AT_ONCE MILLISECONDS
 *     client.mjs rolecast|nats PORT publish COUNT BATCH
 *     client.mjs rolecast|nats PORT loop COUNT
 *     client.mjs rolecast|nats PORT subscribe COUNT
 *     client.mjs rolecast|nats PORT drain COUNT
 */

import { once } from "node:events";
import { createRequire } from "node:module";
import { Mesh } from "../../../node/clients/typescript/dist/index.js";

const PAYLOAD = Buffer.alloc(64, "Z");
const JOBS_AT_ONCE = 256;
const STORED_AT_ONCE = 1000;

function rolecast(port) {
  const mesh = new Mesh(`http://127.0.0.1:${port}`);
  return {
    listen: (role) => mesh.listen(role),
    request: async () => (await mesh.request("echo", PAYLOAD)).payload,
    reply: (message) => void message.reply(message.payload),
    publish: (batch) =>
      batch === 1
        ? mesh.publish("bulk", PAYLOAD)
        : mesh.publishMany("bulk", Array(batch).fill(PAYLOAD)),
    loop(count) {
      // The last result comes after all are sent, and an earlier failure ends the process.
      for (let sent = 1; sent < count; sent++) void mesh.publish("bulk", PAYLOAD);
      return mesh.publish("bulk", PAYLOAD);
    },
    async store(count) {
      for (let stored = 0; stored < count; stored += STORED_AT_ONCE) {
        await mesh.sendMany("bulk", Array(STORED_AT_ONCE).fill(""), { keep: "1h" });
      }
    },
    drain(count) {
      let left = count;
      const handle = () => {
        if (--left === 0) mesh.drain();
      };
      return mesh.work("bulk", handle, { atOnce: JOBS_AT_ONCE, keptAs: "worker" });
    },
  };
}

async function nats(port) {
  // Unlike `import`, this looks in NODE_PATH.
  const require = createRequire(import.meta.url);
  const { jetstream, jetstreamManager } = require("@nats-io/jetstream");
  const { connect } = require("@nats-io/transport-node");
  // By default, it records a stack trace for each request.
  const client = await connect({ servers: `127.0.0.1:${port}`, noAsyncTraces: true });
  const stream = jetstream(client);
  const manager = await jetstreamManager(client);
  const publishAndFlush = (count) => {
    for (let sent = 0; sent < count; sent++) client.publish("bulk", PAYLOAD);
    return client.flush();
  };
  return {
    async listen(subject) {
      const subscription = client.subscribe(subject);
      await client.flush();
      return subscription;
    },
    request: async () => (await client.request("echo", PAYLOAD, { timeout: 10_000 })).data,
    reply: (message) => message.respond(message.data),
    publish: publishAndFlush,
    loop: publishAndFlush,
    async store(count) {
      await manager.streams.add({ name: "bulk", subjects: ["bulk"], retention: "workqueue" });
      for (let stored = 0; stored < count; stored += STORED_AT_ONCE) {
        await Promise.all(Array.from({ length: STORED_AT_ONCE }, () => stream.publish("bulk")));
      }
    },
    async drain(count) {
      await manager.consumers.add("bulk", { durable_name: "worker", ack_policy: "explicit" });
      const consumer = await stream.consumers.get("bulk", "worker");
      let left = count;
      for await (const job of await consumer.consume({ max_messages: JOBS_AT_ONCE })) {
        job.ack();
        if (--left === 0) break;
      }
      await client.flush();
    },
  };
}

/** Waits for the start, and prints the rate of a function that returns a `count`. */
async function measure(run) {
  console.log("ready");
  await once(process.stdin, "data");
  const began = performance.now();
  const { count, timesMs = [] } = await run();
  const seconds = (performance.now() - began) / 1e3;
  const medianMs = Float64Array.from(timesMs).sort()[timesMs.length >> 1];
  console.log(JSON.stringify({ count, per_s: count / seconds, p50_us: medianMs * 1e3 }));
}

async function requestFor(client, atOnce, durationMs) {
  const deadline = performance.now() + durationMs;
  const timesMs = [];
  const repeat = async () => {
    for (let began = performance.now(); began < deadline; began = performance.now()) {
      const reply = await client.request();
      timesMs.push(performance.now() - began);
      if (reply.length !== PAYLOAD.length) throw new Error(`the reply has ${reply.length} bytes`);
    }
  };
  await Promise.all(Array.from({ length: atOnce }, repeat));
  return { count: timesMs.length, timesMs };
}

const tasks = {
  async reply(client) {
    const messages = await client.listen("echo");
    console.log("ready");
    for await (const message of messages) client.reply(message);
  },
  async request(client, atOnce, durationMs) {
    // The compiler needs thousands of calls to warm up.
    await requestFor(client, atOnce, durationMs);
    await measure(() => requestFor(client, atOnce, durationMs));
  },
  async publish(client, count, batch) {
    // Rolecast connects with its first call, and nats.js has connected already.
    await client.request();
    await measure(async () => {
      for (let sent = 0; sent < count; sent += batch) await client.publish(batch);
      return { count };
    });
  },
  async loop(client, count) {
    await client.request();
    await measure(() => client.loop(count).then(() => ({ count })));
  },
  async subscribe(client, count) {
    const messages = await client.listen("bulk");
    await measure(async () => {
      let left = count;
      for await (const _ of messages) if (--left === 0) return { count };
    });
  },
  async drain(client, count) {
    await client.store(count);
    await measure(() => client.drain(count).then(() => ({ count })));
  },
};

const [name, port, task, ...numbers] = process.argv.slice(2);
await tasks[task](await { rolecast, nats }[name](port), ...numbers.map(Number));
