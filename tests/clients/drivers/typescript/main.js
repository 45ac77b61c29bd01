/** The driver of the TypeScript client. It runs the built package, so build that first. */

import { closeSync, openSync } from "node:fs";
import { devNull } from "node:os";
import { createInterface } from "node:readline";
import { json, Mesh } from "../../../../node/clients/typescript/dist/index.js";
import {
  argumentsOf,
  camelCase,
  describe,
  describeError,
  describePayload,
  handleOf,
} from "./values.js";

/** It lacks `threads`, because a handler that blocks the event loop also stops the heartbeats. */
const FEATURES = ["cancel", "interrupt", "signals"];
const LOSSES = new Set(["skipped", "gap", "lagged", "missed", "unread"]);
/** A handler that still waits for its orders would keep the driver alive. */
const EXIT_WITHIN_MS = 5000;

let mesh = new Mesh();
const calls = new Map();
/** For each running job, the functions that settle its handler. */
const handlers = new WeakMap();

const send =
  (method) =>
  async ({ role, payload, messages, ...options }) =>
    describe(await mesh[method](role, messages ?? payload, options));
const withHandle = (value) => ({ ...describe(value), ...handleOf(value) });

/** Each step gets its arguments and a `signal`, and returns its result in the protocol's form. */
const steps = {
  connect({ patience, token, program }) {
    mesh = new Mesh({ patience, token, program });
  },
  ping() {},
  openFile: () => closeSync(openSync(devNull)),
  cancel: ({ call }) => calls.get(call)?.abort(),
  visitorToken: async ({ subscribe, ...options }) => ({
    token: (await mesh.visitorToken(subscribe, options)).token,
  }),
  view: ({ of, queue, id, signal }) =>
    of === "jobs" ? mesh.jobs(queue, { id, signal }) : mesh[camelCase(of)]({ signal }),

  send: send("send"),
  publish: send("publish"),
  sendMany: send("sendMany"),
  publishMany: send("publishMany"),
  request: send("request"),
  requestAll: send("requestAll"),

  listen: async ({ role, ...options }) => handleOf(await mesh.events(role, options)),
  watch: async (options) => handleOf(await mesh.watch(options)),
  next: async ({ on, event, signal }) => describe(await nextEvent(on, event, signal)),
  async read({ on, count, signal }) {
    const found = [];
    while (found.length < count) {
      const event = await nextEvent(on, undefined, signal);
      if (event?.event !== "message") return [...found, describe(event)];
      found.push(describePayload(event.payload));
    }
    return found;
  },
  reply: ({ on, payload, headers }) => on.reply(payload, { headers }),
  close: ({ on }) => on.close(),

  async own({ role, ...options }) {
    const owner = await mesh.own(role, options);
    return { fence: owner.fence, ...handleOf(owner) };
  },
  wait: ({ on, seconds }) => on.wait(seconds),
  isLost: ({ on }) => on.lost,

  async submit({ queue, payload, ...options }) {
    const outcome = await mesh.submit(queue, payload, options);
    return options.wait === false ? withHandle(outcome) : describe(outcome);
  },
  ticket: ({ id }) => withHandle(mesh.ticket(id)),
  result: async ({ on, ...options }) => describe(await on.result(options)),
  state: ({ on, signal }) => on.state({ signal }),
  status: async ({ on, signal }) => describe(await on.status({ signal })),
  cancelJob: ({ on, signal }) => on.cancel({ signal }),

  work: ({ queue, echo, ...options }) =>
    mesh.work(queue, echo ? (job) => job.payload : obey, options),
  drain: () => mesh.drain(),
  return({ on, payload, value, unencodable }) {
    const native = typeof value === "string" ? json(value) : value;
    handlers.get(on).resolve(unencodable ? { count: 17n } : (payload ?? native));
  },
  throw({ on, reason, cancellation }) {
    const error = cancellation ? new DOMException(reason, "AbortError") : new Error(reason);
    handlers.get(on).reject(error);
  },
  async reject({ on, reason }) {
    await on.reject(reason);
    handlers.get(on).resolve();
  },
  block({ seconds }) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, seconds);
  },
  nextPart: async ({ on }) => describe((await on.parts().next()).value),

  keptStatus: ({ role, signal }) => mesh.kept(role).status({ signal }),
  keptRead: ({ role, ...options }) => collect(mesh.kept(role).read(options)),
  keptDead: ({ role, ...options }) => collect(mesh.kept(role).dead(options)),
  keptLast: async ({ role, key, signal }) => describe(await mesh.kept(role).last(key, { signal })),
  keptAgain: ({ role, ...options }) => mesh.kept(role).again(options),
  keptPurge: ({ role, ...options }) => mesh.kept(role).purge(options),
  keptRewind: ({ role, consumer, ...start }) => mesh.kept(role).rewind(consumer, start),
  keptLimit: ({ role, bytesMax, signal }) => mesh.kept(role).limit(bytesMax ?? null, { signal }),
  keptConsumer: ({ role, consumer, ...settings }) => mesh.kept(role).consumer(consumer, settings),
  keptPause: ({ role, consumer, signal }) => mesh.kept(role).pause(consumer, { signal }),
  keptResume: ({ role, consumer, signal }) => mesh.kept(role).resume(consumer, { signal }),
  keptRetry: ({ role, consumer, signal }) => mesh.kept(role).retry(consumer, { signal }),
  keptForget: ({ role, consumer, signal }) => mesh.kept(role).forget(consumer, { signal }),

  schedules: async (options) => describe(await mesh.schedules(options)),
  scheduleSet: async ({ name, queue, payload, ...options }) =>
    describe(await mesh.schedule(name).set(queue, payload, options)),
  scheduleInfo: async ({ name, signal }) => describe(await mesh.schedule(name).info({ signal })),
  schedulePause: async ({ name, signal }) => describe(await mesh.schedule(name).pause({ signal })),
  scheduleResume: async ({ name, signal }) =>
    describe(await mesh.schedule(name).resume({ signal })),
  scheduleRunNow: async ({ name, signal }) =>
    withHandle(await mesh.schedule(name).runNow({ signal })),
  scheduleRemove: ({ name, signal }) => mesh.schedule(name).remove({ signal }),
};

