"""The blocking client with OpenTelemetry traces; it needs the extra `rolecast[opentelemetry]`."""

from . import Mesh as PlainMesh
from .span_names import set_span_templates
from .spans import in_span, sending, working

__all__ = ["Mesh", "in_span", "set_span_templates"]


class Mesh(PlainMesh):
    """A `Mesh` that sends in spans, adds their context to the headers, and works in spans.

    It uses the global tracer provider and propagator.
    In a loop over messages or jobs, write `with in_span(message):`.
    """

    send = sending(PlainMesh.send)
    publish = sending(PlainMesh.publish)
    publish_nowait = sending(PlainMesh.publish_nowait)
    send_many = sending(PlainMesh.send_many)
    publish_many = sending(PlainMesh.publish_many)
    request = sending(PlainMesh.request)
    request_all = sending(PlainMesh.request_all)
    submit = sending(PlainMesh.submit)
    work = working(PlainMesh.work)
