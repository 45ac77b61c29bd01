/** A visitor's page that publishes on one connection, and listens on another. */

import { Mesh } from "/index.js";
import { Traffic } from "./traffic.js";

window.lines = [];
const traffic = new Traffic((line) => window.lines.push(line));
window.tell = () => traffic.tell();

async function run(url, token) {
  const [reader, writer] = [0, 1].map(() => new Mesh({ ...traffic.options, url, token }));
  void traffic.receive("messages", await reader.listen("page:messages"));
  await traffic.send({ messages: (number) => writer.publish("page:messages", number) });
}

window.start = (url, token) => void run(url, token);
