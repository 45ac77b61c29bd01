//! The spans of real messages and jobs, as the SDK records them.

use std::sync::{Mutex, Once};
use std::time::Duration;

use opentelemetry::baggage::BaggageExt;
use opentelemetry::context::FutureExt;
use opentelemetry::propagation::TextMapCompositePropagator;
use opentelemetry::trace::{SpanId, SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::{BaggagePropagator, TraceContextPropagator};
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use rolecast::{HEADERS_MAX, Headers, KeptSubmit, MeshSecret, Node, NodeBuilder, Submit};
use rolecast_opentelemetry::{Incoming, Traced, in_span, set_span_templates};

const PATIENCE: Duration = Duration::from_secs(90);
const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[tokio::test]
async fn a_handler_continues_the_trace_of_its_request() {
    let node = builder().start().await.unwrap();
    let mut requests = node.subscribe("pricing").await.unwrap();
    let page = ambient().with_baggage([KeyValue::new("tenant", "acme")]);
    let asking = {
        let _current = page.clone().attach();
        let request = node.channel("pricing").request("shoes");
        tokio::spawn(request.timeout(PATIENCE).traced())
    };

    let request = requests.next().await.unwrap().unwrap();
    let handling = in_span(request, async |request| {
        tokio::task::yield_now().await;
        global::tracer("test").in_span("look up", |_| ());
        let tenant = Context::current().baggage().get("tenant").cloned();
        request.reply(tenant.unwrap().to_string()).await
    });
    tokio::spawn(handling).await.unwrap().unwrap();
    assert_eq!(asking.await.unwrap().unwrap().payload, "acme");

    let sent = span("request pricing");
    let processed = span("process pricing");
    assert_eq!(sent.parent_span_id, page.span().span_context().span_id());
    assert_eq!(processed.parent_span_id, id(&sent));
    assert_eq!(links(&processed), [id(&sent)]);
    assert_eq!(span("look up").parent_span_id, id(&processed));
    assert_eq!(sent.span_kind, SpanKind::Producer);
    assert_eq!(processed.span_kind, SpanKind::Consumer);
}

#[tokio::test]
async fn a_delayed_or_scheduled_job_links_to_its_origin() {
    let folder = tempfile::tempdir().unwrap();
    let keeper = builder().elector(1, 1).store(folder.path());
    let node = keeper.start().await.unwrap();

    let mut jobs = node.worker("remind").await.unwrap();
    let reminder = node.queue("remind").submit("x").timeout(PATIENCE);
    let reminder = reminder.keep(PATIENCE * 2).delay(Duration::from_millis(1));
    reminder.traced_with(KeptSubmit::later).await.unwrap();
    handle(jobs.next().await.unwrap()).await;
    let sent = span("submit remind");
    let processed = span("process remind");
    assert_eq!(processed.parent_span_id, SpanId::INVALID);
    assert_ne!(
        processed.span_context.trace_id(),
        sent.span_context.trace_id()
    );
    assert_eq!(links(&processed), [id(&sent)]);

    let mut jobs = node.worker("report").await.unwrap();
    let report = node.queue("report").submit("x");
    let report = report.header("scheduled-for", "17");
    let _ticket = report.header("traceparent", PARENT).later().await.unwrap();
    handle(jobs.next().await.unwrap()).await;
    let processed = span("process report");
    assert_eq!(processed.parent_span_id, SpanId::INVALID);
    assert_eq!(links(&processed)[0].to_string(), &PARENT[36..52]);
}

#[tokio::test]
async fn errors_fail_their_spans() {
    let node = builder().start().await.unwrap();
    let nobody = node.channel("nobody");
    let error = nobody.multicast("x").traced().await.unwrap_err();
    assert_eq!(span("send nobody").status, Status::error(error.to_string()));

    let mut jobs = node.worker("broken").await.unwrap();
    let job = node.queue("broken").submit("x");
    let _ticket = job.traced_with(Submit::later).await.unwrap();
    let job = jobs.next().await.unwrap();
    let failed = in_span(job, async |_| Err::<(), _>("no paper")).await;
    assert_eq!(failed, Err("no paper"));
    let processed = span("process broken");
    assert_eq!(processed.status, Status::error("no paper"));
    let error_type = KeyValue::new("error.type", "&str");
    assert!(processed.attributes.contains(&error_type));
}

#[tokio::test]
async fn the_headers_of_the_program_come_first() {
    let node = builder().start().await.unwrap();
    let mut messages = node.subscribe("own:*").await.unwrap();

    let channel = node.channel("own:context");
    let message = channel.publish("x").header("traceparent", PARENT);
    message.traced().await.unwrap();
    let message = messages.next().await.unwrap().unwrap();
    assert_eq!(message.header("traceparent"), Some(PARENT));
    let sent = span("publish own:context");
    assert_eq!(links(&sent)[0].to_string(), &PARENT[36..52]);

    let mut full = Headers::new();
    for number in 1..HEADERS_MAX {
        full.insert(&format!("h{number}"), "x").unwrap();
    }
    let channel = node.channel("own:full");
    channel.publish("x").headers(&full).traced().await.unwrap();
    let message = messages.next().await.unwrap().unwrap();
    assert_eq!(message.headers(), &full);

    // Without a context, it does not join the trace of the receiver's loop.
    handle(message).await;
    assert_eq!(span("process own:full").parent_span_id, SpanId::INVALID);
}

#[tokio::test]
async fn templates_name_the_spans() {
    let table: serde_json::Value = serde_json::from_str(include_str!("templates.json")).unwrap();
    let texts = |key: &str| {
        let list = table[key].as_array().unwrap();
        list.iter().map(|text| text.as_str().unwrap())
    };
    set_span_templates(texts("templates")).unwrap();
    for malformed in texts("malformed") {
        assert!(set_span_templates([malformed]).is_err(), "{malformed}");
    }

    let node = builder().start().await.unwrap();
    for (role, template) in table["names"].as_object().unwrap() {
        let mut messages = node.subscribe(role.as_str()).await.unwrap();
        let channel = node.channel(role.as_str());
        channel.publish("x").traced().await.unwrap();
        handle(messages.next().await.unwrap().unwrap()).await;

        let spans = SPANS.lock().unwrap();
        let is_of_role =
            |span: &&SpanData| attribute(span, "messaging.destination.name").as_ref() == Some(role);
        let mut names = Vec::new();
        for span in spans.iter().filter(is_of_role) {
            let recorded = attribute(span, "messaging.destination.template");
            assert_eq!(recorded.as_deref(), template.as_str(), "{role}");
            names.push(span.name.to_string());
        }
        let name = template.as_str().unwrap_or(role);
        let expected = [format!("publish {name}"), format!("process {name}")];
        assert_eq!(names, expected);
    }
}

static SPANS: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Recorder;

impl SpanExporter for Recorder {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        SPANS.lock().unwrap().extend(batch);
        Ok(())
    }
}

