//! Request spans and W3C trace context propagation.
//!
//! Request spans are never entered. The value that lives as long as a phase of the request owns
//! that phase's span, so polling a response stream involves no tracing work. Unless a subscriber
//! enables [`SPAN_TARGET`], creating a span is one branch and its fields are not evaluated.
//!
//! Record integers as `i64`; other integer types are exported as strings. Never record prompts,
//! outputs or error messages, which may quote a prompt.
#![forbid(unsafe_code)]

use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The `tracing` target of request spans.
pub const SPAN_TARGET: &str = "starling::spans";

/// The `tracing` target of access log events.
pub const ACCESS_LOG_TARGET: &str = "starling::access";

/// Creates a request span under a W3C `traceparent`, given as `Option<&str>`. Without a valid one,
/// the span starts a new trace. The other arguments are those of [`tracing::info_span!`].
#[macro_export]
macro_rules! request_span {
    ($trace_parent:expr, $($name_and_fields:tt)+) => {{
        let span =
            ::tracing::info_span!(target: $crate::SPAN_TARGET, parent: None, $($name_and_fields)+);
        $crate::set_remote_parent(&span, $trace_parent);
        span
    }};
}

/// Creates a request span under a local `&Span`, which then stays open until the child ends.
#[macro_export]
macro_rules! child_span {
    ($parent:expr, $($name_and_fields:tt)+) => {
        ::tracing::info_span!(target: $crate::SPAN_TARGET, parent: $parent, $($name_and_fields)+)
    };
}

#[doc(hidden)]
pub fn set_remote_parent(span: &Span, trace_parent: Option<&str>) {
    if !span.is_disabled()
        && let Some(parent) = trace_parent.and_then(parse_trace_parent)
    {
        // Fails only if the subscriber does not export to OpenTelemetry.
        span.set_parent(Context::new().with_remote_span_context(parent))
            .ok();
    }
}

/// Makes `span` the parent of downstream spans. If tracing is off, `trace_parent` is unchanged, so
/// the caller's trace continues downstream.
pub fn inject_trace_parent(span: &Span, trace_parent: &mut Option<String>) {
    if span.is_disabled() {
        return;
    }
    let context = span.context();
    let span = context.span();
    if span.span_context().is_valid() {
        *trace_parent = Some(format_trace_parent(span.span_context()));
    }
}

/// Marks `span` as failed. `kind` is a low-cardinality label for `error.type`.
pub fn record_error(span: &Span, kind: &'static str) {
    span.set_attribute("error.type", kind);
    span.set_status(Status::error(""));
}

/// Renames a span. Unlike the `otel.name` field, this works after the span has children.
pub fn set_span_name(span: &Span, name: String) {
    span.context().span().update_name(name);
}

/// Returns the trace ID of a `traceparent`, as 32 hex digits.
pub fn trace_id(trace_parent: &str) -> Option<&str> {
    trace_parent.split('-').nth(1)
}

fn parse_trace_parent(text: &str) -> Option<SpanContext> {
    let mut fields = text.split('-');
    fields.next().filter(|version| *version != "ff")?;
    let trace = TraceId::from_hex(fields.next()?).ok()?;
    let span = SpanId::from_hex(fields.next()?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(fields.next()?, 16).ok()?) & TraceFlags::SAMPLED;
    let context = SpanContext::new(trace, span, flags, true, TraceState::default());
    context.is_valid().then_some(context)
}

fn format_trace_parent(context: &SpanContext) -> String {
    let flags = u8::from(context.is_sampled());
    format!(
        "00-{}-{}-{flags:02x}",
        context.trace_id(),
        context.span_id()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-00f7651916cd43dd8448eb211c80319c-00ad6b7169203331-01";

    #[test]
    fn trace_parent_round_trips() {
        for text in [SAMPLED, &SAMPLED.replace("31-01", "31-00")] {
            assert_eq!(
                format_trace_parent(&parse_trace_parent(text).unwrap()),
                text
            );
        }
    }

    #[test]
    fn invalid_trace_parent_is_ignored() {
        for text in [
            "",
            "00-ab",
            "00-00000000000000000000000000000000-00ad6b7169203331-01",
            "00-00f7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "ff-00f7651916cd43dd8448eb211c80319c-00ad6b7169203331-01",
        ] {
            assert_eq!(parse_trace_parent(text), None, "{text}");
        }
    }

    #[test]
    fn disabled_span_evaluates_no_fields_and_keeps_the_callers_context() {
        // With `tracing`'s `log` feature and no subscriber at all, fields are passed to `log`.
        let _subscriber =
            tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
        let field = || -> i64 { panic!("the field was evaluated") };
        let span = request_span!(Some(SAMPLED), "request", value = field());
        let mut trace_parent = Some(SAMPLED.to_owned());
        inject_trace_parent(&span, &mut trace_parent);
        assert_eq!(trace_parent.as_deref(), Some(SAMPLED));
    }
}
