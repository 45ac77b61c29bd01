/** An application of the client. Its parts have connections of their own, as processes would. */

import { once } from "node:events";
import { createInterface } from "node:readline";
import { Mesh } from "rolecast";
import { sleep, Traffic } from "./traffic.js";

const traffic = new Traffic(console.log);
createInterface(process.stdin).on("line", () => traffic.tell());

const server = new Mesh(traffic.options);
void traffic.receive("messages", await server.listen("typescript:messages"));
void traffic.receive("requests", await server.listen("typescript:requests"));
for (const kind of ["jobs", "kept-jobs", "long-job"]) {
  const run = async (job) => {
    traffic.report("got", kind, job.text());
    await (kind === "long-job" ? traffic.over : sleep(20));
  };
  void server.work(`typescript:${kind}`, run, { atOnce: 32 });
}

async function contend(onOwner) {
  const mesh = new Mesh(traffic.options);
  for (;;) {
    const owner = await mesh.own("typescript:lock");
    traffic.report("got", "lock", owner.fence);
    onOwner();
    await once(owner.signal, "abort");
    if (owner.lost) traffic.report("failed", "lock", owner.fence);
    await owner.close();
  }
}
await new Promise((onOwner) => [contend(onOwner), contend(onOwner)]);

const client = new Mesh(traffic.options);
await traffic.send(
  {
    messages: (number) => client.publish("typescript:messages", number),
    requests: (number) => client.request("typescript:requests", number),
    jobs: (number) => client.submit("typescript:jobs", number),
    "kept-jobs": (number) => client.submit("typescript:kept-jobs", number, { keep: "1h" }),
  },
  { "long-job": (number) => client.submit("typescript:long-job", number, { keep: "1h" }) },
);
