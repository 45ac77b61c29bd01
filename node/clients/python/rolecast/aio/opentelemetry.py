"""The asyncio client with OpenTelemetry traces; it needs the extra `rolecast[opentelemetry]`."""

from ..span_names import set_span_templates
from ..spans import in_span, sending, working
from . import Mesh as PlainMesh

__all__ = ["Mesh", "in_span", "set_span_templates"]


class Mesh(PlainMesh):
    """A `Mesh` with spans, as `rolecast.opentelemetry.Mesh` describes them."""

    send = sending(PlainMesh.send)
    publish = sending(PlainMesh.publish)
    publish_nowait = sending(PlainMesh.publish_nowait)
    send_many = sending(PlainMesh.send_many)
    publish_many = sending(PlainMesh.publish_many)
    request = sending(PlainMesh.request)
    request_all = sending(PlainMesh.request_all)
    submit = sending(PlainMesh.submit)
    work = working(PlainMesh.work)
