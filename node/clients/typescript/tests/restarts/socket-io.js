/** Two Socket.IO servers: the first one broadcasts to a user of the second, and asks for that user. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { Mesh } from "rolecast";
import { createAdapter } from "rolecast/socket.io";
import { Server } from "socket.io";
import { io as connect } from "socket.io-client";
import { Traffic } from "./traffic.js";

const traffic = new Traffic(console.log);
createInterface(process.stdin).on("line", () => traffic.tell());

async function serve(port) {
  const adapter = await createAdapter(new Mesh(traffic.options));
  return new Server(createServer().listen(Number(port), "127.0.0.1"), { adapter });
}

const ports = process.argv.slice(2);
const first = await serve(ports[0]);
await serve(ports[1]);
const user = connect(`http://127.0.0.1:${ports[1]}`, { transports: ["websocket"] });
user.on("news", (number) => traffic.report("got", "broadcasts", number));
await once(user, "connect");

await traffic.send({
  broadcasts: (number) => first.emit("news", number),
  fetchSockets: async (number) => {
    assert.equal((await first.fetchSockets()).length, 1);
    traffic.report("got", "fetchSockets", number);
  },
});
