//! All spans, with their fields. They never contain an idempotency key, a subject or a payload.
//!
//! The path of this module is the target of the spans, which applications name in their filters.

use std::{sync::Once, thread, time::Duration};

use tracing::{Span, Value, field::Empty, info_span};

use crate::{clock, key::StorageKey};

/// A span that gets exactly one outcome, even if its future is dropped. The first outcome counts,
/// because subscribers show a field twice if it is recorded twice.
pub(crate) struct OutcomeSpan {
    span: Span,
    outcome: Once,
}

impl OutcomeSpan {
    /// `route` is `None` for an RPC and for `once`.
    pub(crate) fn request(id: &StorageKey, handler: &str, route: Option<&str>) -> Self {
        Self::new(info_span!(
            "idempotency.request",
            idempotency.id = %id,
            idempotency.handler = handler,
            http.route = route,
            idempotency.wait_ms = Empty,
            idempotency.outcome = Empty,
            idempotency.reason = Empty,
        ))
    }

    /// An attempt of the worker, which belongs to no request.
    pub(crate) fn workflow(id: &StorageKey, name: &str) -> Self {
        Self::new(info_span!(
            parent: None,
            "idempotency.workflow",
            idempotency.id = %id,
            idempotency.workflow = name,
            idempotency.outcome = Empty,
            idempotency.reason = Empty,
            otel.status_code = Empty,
        ))
    }

    pub(crate) fn step(request: &Span, name: &str) -> Self {
        Self::new(info_span!(
            parent: request,
            "idempotency.step",
            idempotency.step = name,
            idempotency.outcome = Empty,
            idempotency.reason = Empty,
            otel.status_code = Empty,
        ))
    }

    #[cfg(feature = "messages")]
    pub(crate) fn delivery(consumer: &str, message_id: &str, event_type: &str) -> Self {
        Self::new(info_span!(
            "idempotency.delivery",
            messaging.consumer.group.name = consumer,
            messaging.message.id = message_id,
            idempotency.event_type = event_type,
            idempotency.outcome = Empty,
            idempotency.reason = Empty,
            otel.kind = "consumer",
            otel.status_code = Empty,
        ))
    }

    fn new(span: Span) -> Self {
        Self {
            span,
            outcome: Once::new(),
        }
    }

    /// The span stays open until the last handle is dropped.
    pub(crate) fn handle(&self) -> Span {
        self.span.clone()
    }

    /// Records that the handler of a request runs, and returns the span for that handler.
    ///
    /// A handler enters the span of its request only if it has no other span. Otherwise
    /// `Span::current().record(..)` in the handler would miss the span of the application.
    pub(crate) fn record_run(&self, is_guarded: bool) -> Span {
        self.record(if is_guarded { "executed" } else { "unguarded" });
        if !self.span.is_disabled() && Span::current().is_disabled() {
            self.handle()
        } else {
            Span::none()
        }
    }

    pub(crate) fn record(&self, outcome: &'static str) {
        self.record_with(outcome, || {});
    }

    pub(crate) fn record_rejection(&self, problem: &'static str) {
        self.record_with("rejected", || {
            self.span.record("idempotency.reason", problem);
        });
    }

    pub(crate) fn record_failure(&self, reason: impl Value) {
        self.record_with("failed", || {
            self.span.record("idempotency.reason", reason);
            self.span.record("otel.status_code", "error");
        });
    }

    fn record_with(&self, outcome: &'static str, record_details: impl FnOnce()) {
        if self.span.is_disabled() {
            return;
        }
        self.outcome.call_once_force(|_| {
            self.span.record("idempotency.outcome", outcome);
            record_details();
        });
    }
}

impl Drop for OutcomeSpan {
    fn drop(&mut self) {
        // `tracing-opentelemetry` takes the last exit from a span as its end.
        let _entered = self.span.enter();
        if thread::panicking() {
            self.record_failure("Panic");
        } else {
            self.record("cancelled");
        }
    }
}

/// Returns the current span, unless it is one of this module.
#[cfg(feature = "workflow")]
pub(crate) fn application_span() -> Span {
    let current = Span::current();
    match current.metadata() {
        Some(metadata) if metadata.target() == module_path!() => Span::none(),
        _ => current,
    }
}

/// Records how long a request has waited for another request with its key.
pub(crate) fn record_wait(request: &Span, wait: Duration) {
    request.record("idempotency.wait_ms", clock::to_millis(wait));
}
