"""The spans of both traced clients, after OpenTelemetry's semantic conventions for messaging."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar, cast

from . import Message, RolecastError, add_headers
from .jobs import BaseJob
from .span_names import template_for

try:
    from opentelemetry import context, propagate, trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanKind, StatusCode
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}: pip install 'rolecast[opentelemetry]'") from error

Method = TypeVar("Method", bound=Callable[..., Any])
Attributes: TypeAlias = Mapping[str, str | int | None]

# The header with which a sender marks a delayed message.
_DELAYED = "trace-delayed"
# The header of a job that a schedule has made.
_SCHEDULED = "scheduled-for"
_ZERO = re.compile(r"[0.]*[a-z]*")

_tracer = trace.get_tracer("rolecast")


@contextmanager
def in_span(item: Message | BaseJob, attributes: Attributes | None = None) -> Iterator[Span]:
    """Run a block in a span that continues the trace of a message or a job.

    A delayed or scheduled job starts a trace of its own, which links to its origin.
    """
    span, inside = _start_processing(item, attributes or {})
    with _ending(span, item), _attached(inside):
        yield span


def sending(method: Method) -> Method:
    """Wrap a method of a `Mesh` that sends one message or job, or a batch."""
    operation = method.__name__.removesuffix("_many").removesuffix("_nowait")
    is_batch = method.__name__.endswith("_many")

    @functools.wraps(method)
    def send(mesh: object, *arguments: Any, **options: Any) -> Any:
        call = _Call(operation, is_batch, arguments, options)
        with _ending(call.span):
            call.add_context()
            return method(mesh, *call.arguments, **call.options)

    @functools.wraps(method)
    async def send_async(mesh: object, *arguments: Any, **options: Any) -> Any:
        call = _Call(operation, is_batch, arguments, options)
        with _ending(call.span):
            call.add_context()
            return await method(mesh, *call.arguments, **call.options)

    return cast(Method, send_async if inspect.iscoroutinefunction(method) else send)


def working(method: Method) -> Method:
    """Wrap `Mesh.work`, so that its function runs in a span."""

    @functools.wraps(method)
    def work(mesh: object, queue: str, function: Any = None, **options: Any) -> Any:
        if function is not None:
            consumer = {"messaging.consumer.group.name": options.get("kept_as")}
            function = _traced_handler(function, consumer)
        return method(mesh, queue, function, **options)

    return cast(Method, work)


class _Call:
    """The arguments and the span of a call that sends."""

    def __init__(
        self, operation: str, is_batch: bool, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> None:
        self.arguments = list(arguments)
        self.options = options
        self._is_batch = is_batch
        name = arguments[0] if arguments else options.get("role", options.get("queue", ""))
        links = _own_origin(options.get("headers"))
        kind = SpanKind.CLIENT if links else SpanKind.PRODUCER
        self.span = _start(operation, name, kind, None, links, {})

    def add_context(self) -> None:
        carrier: dict[str, str] = {}
        propagate.inject(carrier, trace.set_span_in_context(self.span))
        if not self._is_batch:
            self.options["headers"] = self._headers(self.options.get("headers"), carrier)
        elif len(self.arguments) > 1:
            self.arguments[1] = self._batch(self.arguments[1], carrier)
        elif "messages" in self.options:
            self.options["messages"] = self._batch(self.options["messages"], carrier)

    def _batch(self, messages: Any, carrier: dict[str, str]) -> Any:
        # The client refuses these, and says why.
        if isinstance(messages, (str, bytes, Mapping)):
            return messages
        shared = self._headers(None, carrier)
        traced = [
            {**one, "headers": self._headers(one.get("headers"), carrier)}
            if isinstance(one, Mapping)
            else {"payload": one, "headers": shared}
            for one in messages
        ]
        self.span.set_attribute("messaging.batch.message_count", len(traced))
        return traced

    def _headers(
        self, headers: Mapping[str, str] | None, carrier: dict[str, str]
    ) -> Mapping[str, str] | None:
        """Add the headers of a context, unless the program has given the message one of its own."""
        has_own = bool(_own_origin(headers))
        if not has_own and not carrier:
            return headers
        delay = self.options.get("delay")
        is_delayed = bool(delay) and not _ZERO.fullmatch(str(delay))
        mark = {_DELAYED: "true"} if is_delayed else {}
        return add_headers(headers, mark if has_own else mark | carrier)


def _traced_handler(function: Callable[[Any], Any], attributes: Attributes) -> Callable[[Any], Any]:
    """Wrap a worker's function in one of the same kind, by which the client chooses how to run it."""

    async def run_async(job: BaseJob) -> Any:
        with in_span(job, attributes):
            return await function(job)

    def run(job: BaseJob) -> Any:
        span, inside = _start_processing(job, attributes)
        try:
            with _attached(inside):
                result = function(job)
        except BaseException:
            with _ending(span, job):
                raise
        if inspect.isawaitable(result):
            return finish(job, result, span, inside)
        with _ending(span, job):
            return result

    async def finish(job: BaseJob, result: Awaitable[Any], span: Span, inside: Context) -> Any:
        with _ending(span, job), _attached(inside):
            return await result

    is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
    return run_async if is_async else run


def _start_processing(item: Message | BaseJob, attributes: Attributes) -> tuple[Span, Context]:
    # This ignores the current context, whose trace would last as long as the worker.
    parent = propagate.extract(item.headers, Context())
    links = _origin_in(parent)
    if _DELAYED in item.headers or _SCHEDULED in item.headers:
        parent = trace.set_span_in_context(trace.INVALID_SPAN, parent)
    if isinstance(item, Message):
        name = item.role
    else:
        name = item.queue
        attributes = {"messaging.message.id": item.id, **attributes}
    span = _start("process", name, SpanKind.CONSUMER, parent, links, attributes)
    return span, trace.set_span_in_context(span, parent)


def _own_origin(headers: Mapping[str, str] | None) -> list[Link]:
    if not headers:
        return []
    # This puts the names into lower case.
    return _origin_in(propagate.extract(add_headers(headers, {}), Context()))


def _origin_in(sender: Context) -> list[Link]:
    origin = trace.get_current_span(sender).get_span_context()
    return [Link(origin)] if origin.is_valid else []


def _start(
    operation: str,
    destination: str,
    kind: SpanKind,
    parent: Context | None,
    links: list[Link],
    further: Attributes,
) -> Span:
    # The client refuses a name that is no text, and says why.
    template = template_for(destination) if isinstance(destination, str) else None
    further = {"messaging.destination.template": template, **further}
    attributes = {
        "messaging.system": "rolecast",
        "messaging.operation.name": operation,
        "messaging.operation.type": "process" if kind is SpanKind.CONSUMER else "send",
        "messaging.destination.name": destination,
        **{name: value for name, value in further.items() if value is not None},
    }
    name = f"{operation} {template or destination}"
    return _tracer.start_span(name, parent, kind, attributes, links)


@contextmanager
def _attached(inside: Context) -> Iterator[None]:
    token = context.attach(inside)
    try:
        yield
    finally:
        context.detach(token)


@contextmanager
def _ending(span: Span, item: object = None) -> Iterator[None]:
    try:
        yield
        if isinstance(item, BaseJob) and item.failure is not None:
            _fail(span, "failed", str(item.failure))
    except (GeneratorExit, SystemExit):
        raise
    except BaseException as error:
        span.record_exception(error)
        kind = error.type if isinstance(error, RolecastError) else type(error).__qualname__
        _fail(span, kind, str(error))
        raise
    finally:
        span.end()


def _fail(span: Span, kind: str, description: str) -> None:
    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR, description)
