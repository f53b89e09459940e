//! Paginates the input items of a stored response.

use serde_json::{Value, json};

use crate::api::translate::Result;
use crate::chat::validate::invalid_value;
use starling_response_store::ResponseId;

/// The query parameters of `GET /v1/responses/{id}/input_items`.
pub(crate) struct PageQuery {
    limit: usize,
    ascending: bool,
    /// Position of the item that precedes the page.
    after: Option<usize>,
}

impl PageQuery {
    pub(crate) fn parse(query: &str) -> Result<Self> {
        let mut page = Self {
            limit: 20,
            ascending: false,
            after: None,
        };

        // No valid value needs percent-encoding.
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            match name {
                "limit" => match value.parse() {
                    Ok(limit @ 1..=100) => page.limit = limit,
                    _ => return Err(invalid_value(name, "must be between 1 and 100")),
                },
                "order" => match value {
                    "asc" | "desc" => page.ascending = value == "asc",
                    _ => return Err(invalid_value(name, "must be \"asc\" or \"desc\"")),
                },
                "after" => match ResponseId::parse_item_id(value) {
                    Some((_, position)) => page.after = Some(position),
                    None => return Err(invalid_value(name, "must be the ID of a listed item")),
                },
                _ => {}
            }
        }

        Ok(page)
    }

    /// Builds the list object from all input items in JSON Lines format.
    pub(crate) fn select(&self, id: ResponseId, items: &[u8]) -> Value {
        let items = String::from_utf8_lossy(items);
        let mut lines: Vec<_> = items.lines().enumerate().collect();
        if self.ascending {
            lines.retain(|(position, _)| self.after.is_none_or(|after| *position > after));
        } else {
            lines.retain(|(position, _)| self.after.is_none_or(|after| *position < after));
            lines.reverse();
        }

        let page = lines.iter().take(self.limit).map(|(position, line)| {
            let mut item = Value::Object(serde_json::from_str(line).unwrap_or_default());
            // IDs that the client chose may repeat, so they cannot serve as cursors.
            item["id"] = id.item_id("item", *position).into();
            expand_shorthand(&mut item);
            item
        });
        let data: Vec<_> = page.collect();

        json!({
            "object": "list",
            "first_id": data.first().map(|item| &item["id"]),
            "last_id": data.last().map(|item| &item["id"]),
            "has_more": lines.len() > self.limit,
            "data": data,
        })
    }
}

/// Fills in the fields that a request may omit.
fn expand_shorthand(item: &mut Value) {
    for (field, default) in [("type", "message"), ("status", "completed")] {
        if item[field].is_null() {
            item[field] = default.into();
        }
    }
    if let Some(text) = item["content"].as_str() {
        item["content"] = if item["role"] == "assistant" {
            json!([{"type": "output_text", "text": text, "annotations": []}])
        } else {
            json!([{"type": "input_text", "text": text}])
        };
    }
}
