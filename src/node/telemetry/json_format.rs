//! Formats a log event as one flat JSON object with unique keys.
//!
//! `tracing_subscriber`'s own format repeats a key if an event has a field named `message`, `level`
//! or `target`, and most parsers then drop one of the values.

use std::fmt;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{JsonFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};
use tracing_subscriber::registry::{LookupSpan, SpanRef};

/// The keys that follow an event's fields.
const TRAILING_KEYS: [&str; 3] = ["target", "span", "spans"];

/// Writes a field whose name is taken as `field_NAME`.
pub(super) struct JsonFormat;

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for JsonFormat {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut timestamp = String::new();
        SystemTime.format_time(&mut Writer::new(&mut timestamp))?;

        let mut line = Line::default();
        line.set("timestamp", timestamp);
        line.set("level", event.metadata().level().as_str());
        // The macros record the text of an event before its fields, so the text keeps its key.
        event.record(&mut line);
        line.set("target", event.metadata().target());

        let scope = context.event_scope().into_iter();
        let spans = Vec::from_iter(scope.flat_map(|it| it.from_root()).map(describe_span));
        if let Some(innermost) = spans.last() {
            line.set("span", innermost.clone());
            line.set("spans", spans);
        }
        writeln!(writer, "{}", Value::Object(line.0))
    }
}

fn describe_span<S: for<'a> LookupSpan<'a>>(span: SpanRef<'_, S>) -> Value {
    let extensions = span.extensions();
    let fields = extensions.get::<FormattedFields<JsonFields>>();
    let fields = fields.and_then(|fields| serde_json::from_str(fields).ok());

    let mut line = Line(fields.unwrap_or_default());
    if let Some(value) = line.0.remove("name") {
        line.set("field_name", value);
    }
    line.set("name", span.name());
    Value::Object(line.0)
}

#[derive(Default)]
struct Line(Map<String, Value>);

impl Line {
    fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    fn add_field(&mut self, field: &Field, value: impl Into<Value>) {
        let mut key = field.name().to_owned();
        while self.0.contains_key(&key) || TRAILING_KEYS.contains(&key.as_str()) {
            key.insert_str(0, "field_");
        }
        self.0.insert(key, value.into());
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_field(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_field(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add_field(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add_field(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add_field(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add_field(field, value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_never_replaces_the_text_or_the_metadata_of_its_event() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .json()
            .event_format(JsonFormat)
            .with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            let _span = tracing::info_span!("outer", id = 7).entered();
            tracing::warn!(code = 1, message = %"cause", level = "low", target = true, "failed");
        });

        let text = std::fs::read_to_string(file.path()).unwrap();
        let mut line: Value = text.parse().unwrap();
        assert!(line["timestamp"].take().is_string());
        let span = json!({"id": 7, "name": "outer"});
        let expected = json!({
            "timestamp": null, "level": "WARN", "message": "failed", "code": 1,
            "field_message": "cause", "field_level": "low", "field_target": true,
            "target": module_path!(), "span": span, "spans": [span],
        });
        assert_eq!(line, expected);
    }
}
