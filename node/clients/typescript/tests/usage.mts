/** What an application writes. `.ci/release npm` checks it against the installed package's types. */

import { Mesh, type Result, RolecastError, type Ticket } from "rolecast";

declare const signal: AbortSignal;
declare const order: { id: number };
declare function send(mail: { to: string }, signal: AbortSignal): Promise<void>;
declare function lead(fence: number, signal: AbortSignal): Promise<string>;

await using mesh = new Mesh();
await mesh.publish("orders:new", { id: 17 }, { headers: { region: "eu" } });
for await (const message of await mesh.listen("orders:*"))
  console.log(message.role, message.json());
console.log((await mesh.request("pricing", "17 shoes", { timeout: 2000, signal })).text());
await mesh.work("mail", async (job) => send(job.json(), job.signal), { atOnce: 8 });
(await mesh.submit("mail", order, { id: "order-17", wait: false })) satisfies Ticket;
(await mesh.submit("mail", order)) satisfies Result;
(await mesh.own("scheduler", async ({ fence, signal }) => lead(fence, signal))) satisfies string;

await using owner = await mesh.own("scheduler", { lease: "10s" });
await using events = await mesh.events("chat", { signal: owner.signal });
for await (const event of events) {
  if (event.event === "message") await event.reply(new Uint8Array(1));
  if (event.event === "skipped") event.events satisfies number | null;
}

try {
  for (const sent of await mesh.sendMany("chat", ["a", { payload: order }])) {
    sent.holders satisfies number;
  }
} catch (error) {
  if (error instanceof RolecastError) error.outcomes?.length satisfies number | undefined;
}

// @ts-expect-error A duration needs a unit that the node knows.
await mesh.submit("mail", order, { keep: "7 moons" });
await mesh.submit("mail", order, { keep: "7 days", timeout: "1h30m", delay: new Date() });
