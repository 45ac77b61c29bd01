/** A stand-in for a node, for what a real one does not do on demand. It has its own codec. */

import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocketServer } from "ws";

const [HELLO, CALL, RESPONSE, BATCH, CONTINUATION, CANCEL, CREDIT, PING, PONG, CLOSE] = [
  1, 2, 3, 4, 5, 6, 7, 8, 9, 10,
];
const MORE = 128;
const GREETING = { protocol: 1, node: "a", version: "0.2.0" };

/**
 * Serves `respond(request, response)` for each complete call until the test ends, and returns the URL.
 *
 * `node` may change meanwhile. It can have `accepts(hello)`, members of its `hello`, `ignoresPings`,
 * `lacksUpgrade`, `lacksAffinity`, `buffers`, `bodyBytesMax`, `renews(hello)` for a further hello,
 * and a `refusal` with the status and body for every request.
 */
export async function mockNode(test, respond, node = {}) {
  const sessions = [];
  const sockets = new Set();
  const server = createServer(async (request, response) => {
    const { method, url, headers } = request;
    const body = Buffer.concat(await request.toArray().catch(() => []));
    const send = (status, text) => response.writeHead(status).end(text);
    if (node.refusal) return send(...node.refusal);
    if (url !== "/v1/connection") return respond({ method, url, headers, body }, { send });
    if (method === "GET") {
      if (node.buffers) return;
      response.writeHead(200, { "rolecast-connection": sessions.length }).flushHeaders();
      return sessions.push(
        session(request.socket, (bytes) => response.write(bytes), respond, node),
      );
    }
    if (body.length > node.bodyBytesMax) return send(413, "too large");
    if (node.lacksAffinity) return sendProblem({ send }, 404, "gone");
    sessions[headers["rolecast-connection"]](body);
    send(204);
  });
  const verifyClient = (_, decide) => decide(!node.refusal && !node.lacksUpgrade, 426);
  new WebSocketServer({ server, verifyClient }).on("connection", (webSocket, { socket }) => {
    webSocket.on(
      "message",
      session(socket, (bytes) => webSocket.send(bytes), respond, node),
    );
  });
  server.on("connection", (socket) => sockets.add(socket));
  server.keepAliveTimeout = 600_000;
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return `http://127.0.0.1:${server.address().port}`;
}

function session(socket, write, respond, node) {
  const calls = new Map();
  let hello;
  const send = (kind, id, content = "") =>
    write(Buffer.concat([Buffer.of(kind), number(id), sized(content)]));
  const onPiece = (id, piece, hasMore) => {
    const { request, response } = calls.get(id);
    request.body = Buffer.concat([request.body, piece]);
    if (hasMore) send(CREDIT, id, Buffer.concat([number(piece.length), number(0)]));
    else respond(request, response);
  };
  const handlers = {
    [HELLO](_, content) {
      const renewal = hello && node.renews(JSON.parse(content));
      hello = JSON.parse(content);
      if (node.accepts?.(hello) === false) send(CLOSE, 0, problem(401, "unauthorized"));
      else send(HELLO, 0, JSON.stringify({ ...GREETING, ...node.hello, ...renewal }));
    },
    [CALL](id, content, hasMore) {
      const end = content.indexOf("\n\n");
      const [first, ...lines] = content.toString("utf8", 0, end).split("\n");
      const [method, url] = first.split(" ");
      const headers = Object.fromEntries(lines.map((line) => line.split(": ")));
      const response = {
        socket,
        send: (status, body = "") => send(RESPONSE, id, `${status}\n\n${body}`),
        sendHello: (members) =>
          send(HELLO, 0, JSON.stringify({ ...GREETING, ...node.hello, ...members })),
        sendBatch: (items) => send(BATCH, id, batch(items)),
      };
      calls.set(id, { request: { method, url, headers, hello, body: Buffer.of() }, response });
      onPiece(id, content.subarray(end + 2), hasMore);
    },
    [CONTINUATION]: onPiece,
    [CANCEL]: (id) => calls.delete(id),
    [CREDIT]: (id, content) => calls.get(id)?.response.onSlots?.(content.readUInt32BE(4)),
    [PING]: (id) => node.ignoresPings || send(PONG, id),
    [PONG]() {},
  };
  return (message) => {
    for (let at = 0; at < message.length;) {
      const end = at + 9 + message.readUInt32BE(at + 5);
      const handle = handlers[message[at] % MORE];
      handle(message.readUInt32BE(at + 1), message.subarray(at + 9, end), message[at] >= MORE);
      at = end;
    }
  };
}

