//! Joins adjacent text parts as a chat template would.
//!
//! vLLM hands the parts to a template that loops over them, and otherwise joins them with newlines.
//! Joining them before rendering lets a special token that spans two parts be escaped.

use itertools::Itertools;
use serde_json::{Value as Json, json};

const PROBE_TEXT: &str = "starling probe part";
/// The separator is repeated for every part of a message.
const MAX_SEPARATOR_BYTES: usize = 64;

/// How a template joins the text parts of one role.
#[derive(Debug)]
pub(super) struct TextJoiner {
    separator: String,
    trims_parts: bool,
}

impl Default for TextJoiner {
    fn default() -> Self {
        Self {
            separator: "\n".to_owned(),
            trims_parts: false,
        }
    }
}

impl TextJoiner {
    /// `render` returns the prompt for a message's content. Returns `None` unless the template
    /// writes all parts, with at most whitespace between them.
    pub(super) fn detect(render: impl FnOnce(Json) -> Option<String>) -> Option<Self> {
        let part = json!({"type": "text", "text": format!("{PROBE_TEXT}\t")});
        let prompt = render(json!([part, part]))?;
        let (_, between, _) = prompt.split(PROBE_TEXT).collect_tuple()?;

        let is_separator = between.trim().is_empty() && between.len() <= MAX_SEPARATOR_BYTES;
        is_separator.then(|| Self {
            separator: between.strip_prefix('\t').unwrap_or(between).to_owned(),
            trims_parts: !between.starts_with('\t'),
        })
    }

    /// Returns a string, or a list without adjacent texts if `parts` include media.
    pub(super) fn join(&self, parts: &[Json]) -> Json {
        let is_text = |part: &Json| part["type"] == "text";
        if parts.iter().all(is_text) {
            return self.join_texts(parts).into();
        }

        let runs = parts.chunk_by(|left, right| is_text(left) && is_text(right));
        runs.map(|run| match run {
            [part] => part.clone(),
            texts => json!({"type": "text", "text": self.join_texts(texts)}),
        })
        .collect()
    }

    fn join_texts(&self, parts: &[Json]) -> String {
        let texts = parts.iter().filter_map(|part| part["text"].as_str());
        texts
            .map(|text| if self.trims_parts { text.trim() } else { text })
            .join(&self.separator)
    }
}
