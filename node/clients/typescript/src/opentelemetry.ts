/**
 * OpenTelemetry traces for messages and jobs, after the semantic conventions for messaging spans.
 *
 * It uses the global tracer provider and propagator, and only the client's public API.
 */

import {
  type Attributes,
  type Context,
  context,
  isSpanContextValid,
  propagation,
  ROOT_CONTEXT,
  type Span,
  type SpanContext,
  SpanKind,
  SpanStatusCode,
  trace,
} from "@opentelemetry/api";
import {
  addHeaders,
  type Handler,
  type Job,
  type Message,
  type MessageHeaders,
  type Moment,
  type Outgoing,
  type Payload,
  Mesh as PlainMesh,
  type PublishManyOptions,
  type PublishOptions,
  type RequestAllOptions,
  type RequestOptions,
  type Result,
  RolecastError,
  type SendManyOptions,
  type SendOptions,
  type Sent,
  type SubmitOptions,
  type Ticket,
  type WorkOptions,
} from "./index.js";
import { templateFor } from "./span-names.js";

export { setSpanTemplates } from "./span-names.js";

type BatchItem = string | Uint8Array | Outgoing;

interface TracedOptions {
  headers?: MessageHeaders | undefined;
  delay?: Moment | undefined;
}

/** The header with which a sender marks a delayed message. */
const DELAYED = "trace-delayed";
/** The header of a job that a schedule has made. */
const SCHEDULED = "scheduled-for";

/**
 * A `Mesh` that sends in spans, adds their context to the headers, and runs the handlers of `work`
 * in spans. In a `for await` loop, call {@link inSpan}.
 *
 * ```ts
 * import { Mesh } from "rolecast/opentelemetry";
 * ```
 */
export class Mesh extends PlainMesh {
  override send(role: string, payload?: Payload, options: SendOptions = {}) {
    return sendOne("send", role, options, (traced) => super.send(role, payload, traced));
  }

  override publish(role: string, payload?: Payload, options: PublishOptions = {}) {
    return sendOne("publish", role, options, (traced) => super.publish(role, payload, traced));
  }

  override request(role: string, payload?: Payload, options: RequestOptions = {}) {
    return sendOne("request", role, options, (traced) => super.request(role, payload, traced));
  }

  override requestAll(role: string, payload?: Payload, options: RequestAllOptions = {}) {
    return sendOne("request_all", role, options, (traced) =>
      super.requestAll(role, payload, traced),
    );
  }

  override sendMany(role: string, messages: Iterable<BatchItem>, options: SendManyOptions = {}) {
    return sendBatch("send", role, messages, options.delay, (traced) =>
      super.sendMany(role, traced, options),
    );
  }

  override publishMany(role: string, messages: Iterable<BatchItem>, options?: PublishManyOptions) {
    return sendBatch("publish", role, messages, undefined, (traced) =>
      super.publishMany(role, traced, options),
    );
  }

  override submit(
    queue: string,
    payload: Payload,
    options: SubmitOptions & { wait: false },
  ): Promise<Ticket>;
  override submit(
    queue: string,
    payload?: Payload,
    options?: SubmitOptions & { wait?: true },
  ): Promise<Result>;
  override submit(
    queue: string,
    payload: Payload,
    options: SubmitOptions,
  ): Promise<Result | Ticket>;
  override submit(queue: string, payload?: Payload, options: SubmitOptions = {}) {
    return sendOne("submit", queue, options, (traced) => super.submit(queue, payload, traced));
  }

  override work(queue: string, handler: Handler, options?: WorkOptions): Promise<void>;
  override work(queue: string, options?: Omit<WorkOptions, "atOnce">): AsyncGenerator<Job, void>;
  override work(
    queue: string,
    handler?: Handler | WorkOptions,
    options?: WorkOptions,
  ): Promise<void> | AsyncGenerator<Job, void> {
    const consumer = { "messaging.consumer.group.name": options?.keptAs };
    const traced = typeof handler === "function" && ((job: Job) => inSpan(job, handler, consumer));
    return super.work(queue, (traced || handler) as Handler, options);
  }
}

/**
 * Runs a handler in a span that continues the sender's trace, and returns what the handler returns.
 *
 * A delayed or scheduled job starts a trace of its own, which links to its origin.
 */
export function inSpan<Item extends Message | Job, T>(
  item: Item,
  handler: (item: Item) => T,
  attributes: Attributes = {},
): Promise<Awaited<T>> {
  const { headers } = item;
  const job = "queue" in item ? (item as Job) : undefined;
  const sender = extract(headers);
  const isDeferred = DELAYED in headers || SCHEDULED in headers;
  const parent = isDeferred ? trace.deleteSpan(sender) : sender;
  const span = start(parent, {
    operation: "process",
    destination: job?.queue ?? (item as Message).role,
    kind: SpanKind.CONSUMER,
    origin: originOf(sender),
    attributes: { "messaging.message.id": job?.id, ...attributes },
  });
  return endAfter(span, async (): Promise<Awaited<T>> => {
    const result = await context.with(trace.setSpan(parent, span), () => handler(item));
    if (job?.failure !== undefined) fail(span, "failed", job.failure);
    return result;
  });
}

