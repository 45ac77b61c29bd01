//! [OpenTelemetry](https://opentelemetry.io) traces for the messages and jobs of [`rolecast`].
//!
//! A sender calls [`traced`](Traced::traced) before it awaits, and a receiver runs its handler in [`in_span`].
//! Both use the global tracer provider and the global propagator of [`opentelemetry`].
//! **Set the propagator too**, because by default it adds no header.
//!
//! ```no_run
//! use opentelemetry_sdk::propagation::TraceContextPropagator;
//! use rolecast_opentelemetry::{Traced, in_span};
//!
//! # async fn example(node: rolecast::Node) -> Result<(), Box<dyn std::error::Error>> {
//! opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
//!
//! let mut jobs = node.worker("checkout").await?;
//! while let Some(job) = jobs.next().await {
//!     in_span(job, async |job| {
//!         let order = job.payload().clone();
//!         let price = node.channel("pricing").request(order).traced().await?;
//!         job.done(price.payload).await?;
//!         Ok::<(), Box<dyn std::error::Error>>(())
//!     })
//!     .await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Names, kinds and attributes follow the semantic conventions for messaging spans, as in the Python and TypeScript clients.
//! A span is named after its role or queue; if there is one for each user, call [`set_span_templates`].

mod templates;

use std::any::type_name;
use std::fmt::Display;
use std::future::{Future, IntoFuture};

use opentelemetry::baggage::{Baggage, BaggageExt};
use opentelemetry::context::FutureExt;
use opentelemetry::global::{self, BoxedSpan};
use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::{
    Link, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt, Tracer,
};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use rolecast::{
    Envelope, HEADER_BYTES_MAX, HEADERS_MAX, Headers, Job, LargeMessage, Message, Outgoing,
    RoleName, TypedJob, TypedMessage,
};

use crate::templates::template_for;
pub use crate::templates::{TemplateError, set_span_templates};

/// Sends a message, a request or a job in a span, and adds that span's context to its headers.
///
/// Call these methods last, after all options.
/// A context that the headers have already stays, and the span links to it.
/// A header for which the message has no room is left out.
pub trait Traced: Outgoing + Sized {
    /// Awaits it in a child of the current span.
    ///
    /// Dropping the future has the same effect as without tracing.
    fn traced<T, E>(self) -> impl Future<Output = Result<T, E>>
    where
        Self: IntoFuture<Output = Result<T, E>>,
        E: Display,
    {
        self.traced_with(IntoFuture::into_future)
    }

    /// As [`traced`](Self::traced), for another way to send it, such as `traced_with(Submit::later)`.
    fn traced_with<T, E, Sending>(
        mut self,
        send: impl FnOnce(Self) -> Sending,
    ) -> impl Future<Output = Result<T, E>>
    where
        Sending: Future<Output = Result<T, E>>,
        E: Display,
    {
        let context = self.envelope().map(start_sending).unwrap_or_default();
        end_after(send(self), context)
    }
}

impl<M: Outgoing> Traced for M {}

/// A message or a job that has arrived.
pub trait Incoming {
    /// The role or the queue to which it was sent.
    fn destination(&self) -> &RoleName;
    /// Its headers.
    fn headers(&self) -> &Headers;
    /// Its id, if it has one.
    fn id(&self) -> Option<String>;
}

/// Runs a handler in a span that continues the sender's trace, and returns what the handler returns.
///
/// A delayed or scheduled job starts a trace of its own, which links to its origin.
/// The span has failed if the handler returns an error.
/// Dropping the future drops the handler.
pub async fn in_span<I, T, E, Handling>(
    item: I,
    handler: impl FnOnce(I) -> Handling,
) -> Result<T, E>
where
    I: Incoming,
    Handling: Future<Output = Result<T, E>>,
    E: Display,
{
    let context = start_processing(&item);
    let handling = async { handler(item).await };
    end_after(handling.with_context(context.clone()), context).await
}

fn start_sending(envelope: Envelope<'_>) -> Context {
    let own = extract(envelope.headers).span().span_context().clone();
    let has_own = own.is_valid();
    let kind = if has_own {
        SpanKind::Client
    } else {
        SpanKind::Producer
    };
    let span = describe(envelope.operation, "send", envelope.destination, own).with_kind(kind);
    let current = Context::current();
    let context = current.with_span(start(span, &current));

    let mut carrier = Spare(envelope.headers);
    if !envelope.delay.is_zero() && (has_own || context.span().span_context().is_valid()) {
        carrier.set(DELAYED, "true".to_owned());
    }
    if !has_own {
        global::get_text_map_propagator(|propagator| {
            propagator.inject_context(&context, &mut carrier);
        });
    }
    context
}

