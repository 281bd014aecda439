//! Collects the exported spans. All tests share one subscriber, and each test has its own trace.

use std::{sync::Once, time::Duration};

use idempotent_tests::http::until;
use opentelemetry::{
    Context, global,
    propagation::TextMapCompositePropagator,
    trace::{TraceContextExt as _, TraceId, TracerProvider as _},
};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    propagation::{BaggagePropagator, TraceContextPropagator},
    trace::{self, SdkTracerProvider, SpanData, SpanProcessor},
};
use parking_lot::Mutex;
use tracing::{Instrument as _, field::Empty, info_span, level_filters::LevelFilter};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::layer::SubscriberExt as _;

pub(crate) const SERVER: &str = "server";
pub(crate) const REQUEST: &str = "idempotency.request";

static ENDED: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Collector;

impl SpanProcessor for Collector {
    fn on_start(&self, _: &mut trace::Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        ENDED.lock().push(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

pub(crate) fn install_subscriber() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        global::set_text_map_propagator(TextMapCompositePropagator::new(vec![
            Box::new(TraceContextPropagator::new()),
            Box::new(BaggagePropagator::new()),
        ]));
        let provider = SdkTracerProvider::builder()
            .with_span_processor(Collector)
            .build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("tests"));
        let subscriber = tracing_subscriber::registry()
            .with(layer)
            .with(LevelFilter::INFO);
        tracing::subscriber::set_global_default(subscriber).unwrap();
    });
}

pub(crate) struct Trace(pub(crate) TraceId);

impl Trace {
    /// Runs `work` in a root span, as `TraceLayer` does.
    pub(crate) async fn of(work: impl Future) -> Self {
        install_subscriber();
        let span = info_span!(SERVER, customer = Empty);
        let id = span.context().span().span_context().trace_id();
        Box::pin(work).instrument(span).await;
        Self(id)
    }

    /// Waits for a span with this name and field in any trace, and returns that trace.
    pub(crate) async fn with(name: &str, attribute: &str, value: &str) -> Self {
        let find = || {
            let ended = ENDED.lock();
            let mut spans = ended.iter();
            let span = spans.find(|span| span.name == name && field(span, attribute) == value)?;
            Some(Self(span.span_context.trace_id()))
        };
        until(|| find().is_some()).await;
        find().unwrap()
    }

    /// Waits until exactly `N` spans with this name have ended. Returns them in the order of their
    /// start.
    pub(crate) async fn spans<const N: usize>(&self, name: &str) -> [SpanData; N] {
        let matches = |span: &SpanData| span.span_context.trace_id() == self.0 && span.name == name;
        until(|| ENDED.lock().iter().filter(|span| matches(span)).count() >= N).await;
        let mut spans = ENDED.lock().clone();
        spans.retain(matches);
        spans.sort_by_key(|span| span.start_time);
        spans.try_into().unwrap()
    }
}

/// All values of the attribute, so that a test notices a duplicate.
pub(crate) fn field(span: &SpanData, name: &str) -> String {
    let attributes = span
        .attributes
        .iter()
        .filter(|pair| pair.key.as_str() == name);
    attributes.map(|pair| pair.value.as_str()).collect()
}

/// The outcome, followed by its reason.
pub(crate) fn outcome(span: &SpanData) -> String {
    let words = ["idempotency.outcome", "idempotency.reason"].map(|name| field(span, name));
    words.join(" ").trim().to_owned()
}

#[track_caller]
pub(crate) fn assert_child(child: &SpanData, parent: &SpanData) {
    assert_eq!(child.parent_span_id, parent.span_context.span_id());
}
