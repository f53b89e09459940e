//! Learns the tokens to which an engine expands a media item, and applies them to a prompt.
//!
//! The gateway and the engine both tokenize a short conversation around the item. The results must
//! differ in nothing but the placeholder, which also confirms that both render the template alike.

use itertools::Itertools;
use serde_json::{Value, json};
use starling_ids::TokenId;
use starling_protocol::media::{MARKED_TOKENS, Media, MediaItem, Modality};

use crate::chat::render::{Conversation, EncodeOptions, ModelTokenizer, WorkBudget};

/// What an engine makes of one media item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expansion {
    pub(crate) placeholder: TokenId,
    pub(crate) tokens: Vec<TokenId>,
}

/// Returns the probe conversation that starts with `parts`.
pub(crate) fn probe_messages(mut parts: Vec<Value>) -> Vec<Value> {
    parts.push(json!({"type": "text", "text": "What is this?"}));
    let mut first = json!({"role": "user"});
    first["content"] = parts.into();

    vec![
        first,
        json!({"role": "assistant", "content": "A test."}),
        json!({"role": "user", "content": "Go on."}),
    ]
}

/// The gateway's prompt for the probe conversation.
#[derive(Debug)]
pub(crate) struct ProbePrompt {
    ids: Vec<TokenId>,
    /// The positions of the added tokens that the template writes only for media.
    candidates: Vec<usize>,
}

impl ProbePrompt {
    /// Returns `None` if the template writes no placeholder for `modality`.
    pub(crate) fn render(
        tokenizer: &ModelTokenizer,
        modality: Modality,
        unix_s: i64,
        budget: &WorkBudget,
    ) -> Option<Self> {
        let encode = |parts| {
            let conversation = Conversation {
                messages: probe_messages(parts),
                ..Conversation::default()
            };
            let format = tokenizer.parsers().prompt_tool_format(None);
            let options = EncodeOptions {
                context_length: u32::MAX as usize,
                cache_salt: None,
                budget: budget.clone(),
            };
            tokenizer.encode_chat(conversation, format, unix_s, &options)
        };
        let text_ids = encode(Vec::new()).ok()?.ids;
        let part = json!({"type": modality.to_string()});
        let ids = encode(vec![part]).ok()?.ids;

        let is_candidate = |id: &TokenId| tokenizer.is_added_token(*id) && !text_ids.contains(id);
        let candidates: Vec<_> = ids.iter().positions(is_candidate).collect();
        (!candidates.is_empty()).then_some(Self { ids, candidates })
    }

    /// Returns the expansion that turns this prompt into the engine's, if there is one.
    pub(crate) fn find_expansion(&self, engine_ids: &[TokenId]) -> Option<Expansion> {
        let expansions = self.candidates.iter().filter_map(|&position| {
            let tokens = engine_ids
                .strip_prefix(&self.ids[..position])?
                .strip_suffix(&self.ids[position + 1..])?;
            (tokens.len() >= MARKED_TOKENS).then(|| Expansion {
                placeholder: self.ids[position],
                tokens: tokens.to_vec(),
            })
        });

        // The delimiters around a placeholder fit too, but the engine does not repeat them.
        expansions.max_by_key(|expansion| {
            let tokens = expansion.tokens.iter();
            tokens.filter(|id| **id == expansion.placeholder).count()
        })
    }
}

/// The media of one conversation, in order.
#[derive(Debug, Default)]
pub(crate) struct PromptMedia(pub(crate) Vec<(Media, Expansion)>);

impl PromptMedia {
    /// Replaces the placeholders in `ids`. Returns `None` unless there is exactly one per item.
    pub(crate) fn expand(self, ids: &mut Vec<TokenId>) -> Option<Vec<MediaItem>> {
        let mut items = Vec::new();
        if self.0.is_empty() {
            return Some(items);
        }

        let placeholders = self.0.iter().map(|(_, expansion)| expansion.placeholder);
        let placeholders: Vec<_> = placeholders.unique().collect();
        let mut remaining = self.0.into_iter();
        for id in std::mem::take(ids) {
            if !placeholders.contains(&id) {
                ids.push(id);
                continue;
            }

            let (media, expansion) = remaining
                .next()
                .filter(|(_, next)| next.placeholder == id)?;
            items.push(MediaItem {
                media,
                placeholder: id,
                span: ids.len()..ids.len() + expansion.tokens.len(),
            });
            ids.extend(expansion.tokens);
        }
        remaining.next().is_none().then_some(items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(engine_ids: &[TokenId]) -> Option<(TokenId, Vec<TokenId>)> {
        let prompt = ProbePrompt {
            ids: vec![1, 7, 8, 9, 2],
            candidates: vec![1, 2, 3],
        };
        let expansion = prompt.find_expansion(engine_ids)?;
        Some((expansion.placeholder, expansion.tokens))
    }

    #[test]
    fn placeholder_is_told_from_its_delimiters() {
        assert_eq!(find(&[1, 7, 8, 8, 8, 8, 9, 2]), Some((8, vec![8; 4])));
    }

    #[test]
    fn prompt_that_differs_elsewhere_has_no_expansion() {
        assert_eq!(find(&[0, 1, 7, 8, 8, 8, 8, 9, 2]), None);
        assert_eq!(find(&[1, 7, 8, 8, 8, 8, 9, 3]), None);
        assert_eq!(find(&[1, 7, 8, 9, 2]), None);
    }
}