/// Installs the SDK, and describes a node that is alone.
fn builder() -> NodeBuilder {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let provider = SdkTracerProvider::builder().with_simple_exporter(Recorder);
        global::set_tracer_provider(provider.build());
        global::set_text_map_propagator(TextMapCompositePropagator::new(vec![
            Box::new(TraceContextPropagator::new()),
            Box::new(BaggagePropagator::new()),
        ]));
    });
    let builder = Node::builder().secret(MeshSecret::generate());
    builder.listen("127.0.0.1:0")
}

fn ambient() -> Context {
    Context::new().with_span(global::tracer("test").start("ambient"))
}

/// Processes an item while another span is the current one.
async fn handle(item: impl Incoming) {
    let handling = in_span(item, async |_| Ok::<(), String>(()));
    handling.with_context(ambient()).await.unwrap();
}

/// The first span of this name that has ended. Each test has names of its own.
fn span(name: &str) -> SpanData {
    let found = SPANS
        .lock()
        .unwrap()
        .iter()
        .find(|span| span.name == name)
        .cloned();
    found.unwrap_or_else(|| panic!("the span {name} has not ended"))
}

fn attribute(span: &SpanData, key: &str) -> Option<String> {
    let found = span.attributes.iter().find(|pair| pair.key.as_str() == key);
    found.map(|pair| pair.value.to_string())
}

fn id(span: &SpanData) -> SpanId {
    span.span_context.span_id()
}

fn links(span: &SpanData) -> Vec<SpanId> {
    let links = span.links.iter();
    links.map(|link| link.span_context.span_id()).collect()
}