function number(value) {
  return Buffer.of(value >> 24, value >> 16, value >> 8, value);
}

function sized(content) {
  return Buffer.concat([number(Buffer.byteLength(content)), Buffer.from(content)]);
}

function batch(items) {
  const list = items.map((item) => ({ ...item, payload: item.payload?.length }));
  const payloads = items.map((item) => Buffer.from(item.payload ?? ""));
  return Buffer.concat([sized(JSON.stringify(list)), ...payloads]);
}

/** Returns the `text` and the `headers` of each message of a call, which may be a batch. */
export function messagesOf({ url, headers, body }) {
  if (!url.includes("/batch")) {
    const own = Object.fromEntries(new URLSearchParams(headers["rolecast-headers"]));
    return [{ text: body.toString(), headers: own }];
  }
  let at = 4 + body.readUInt32BE(0);
  return JSON.parse(body.subarray(4, at)).map(({ payload, headers = {} }) => {
    at += payload;
    return { text: body.toString("utf8", at - payload, at), headers };
  });
}

/** Returns the JSON of an error after which nothing has arrived. */
export function problem(status, type) {
  return JSON.stringify({ type: `urn:rolecast:${type}`, status, may_have_arrived: false });
}

/** Responds with such an error. */
export function sendProblem(response, status, type) {
  response.send(status, problem(status, type));
}

/** Responds with JSON. */
export function sendJson(response, value, status = 200) {
  response.send(status, JSON.stringify(value));
}

/** Writes an event of a stream. */
export function sendEvent(response, id, event, data = {}) {
  response.sendBatch([{ ...data, event, id: `${id}` }]);
}

function sendMessages(response, count) {
  for (let id = 2; id < 2 + count; id++) {
    sendEvent(response, id, "message", { kind: "multicast", payload: "hello" });
  }
}

/** Serves one role with `messages` messages, one lock, and a queue with `jobs` jobs. It records the calls. */
export function simpleNode({
  leaseMs = 60_000,
  messages = 1,
  jobs = 1,
  job,
  onHandedOver,
  calls = [],
} = {}) {
  let taken = 0;
  const nextJob = () => ({ event: "job", job: ++taken, attempt: 1, payload: "x", ...job });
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
    } else if (url.includes("/work?")) {
      response.sendBatch([{ event: "working", feed: 9 }]);
      response.onSlots = (slots) => {
        const length = Math.min(slots, jobs - taken);
        if (length === 0) return;
        response.sendBatch(Array.from({ length }, nextJob));
        onHandedOver?.(response);
      };
    } else if (url.includes("/messages/batch")) {
      sendJson(response, { results: messagesOf(request).map(() => ({ holders: 1 })) });
    } else if (!url.includes("/alive")) {
      sendJson(response, { holders: 1 });
    }
  };
}

/** Wraps `fetch` as a framework does, which the client does not take for a mock. */
export function wrapFetch(test, onCall) {
  const original = fetch;
  globalThis.fetch = (...args) => {
    onCall(...args);
    return original(...args);
  };
  test.after(() => {
    globalThis.fetch = original;
  });
}

/** Waits until a condition holds. */
export async function until(isMet) {
  const signal = AbortSignal.timeout(30_000);
  while (!isMet()) await sleep(5, undefined, { signal });
}

/** Blocks the event loop. */
export function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Returns a function that moves the wall clock forward, as a suspension of the machine does. */
export function skippingClock(test) {
  const original = Date.now;
  let skippedMs = 0;
  test.mock.method(Date, "now", () => original() + skippedMs);
  return (ms) => {
    skippedMs += ms;
  };
}
