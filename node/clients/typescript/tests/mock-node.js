/** A stand-in for a node, for what a real one does not do on demand. */

import { once } from "node:events";
import { createServer } from "node:http";

/** Serves `respond(request, response)` until the test ends, and returns the URL. */
export async function mockNode(test, respond) {
  const server = createServer(respond);
  server.keepAliveTimeout = 600_000;
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => {
    server.close();
    server.closeAllConnections();
  });
  return `http://127.0.0.1:${server.address().port}`;
}

/** Responds with JSON. */
export function sendJson(response, value, status = 200) {
  response.writeHead(status).end(JSON.stringify(value));
}

/** Writes an event, and begins the stream if it is the first. */
export function sendEvent(response, id, name, data = {}) {
  if (!response.headersSent) response.writeHead(200, { "content-type": "text/event-stream" });
  response.write(`id: ${id}\nevent: ${name}\ndata: ${JSON.stringify(data)}\n\n`);
}

function sendMessages(response, count) {
  for (let id = 2; id < 2 + count; id++) {
    sendEvent(response, id, "message", { kind: "multicast", payload: "hello" });
  }
}

/** Serves one role with `messages` messages, one lock, and a queue with `jobs` jobs. It records the calls. */
export function simpleNode({ leaseMs = 60_000, messages = 1, jobs = 1, calls = [] } = {}) {
  let taken = 0;
  return (request, response) => {
    const { method, url } = request;
    calls.push(`${method} ${url}`);
    if (url.includes("unique=true")) {
      sendEvent(response, 1, "holding", { claim: 17, lease_ms: leaseMs });
      if (messages > 1) sendMessages(response, messages);
    } else if (method === "GET") {
      sendEvent(response, 1, "holding");
      sendMessages(response, messages);
    } else if (url.endsWith("/renew")) {
      sendJson(response, { fence: 5, valid_ms: leaseMs });
    } else if (url.includes("/take/batch") && taken < jobs) {
      const batch = Array.from({ length: jobs }, () => ({
        job: ++taken,
        attempt: 1,
        payload: "x",
      }));
      sendJson(response, { jobs: batch });
    } else if (url.includes("/take") && taken < jobs) {
      sendJson(response, { job: ++taken, attempt: 1, payload: "x" });
    } else if (url.includes("/take")) {
      setTimeout(() => response.writeHead(204).end(), 50);
    } else if (!url.includes("/alive")) {
      sendJson(response, { holders: 1 });
    }
  };
}

/** Blocks the event loop. */
export function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}
