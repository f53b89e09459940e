//! Neutralizes the [control tokens](starling_protocol::control_tokens) in a chat that an engine
//! will tokenize.

use std::sync::{Arc, LazyLock};

use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::control_tokens::{ControlTokens, WORD_JOINER};

use super::ModelTokenizer;
use super::special_tokens::{any_string, for_each_string};

static COMMON_TOKENS: LazyLock<ControlTokens> = LazyLock::new(ControlTokens::common);

/// Rewrites the text of one request.
#[derive(Debug, Default)]
pub(crate) struct Neutralizer {
    /// `None` if only the engine has the tokenizer.
    tokenizer: Option<Arc<ModelTokenizer>>,
    has_changed_text: bool,
}

impl Neutralizer {
    pub(crate) fn new(tokenizer: Option<Arc<ModelTokenizer>>) -> Self {
        Self {
            tokenizer,
            has_changed_text: false,
        }
    }

    /// Neutralizes every string and key. Returns whether one has changed.
    pub(crate) fn neutralize(&mut self, value: &mut Value) -> bool {
        let tokens = self.tokens();
        if !any_string(value, &|text| tokens.occur_in(text)) {
            return false;
        }

        for_each_string(value, &mut |text| {
            tokens.neutralize(text);
        });
        self.has_changed_text = true;
        true
    }

    /// Neutralizes a normalized message, except for its media.
    pub(crate) fn neutralize_message(&mut self, message: &mut Value) {
        for (name, value) in message.as_object_mut().into_iter().flatten() {
            match (name.as_str(), value) {
                ("content", Value::Array(parts)) => self.neutralize_parts(parts),
                ("tool_calls", Value::Array(calls)) => {
                    calls.iter_mut().for_each(|call| self.neutralize_call(call));
                }
                (_, value) => {
                    self.neutralize(value);
                }
            }
        }
    }

    /// Gives a prompt that was rendered from neutralized text the client's text again, still without
    /// control tokens, by removing the tokens that spell word joiners.
    pub(crate) fn restore(&self, prompt: &mut Vec<TokenId>) {
        let Some(tokenizer) = self.tokenizer.as_ref().filter(|_| self.has_changed_text) else {
            return;
        };

        let mut held = Vec::new();
        let mut missing = WORD_JOINER.as_bytes();
        for id in std::mem::take(prompt) {
            let bytes = tokenizer.decoder().token_bytes(id);
            held.push(id);
            match missing.strip_prefix(&*bytes).filter(|_| !bytes.is_empty()) {
                Some([]) => held.clear(),
                Some(rest) => {
                    missing = rest;
                    continue;
                }
                None => prompt.append(&mut held),
            }
            missing = WORD_JOINER.as_bytes();
        }
        prompt.append(&mut held);
    }

    fn tokens(&self) -> &ControlTokens {
        match &self.tokenizer {
            Some(tokenizer) => tokenizer.control_tokens(),
            None => &COMMON_TOKENS,
        }
    }

    fn neutralize_parts(&mut self, parts: &mut [Value]) {
        let texts = parts.iter_mut().filter_map(|part| part.get_mut("text"));
        let mut texts: Vec<_> = texts.collect();
        for text in &mut texts {
            self.neutralize(text);
        }
        if texts.len() < 2 {
            return;
        }

        // A template may trim the parts and join them, which completes a token that spans several.
        let trimmed = texts.iter().filter_map(|text| text.as_str()).map(str::trim);
        if self.tokens().occur_in(&trimmed.collect::<String>()) {
            self.has_changed_text = true;
            for text in texts {
                if let Value::String(text) = text {
                    text.insert_str(text.trim_end().len(), WORD_JOINER);
                }
            }
        }
    }

    fn neutralize_call(&mut self, call: &mut Value) {
        // The engine parses arguments that are a string, and so undoes escapes such as `\u003c`.
        if let Some(arguments) = call.pointer_mut("/function/arguments")
            && let Some(text) = arguments.as_str().filter(|text| text.contains('\\'))
            && let Ok(mut parsed) = text.parse::<Value>()
            && self.neutralize(&mut parsed)
        {
            *arguments = parsed.to_string().into();
        }
        self.neutralize(call);
    }
}
