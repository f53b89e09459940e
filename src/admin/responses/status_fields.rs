//! Flattens published statuses into the `NAME=VALUE` fields that the CLI and the dashboard show.

use std::collections::BTreeMap;

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::status::{NodeStatus, WorkerStatus};

type Fields = BTreeMap<String, String>;

pub(super) fn worker_fields(status: &WorkerStatus) -> Fields {
    let mut fields = Fields::new();
    flatten("", &json!(status), &mut fields);

    // The version has a column of its own, and the tag is shown as engines report it.
    fields.retain(|name, _| name != "model-version" && !name.starts_with("weights-tag."));
    // Only the writer reads these.
    fields.retain(|name, _| name != "probe" && name != "failed-update");
    fields.extend(
        status
            .weights_tag
            .map(|tag| ("weights-tag".to_owned(), tag.to_string())),
    );
    fields
}

pub(super) fn node_fields(status: &NodeStatus) -> Fields {
    let mut fields = Fields::new();
    flatten("", &json!(status), &mut fields);
    fields.remove("engine-group.announcement");
    fields.remove("desired-state.writer_id");
    // A list may have a hundred servers. `starling status` names those that are not served.
    fields.retain(|name, _| !name.starts_with("servers."));
    if !status.servers.is_empty() {
        fields.insert("servers".to_owned(), status.servers.len().to_string());
    }
    fields
}

/// Adds the parts of `value` that are set, and joins nested names with dots.
fn flatten(name: &str, value: &Value, fields: &mut Fields) {
    let display = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let text = match value {
        Value::Object(entries) => {
            for (key, value) in entries {
                let path = format!("{name}.{key}");
                flatten(path.trim_start_matches('.'), value, fields);
            }
            return;
        }
        Value::Null | Value::Bool(false) => return,
        Value::Number(number) if number.as_u64() == Some(0) => return,
        Value::Array(items) if items.is_empty() => return,
        Value::Array(items) => items.iter().map(display).join(","),
        Value::Bool(true) => "yes".to_owned(),
        Value::Number(_) | Value::String(_) => display(value),
    };
    fields.insert(name.to_owned(), text);
}
