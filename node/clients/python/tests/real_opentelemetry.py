"""The spans of both traced clients, as the SDK records them."""

import asyncio
import json
import sys
from pathlib import Path

from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import rolecast.aio.opentelemetry
import rolecast.opentelemetry
from rolecast import JobFailed, Message, NotSent
from rolecast.opentelemetry import in_span, set_span_templates

from .clients import Blocking, RealCase, in_thread, next_of
from .harness import eventually

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
PARENT_ID = 0xB7AD6B7169203331
TEMPLATES = Path(__file__).resolve().parents[3] / "opentelemetry/tests/templates.json"

EXPORTER = InMemorySpanExporter()
PROVIDER = TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(EXPORTER))
trace.set_tracer_provider(PROVIDER)
TRACER = trace.get_tracer("test")


def links(span):
    return [link.context.span_id for link in span.links]


class Spans(RealCase):
    def setUp(self):
        super().setUp()
        self.plain = self.mesh
        if self.is_aio:
            self.mesh = Blocking(rolecast.aio.opentelemetry.Mesh(self.node.url))
        else:
            self.mesh = rolecast.opentelemetry.Mesh(self.node.url)
        self.addCleanup(self.mesh.close)

    def spans(self, operation, count=1):
        name = f"{operation} {self.name}"
        return eventually(
            lambda: [span for span in EXPORTER.get_finished_spans() if span.name == name],
            f"{count} spans {name}",
            until=lambda found: len(found) == count,
            within=30,
        )

    def work(self, function, **options):
        """Start a worker inside a span, which its jobs must not join."""

        def run():
            with TRACER.start_as_current_span("startup"):
                self.mesh.work(self.name, function, **options)

        self.addCleanup(in_thread(run))
        self.addCleanup(self.mesh.drain)

    def test_every_kind_of_function_continues_the_trace(self):
        def plain(job):
            TRACER.start_span(f"inner {self.name}").end()
            return baggage.get_baggage("tenant")

        async def coroutine(job):
            await asyncio.sleep(0)
            return plain(job)

        for function in (plain, coroutine, lambda job: coroutine(job)):
            self.setUp()
            self.work(function)
            token = context.attach(baggage.set_baggage("tenant", "acme"))
            with TRACER.start_as_current_span("page") as page:
                self.assertEqual(self.mesh.submit(self.name, "x").text, "acme")
            context.detach(token)
            [sent], [processed], [inner] = map(self.spans, ("submit", "process", "inner"))
            self.assertEqual(sent.parent.span_id, page.get_span_context().span_id)
            self.assertEqual(processed.parent.span_id, sent.context.span_id)
            self.assertEqual(links(processed), [sent.context.span_id])
            self.assertEqual(inner.parent.span_id, processed.context.span_id)
            self.assertEqual((sent.kind, processed.kind), (SpanKind.PRODUCER, SpanKind.CONSUMER))
            self.doCleanups()

    def test_every_kind_of_message_carries_its_span(self):
        own = {"region": "eu"}
        calls = [
            ("send", lambda: self.mesh.send(role=self.name, json=1, headers=own)),
            ("publish", lambda: self.mesh.publish(self.name, "x")),
            ("publish", lambda: self.mesh.publish_nowait(self.name, "x")),
            ("send", lambda: self.mesh.send_many(self.name, iter(["x"]))),
            ("publish", lambda: self.mesh.publish_many(self.name, messages=[{"json": 1}])),
            ("request", lambda: self.mesh.request(self.name, "x")),
            ("request_all", lambda: self.mesh.request_all(self.name, "x")),
        ]
        with self.plain.listen(self.name) as messages:
            for operation, call in calls:
                EXPORTER.clear()
                called = in_thread(call)
                message = next_of(Message, messages)
                with in_span(message) as span:
                    self.assertIs(trace.get_current_span(), span)
                    message.reply("!")
                self.assertIs(trace.get_current_span(), trace.INVALID_SPAN)
                called()
                [sent], [processed] = self.spans(operation), self.spans("process")
                self.assertEqual(processed.parent.span_id, sent.context.span_id)
        self.assertEqual(own, {"region": "eu"})

    def test_a_delayed_or_scheduled_job_links_to_its_origin(self):
        self.work(lambda job: None)
        self.mesh.submit(self.name, "x", keep="1h", delay=0.01, id="late")
        self.mesh.submit(self.name, "x", keep="1h", delay="0s")
        self.plain.submit(self.name, "x", headers={"scheduled-for": "17", "traceparent": PARENT})
        self.plain.submit(self.name, "x", headers={"scheduled-for": "17"})
        sent_late, sent_now = self.spans("submit", 2)
        late, now, scheduled, without_origin = self.spans("process", 4)
        self.assertEqual((late.parent, links(late)), (None, [sent_late.context.span_id]))
        self.assertEqual(late.attributes["messaging.message.id"], "late")
        self.assertEqual(now.parent.span_id, sent_now.context.span_id)
        self.assertEqual((scheduled.parent, links(scheduled)), (None, [PARENT_ID]))
        self.assertEqual((without_origin.parent, links(without_origin)), (None, []))

    def test_errors_fail_their_spans(self):
        def fail(job):
            if job.attempt == 1:
                raise OSError("no paper")
            job.reject("no printer")

        self.work(fail)
        with self.assertRaises(JobFailed):
            self.mesh.submit(self.name, "x")
        outcomes = [
            (span.status.status_code, span.status.description, span.attributes["error.type"])
            for span in self.spans("process", 2)
        ]
        error = StatusCode.ERROR
        self.assertEqual(
            outcomes, [(error, "no paper", "OSError"), (error, "no printer", "failed")]
        )
        self.assertEqual(self.spans("submit")[0].attributes["error.type"], "failed")

    def test_a_failed_batch_fails_its_span(self):
        with self.assertRaises(NotSent):
            self.mesh.send_many(self.name, ["a", "b"])
        [span] = self.spans("send")
        self.assertEqual(span.attributes["error.type"], "no-holder")
        self.assertEqual(span.attributes["messaging.batch.message_count"], 2)

    def test_templates_name_the_spans(self):
        table = json.loads(TEMPLATES.read_bytes())
        set_span_templates(table["templates"])
        self.addCleanup(set_span_templates, [])
        for malformed in table["malformed"]:
            with self.assertRaisesRegex(ValueError, "is no template"):
                set_span_templates([malformed])
        with self.assertRaises(TypeError):
            set_span_templates("user:{id}")
        for role, template in table["names"].items():
            EXPORTER.clear()
            with self.plain.listen(role) as messages:
                self.mesh.publish(role, "x")
                with in_span(next_of(Message, messages)):
                    pass
            self.name = template or role
            for span in self.spans("publish") + self.spans("process"):
                self.assertEqual(span.attributes["messaging.destination.name"], role)
                self.assertEqual(span.attributes.get("messaging.destination.template"), template)

    def test_the_headers_of_the_program_come_first(self):
        full = {f"h{number}": "x" for number in range(31)}
        with self.plain.listen(self.name) as messages:
            self.mesh.send(self.name, "x", headers={"TraceParent": PARENT})
            self.assertEqual(next_of(Message, messages).headers, {"traceparent": PARENT})
            self.assertEqual(links(self.spans("send")[0]), [PARENT_ID])
            self.mesh.send(self.name, json=1, headers=full)
            expected = {**full, "content-type": "application/json"}
            self.assertEqual(next_of(Message, messages).headers, expected)
        with self.assertRaisesRegex(NotSent, "not a header name"):
            self.mesh.send(self.name, "x", headers={"a b": "1"})


class AioSpans(Spans):
    is_aio = True


class Imports(RealCase):
    def test_the_plain_clients_do_not_import_opentelemetry(self):
        source = "import sys, rolecast.aio; sys.exit('opentelemetry' in sys.modules)"
        self.assertEqual(self.lab.run(sys.executable, "-B", "-c", source, code=None).returncode, 0)