async function sendOne<Options extends TracedOptions, T>(
  operation: string,
  destination: string,
  options: Options,
  send: (options: Options) => Promise<T>,
): Promise<T> {
  // The client refuses these, and says why.
  if (typeof options !== "object") return send(options);
  const origin = ownOrigin(options.headers);
  const kind = origin ? SpanKind.CLIENT : SpanKind.PRODUCER;
  const span = start(context.active(), { operation, destination, kind, origin });
  return endAfter(span, () => {
    const headers = withContext(options.headers, injected(span), options.delay);
    return send({ ...options, headers });
  });
}

function sendBatch(
  operation: string,
  destination: string,
  messages: Iterable<BatchItem>,
  delay: Moment | undefined,
  send: (messages: Iterable<BatchItem>) => Promise<Sent[]>,
): Promise<Sent[]> {
  if (typeof messages === "string") return send(messages);
  const span = start(context.active(), { operation, destination, kind: SpanKind.PRODUCER });
  const carrier = injected(span);
  // It stays lazy, because a generator may reuse its buffer for the next message.
  function* traced(): Generator<Outgoing> {
    const shared = withContext(undefined, carrier, delay);
    let count = 0;
    for (const item of messages) {
      count++;
      const isBare = typeof item === "string" || ArrayBuffer.isView(item);
      if (isBare) yield { payload: item, headers: shared };
      else yield { ...item, headers: withContext(item.headers, carrier, delay) };
    }
    span.setAttribute("messaging.batch.message_count", count);
  }
  return endAfter(span, () => send(traced()));
}

function injected(span: Span): MessageHeaders {
  const carrier = {};
  propagation.inject(trace.setSpan(context.active(), span), carrier);
  return carrier;
}

/** Adds the headers of a context, unless the program has given the message one of its own. */
function withContext(
  headers: MessageHeaders | undefined,
  carrier: MessageHeaders,
  delay: Moment | undefined,
): MessageHeaders | undefined {
  const hasOwn = ownOrigin(headers) !== undefined;
  if (!hasOwn && Object.keys(carrier).length === 0) return headers;
  const isDelayed = /[1-9]/.test(String(delay));
  return addHeaders(headers, { ...(isDelayed && { [DELAYED]: "true" }), ...(!hasOwn && carrier) });
}

function ownOrigin(headers: MessageHeaders | undefined): SpanContext | undefined {
  // This puts the names into lower case.
  return headers ? originOf(extract(addHeaders(headers, {}))) : undefined;
}

/** Reads the sender's context. It ignores the active one, whose trace would last as long as the worker. */
function extract(headers: MessageHeaders): Context {
  return propagation.extract(ROOT_CONTEXT, headers);
}

function originOf(sender: Context): SpanContext | undefined {
  const origin = trace.getSpanContext(sender);
  return origin && isSpanContextValid(origin) ? origin : undefined;
}

interface SpanDescription {
  operation: string;
  destination: string;
  kind: SpanKind;
  /** The context in which the message was created, to which the span links. */
  origin?: SpanContext | undefined;
  attributes?: Attributes;
}

function start(parent: Context, description: SpanDescription): Span {
  const { operation, destination, kind, origin } = description;
  // The client refuses a name that is no text, and says why.
  const template = typeof destination === "string" ? templateFor(destination) : undefined;
  const attributes = {
    "messaging.system": "rolecast",
    "messaging.operation.name": operation,
    "messaging.operation.type": kind === SpanKind.CONSUMER ? "process" : "send",
    "messaging.destination.name": destination,
    ...(template !== undefined && { "messaging.destination.template": template }),
    ...description.attributes,
  };
  const options = { kind, attributes, links: origin ? [{ context: origin }] : [] };
  const name = `${operation} ${template ?? destination}`;
  return trace.getTracer("rolecast").startSpan(name, options, parent);
}

async function endAfter<T>(span: Span, work: () => Promise<T>): Promise<T> {
  try {
    return await work();
  } catch (error) {
    if (error instanceof Error) {
      span.recordException(error);
      fail(span, error instanceof RolecastError ? error.type : error.name, error.message);
    } else {
      fail(span, "_OTHER", typeof error === "string" ? error : "");
    }
    throw error;
  } finally {
    span.end();
  }
}

function fail(span: Span, type: string, message: string): void {
  span.setAttribute("error.type", type);
  span.setStatus({ code: SpanStatusCode.ERROR, message });
}