/** A handler that ends when a step says so, or when its job's signal aborts. */
function obey(job) {
  return new Promise((resolve, reject) => {
    handlers.set(job, { resolve, reject });
    job.signal.addEventListener("abort", () => {
      write({ event: "interrupted" });
      reject(job.signal.reason);
    });
    write({ event: "job", ...withHandle(job) });
  });
}

/** Returns the next event with this name, or else the next message or loss. */
async function nextEvent(source, name, signal) {
  const events = "fence" in source ? source.messages() : source;
  for (;;) {
    const { done, value } = await events.next({ signal });
    if (done) return undefined;
    if (name ? value.event === name : value.event === "message" || LOSSES.has(value.event)) {
      return value;
    }
  }
}

async function collect(items) {
  const found = [];
  for await (const item of items) found.push(describe(item));
  return found;
}

function write(line) {
  process.stdout.write(`${JSON.stringify(line)}\n`);
}

async function respond(line) {
  const { step, do: name, ...given } = JSON.parse(line);
  const controller = new AbortController();
  calls.set(step, controller);
  try {
    const run = steps[camelCase(name)];
    if (run === undefined) throw new Error(`the driver does not know the step ${name}`);
    write({ step, ok: (await run({ ...argumentsOf(given), signal: controller.signal })) ?? null });
  } catch (error) {
    write({ step, error: describeError(error) });
  } finally {
    calls.delete(step);
  }
}

write({ event: "hello", name: "typescript", features: FEATURES });
createInterface({ input: process.stdin })
  .on("line", respond)
  .on("close", async () => {
    setTimeout(() => process.exit(0), EXIT_WITHIN_MS).unref();
    await mesh.close();
  });
