/** The spans of the traced client, as the SDK records them. `tests/adapters/run` gives it a node. */

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { context, propagation, SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import {
  InMemorySpanExporter,
  NodeTracerProvider,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-node";
import { Mesh as PlainMesh } from "rolecast";
import { inSpan, Mesh, setSpanTemplates } from "rolecast/opentelemetry";

const PARENT_ID = "b7ad6b7169203331";
const traceparent = `00-0af7651916cd43dd8448eb211c80319c-${PARENT_ID}-01`;

const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
const tracer = trace.getTracer("test");
const plain = new PlainMesh();

const spans = (name) => exporter.getFinishedSpans().filter((span) => span.name === name);
const idOf = (span) => span.spanContext().spanId;
const parentOf = (span) => span.parentSpanContext?.spanId;
const linksOf = (span) => span.links.map((link) => link.context.spanId);

function tracedMesh(t) {
  const mesh = new Mesh({ onWarning: () => {} });
  t.after(() => mesh.close());
  return mesh;
}

/** Starts a worker inside a span, which its jobs must not join. */
function work(mesh, queue, handler) {
  void tracer.startActiveSpan("startup", () => mesh.work(queue, handler));
}

test("a handler continues the trace of its job", async (t) => {
  const mesh = tracedMesh(t);
  work(mesh, "mail", async () => {
    await setImmediate();
    tracer.startSpan("inner").end();
    return propagation.getActiveBaggage().getEntry("tenant").value;
  });
  const page = tracer.startSpan("page");
  const baggage = propagation.createBaggage({ tenant: { value: "acme" } });
  const active = propagation.setBaggage(trace.setSpan(context.active(), page), baggage);
  assert.equal((await context.with(active, () => mesh.submit("mail", "x"))).text(), "acme");
  const [[sent], [processed], [inner]] = ["submit mail", "process mail", "inner"].map(spans);
  assert.deepEqual([sent, processed, inner].map(parentOf), [page, sent, processed].map(idOf));
  assert.deepEqual(linksOf(processed), [idOf(sent)]);
  assert.deepEqual([sent.kind, processed.kind], [SpanKind.PRODUCER, SpanKind.CONSUMER]);
});

test("every kind of message carries its span", async (t) => {
  const mesh = tracedMesh(t);
  const messages = await mesh.listen("chat", { release: true });
  const headers = Object.freeze({ region: "eu" });
  for (const [operation, call] of [
    ["send", () => mesh.send("chat", 1, { headers })],
    ["publish", () => mesh.publish("chat")],
    ["send", () => mesh.sendMany("chat", ["x"])],
    ["publish", () => mesh.publishMany("chat", [{ payload: 1, headers }])],
    ["request", () => mesh.request("chat")],
    ["request_all", () => mesh.requestAll("chat")],
  ]) {
    exporter.reset();
    const called = call();
    await inSpan((await messages.next()).value, (message) => message.reply("!"));
    await called;
    assert.deepEqual(spans("process chat").map(parentOf), [idOf(spans(`${operation} chat`)[0])]);
  }
});

test("a delayed or scheduled job links to its origin", async (t) => {
  const mesh = tracedMesh(t);
  work(mesh, "remind", () => {});
  await mesh.submit("remind", "x", { keep: "1h", delay: "10ms" });
  await mesh.submit("remind", "x", { keep: "1h", delay: "0s" });
  await plain.submit("remind", "x", { headers: { "scheduled-for": "17", traceparent } });
  await plain.submit("remind", "x", { headers: { "scheduled-for": "17" } });
  const [late, now] = spans("submit remind").map(idOf);
  assert.deepEqual(
    spans("process remind").map((span) => [parentOf(span), linksOf(span)]),
    [
      [undefined, [late]],
      [now, [now]],
      [undefined, [PARENT_ID]],
      [undefined, []],
    ],
  );
});

test("a failed batch fails its span", async (t) => {
  await assert.rejects(tracedMesh(t).sendMany("nobody", ["a", "b"]), { name: "NotSent" });
  const [{ attributes }] = spans("send nobody");
  assert.equal(attributes["error.type"], "no-holder");
  assert.equal(attributes["messaging.batch.message_count"], 2);
});

test("errors fail their spans", async (t) => {
  const mesh = tracedMesh(t);
  work(mesh, "print", (job) => {
    if (job.attempt === 1) throw new RangeError("no paper");
    void job.reject("no printer");
  });
  await assert.rejects(mesh.submit("print"), { name: "JobFailed" });
  const code = SpanStatusCode.ERROR;
  assert.deepEqual(
    spans("process print").map((span) => [span.status, span.attributes["error.type"]]),
    [
      [{ code, message: "no paper" }, "RangeError"],
      [{ code, message: "no printer" }, "failed"],
    ],
  );
  assert.equal(spans("submit print")[0].attributes["error.type"], "failed");
});

test("the headers of the program come first", async (t) => {
  const mesh = tracedMesh(t);
  const messages = await mesh.listen("own", { release: true });
  await mesh.send("own", "x", { headers: { TraceParent: traceparent } });
  assert.deepEqual((await messages.next()).value.headers, { traceparent });
  assert.deepEqual(linksOf(spans("send own")[0]), [PARENT_ID]);
  const full = Object.fromEntries(Array.from({ length: 31 }, (_, index) => [`h${index}`, "x"]));
  await mesh.send("own", 1, { headers: full });
  const expected = { ...full, "content-type": "application/json" };
  assert.deepEqual((await messages.next()).value.headers, expected);
  await assert.rejects(mesh.send("own", "x", { headers: new Map() }), /plain objects/);
});

test("templates name the spans", async (t) => {
  const mesh = tracedMesh(t);
  const table = createRequire(import.meta.url)("../../../../opentelemetry/tests/templates.json");
  setSpanTemplates(table.templates);
  t.after(() => setSpanTemplates([]));
  for (const malformed of table.malformed) {
    assert.throws(() => setSpanTemplates([malformed]), /is no template/);
  }
  assert.throws(() => setSpanTemplates("user:{id}"), /a list/);
  for (const [role, template] of Object.entries(table.names)) {
    exporter.reset();
    const messages = await mesh.listen(role, { release: true });
    await mesh.publish(role);
    await inSpan((await messages.next()).value, () => {});
    for (const operation of ["publish", "process"]) {
      const [{ attributes }] = spans(`${operation} ${template ?? role}`);
      assert.equal(attributes["messaging.destination.name"], role);
      assert.equal(attributes["messaging.destination.template"], template ?? undefined);
    }
  }
});

test("the plain client loads no adapter, and CommonJS has both", () => {
  const require = createRequire(import.meta.url);
  const adapters = () =>
    Object.keys(require.cache).filter((file) => /dist.cjs.(opentelemetry|socket-io)/.test(file));
  const { Mesh: Plain } = require("rolecast");
  assert.deepEqual(adapters(), []);
  assert.ok(require("rolecast/opentelemetry").Mesh.prototype instanceof Plain);
  assert.equal(adapters().length, 1);
});
