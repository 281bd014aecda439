//! Carries the trace context of OpenTelemetry in the headers of a message.

use std::collections::HashMap;

use opentelemetry::{Context, global::get_text_map_propagator, trace::TraceContextExt as _};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use super::message::{MAX_NAME_LENGTH, Message};

/// For all headers of a trace context together. Brokers limit the size of the headers.
const MAX_CONTEXT_BYTES: usize = 8192;

/// Returns the headers of the message, followed by those of the current trace context. A message
/// that has a trace context already keeps it.
pub(super) fn headers_with_context(message: &Message) -> Vec<(String, String)> {
    let mut headers = message.headers.clone();
    if extract(message).is_some() {
        return headers;
    }
    let context = current_context();
    let mut injected = HashMap::new();
    get_text_map_propagator(|propagator| propagator.inject_context(&context, &mut injected));
    let mut injected = Vec::from_iter(injected);
    // Short headers come first, so that a large `baggage` cannot displace `traceparent`.
    injected.sort_by_key(|(_, value)| value.len());

    let mut bytes = 0;
    for (name, value) in injected {
        if value.is_empty()
            || headers
                .iter()
                .any(|(own, _)| own.eq_ignore_ascii_case(&name))
        {
            continue;
        }
        bytes += name.len() + value.len();
        // A client can choose `tracestate` and `baggage`. They must not make a broker reject the
        // event after its transaction has committed.
        if bytes <= MAX_CONTEXT_BYTES && is_portable(&name, &value) {
            headers.push((name, value));
        } else {
            tracing::warn!(
                header = name,
                "the {message} is stored without a header of its trace context, because the \
                 header is malformed or too large: check where this context comes from"
            );
        }
    }
    headers
}

/// Makes `span` a child of the span that has published the message. Call it before `span` is
/// entered.
pub(super) fn set_parent(span: &Span, message: &Message) {
    if !span.is_disabled()
        && let Some(context) = extract(message)
    {
        // This fails only if the application does not export the span.
        span.set_parent(context).ok();
    }
}

fn current_context() -> Context {
    let context = Context::current();
    if has_trace(&context) {
        return context;
    }
    // The application may have turned off the context activation of `tracing-opentelemetry`.
    Span::current().context()
}

fn extract(message: &Message) -> Option<Context> {
    let headers: HashMap<_, _> = message
        .headers
        .iter()
        .map(|(name, value)| (name.to_lowercase(), value.clone()))
        .collect();
    let context = get_text_map_propagator(|propagator| {
        propagator.extract_with_context(&Context::new(), &headers)
    });
    Some(context).filter(has_trace)
}

fn has_trace(context: &Context) -> bool {
    context.span().span_context().is_valid()
}

/// True if both RabbitMQ and NATS can carry the header.
fn is_portable(name: &str, value: &str) -> bool {
    (1..=MAX_NAME_LENGTH).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b':')
        && value == value.trim()
        && !value.contains(char::is_control)
}