fn start_processing(item: &dyn Incoming) -> Context {
    let headers = item.headers();
    let mut parent = extract(headers);
    let origin = parent.span().span_context().clone();
    if headers.get(DELAYED).is_some() || headers.get(SCHEDULED).is_some() {
        // An invalid span in place of the origin would count as a parent that is not sampled.
        let baggage = parent.baggage().iter();
        let baggage = baggage.map(|(key, value)| (key.clone(), value.clone()));
        parent = Context::new().with_baggage(baggage.collect::<Baggage>());
    }
    let mut span =
        describe("process", "process", item.destination(), origin).with_kind(SpanKind::Consumer);
    let id = item
        .id()
        .map(|id| KeyValue::new("messaging.message.id", id));
    span.attributes.get_or_insert_default().extend(id);
    parent.with_span(start(span, &parent))
}

/// Describes a span, which links to `origin` if that is valid.
fn describe(
    operation: &'static str,
    operation_type: &'static str,
    destination: &RoleName,
    origin: SpanContext,
) -> SpanBuilder {
    let destination = destination.to_string();
    let template = template_for(&destination);
    let name = format!("{operation} {}", template.as_ref().unwrap_or(&destination));
    let attributes = [
        KeyValue::new("messaging.system", "rolecast"),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.operation.type", operation_type),
        KeyValue::new("messaging.destination.name", destination),
    ];
    let template = template.map(|text| KeyValue::new("messaging.destination.template", text));
    SpanBuilder::from_name(name)
        .with_links(vec![Link::with_context(origin)])
        .with_attributes(attributes.into_iter().chain(template))
}

fn start(span: SpanBuilder, parent: &Context) -> BoxedSpan {
    // A cached tracer would ignore a provider that the program sets later.
    let scope = InstrumentationScope::builder("rolecast").build();
    global::tracer_with_scope(scope).build_with_context(span, parent)
}

async fn end_after<T, E: Display>(
    work: impl Future<Output = Result<T, E>>,
    context: Context,
) -> Result<T, E> {
    let result = work.await;
    let span = context.span();
    if let Err(error) = &result {
        span.set_attribute(KeyValue::new("error.type", type_name::<E>()));
        span.set_status(Status::error(error.to_string()));
    }
    span.end();
    result
}

/// Reads the sender's context. It ignores the current one, whose trace would last as long as the receiver's loop.
fn extract(headers: &Headers) -> Context {
    global::get_text_map_propagator(|propagator| {
        propagator.extract_with_context(&Context::new(), &Received(headers))
    })
}

struct Received<'a>(&'a Headers);

impl Extractor for Received<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|(name, _)| name).collect()
    }
}

/// Adds headers where the program has left room, so that tracing fails no send.
struct Spare<'a>(&'a mut Headers);

impl Injector for Spare<'_> {
    fn set(&mut self, name: &str, value: String) {
        let bytes = self.0.encoded().len() + name.len() + value.len();
        let has_room = self.0.len() + 1 < HEADERS_MAX && bytes + GROUP_BYTES <= HEADER_BYTES_MAX;
        if has_room && !value.is_empty() && self.0.get(name).is_none() {
            // An invalid header leaves the others as they are.
            let _ = self.0.insert(name, &value);
        }
    }
}

macro_rules! incoming_message {
    ($($generic:ident)?; $message:ty) => {
        impl<$($generic)?> Incoming for $message {
            fn destination(&self) -> &RoleName {
                self.role()
            }

            fn headers(&self) -> &Headers {
                <$message>::headers(self)
            }

            fn id(&self) -> Option<String> {
                Some(<$message>::id(self).to_string())
            }
        }
    };
}
incoming_message!(; Message);
incoming_message!(; LargeMessage);
incoming_message!(T; TypedMessage<T>);

impl Incoming for Job {
    fn destination(&self) -> &RoleName {
        self.kept().map_or(self.queue(), |kept| &kept.role)
    }

    fn headers(&self) -> &Headers {
        Job::headers(self)
    }

    fn id(&self) -> Option<String> {
        self.kept().map(|kept| kept.id.clone())
    }
}

impl<T> Incoming for TypedJob<T> {
    fn destination(&self) -> &RoleName {
        self.job.destination()
    }

    fn headers(&self) -> &Headers {
        self.job.headers()
    }

    fn id(&self) -> Option<String> {
        self.job.id()
    }
}

/// The header with which a sender marks a delayed message.
const DELAYED: &str = "trace-delayed";
/// The header of a job that a schedule has made.
const SCHEDULED: &str = "scheduled-for";
/// The group of a kept message becomes one more header, of up to this size.
const GROUP_BYTES: usize = "rolecast-group".len() + 256;
