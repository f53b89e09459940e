//! Applies `add_special_tokens` and `truncate_prompt_tokens` to a tokenized prompt.

use starling_ids::TokenId;

/// Text that need not fit the context is tokenized as if the context had at least this length.
const MIN_OVERSIZE_TOKENS: usize = 128 << 10;

/// Returns the tokenization limit for text that may be longer than the context.
pub fn max_tokenize_len(context_length: usize) -> usize {
    context_length.max(MIN_OVERSIZE_TOKENS)
}

/// The length that a prompt is truncated to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Truncation {
    /// A positive number of tokens.
    ToLength(usize),
    /// The context length minus the output limit.
    ToContext,
}

/// Where tokens are removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TruncationSide {
    /// At the start, but after a BOS token that the tokenizer added.
    #[default]
    AfterBos,
    /// At the start.
    Left,
    /// At the end.
    Right,
}

/// Changes to a prompt after tokenization.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptOptions {
    /// Whether to add the BOS token. By default, only text completions do.
    pub add_special_tokens: Option<bool>,
    /// `None` leaves long prompts to be rejected.
    pub truncation: Option<Truncation>,
    /// Applies only with `truncation`.
    pub side: TruncationSide,
}

/// The tokens of a prompt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptTokens {
    /// Token IDs.
    pub ids: Vec<TokenId>,
    /// Whether the first token is a BOS token that is not part of the client's text.
    pub has_added_bos: bool,
    /// Whether tokens were removed.
    pub is_truncated: bool,
}

impl From<Vec<TokenId>> for PromptTokens {
    fn from(ids: Vec<TokenId>) -> Self {
        Self {
            ids,
            ..Self::default()
        }
    }
}

impl PromptOptions {
    /// Returns the length beyond which tokenization may give up.
    pub fn tokenization_limit(&self, context_length: usize) -> usize {
        self.truncation
            .map_or(context_length, |_| max_tokenize_len(context_length))
    }

    /// Applies `add_special_tokens` to an encoded text prompt, which starts with `bos`.
    pub fn text_tokens(&self, ids: Vec<TokenId>, bos: Option<TokenId>) -> PromptTokens {
        let mut prompt = PromptTokens::from(ids);
        if self.add_special_tokens != Some(false) {
            prompt.has_added_bos = bos.is_some();
        } else if bos.is_some() {
            prompt.ids.remove(0);
        }
        prompt
    }

    /// Applies `add_special_tokens` to an encoded conversation.
    pub fn chat_tokens(&self, ids: Vec<TokenId>, bos: Option<TokenId>) -> PromptTokens {
        let mut prompt = PromptTokens::from(ids);
        if let (Some(true), Some(bos)) = (self.add_special_tokens, bos) {
            prompt.ids.insert(0, bos);
            prompt.has_added_bos = true;
        }
        prompt
    }

    /// Truncates `prompt` if requested. `available` is the context length minus the output limit.
    pub fn truncate(&self, prompt: &mut PromptTokens, available: usize) {
        let length = match self.truncation {
            None => return,
            Some(Truncation::ToLength(length)) => length,
            Some(Truncation::ToContext) => available.max(1),
        };
        let excess = prompt.ids.len().saturating_sub(length);
        if excess == 0 {
            return;
        }
        let start = match self.side {
            TruncationSide::AfterBos => usize::from(prompt.has_added_bos),
            TruncationSide::Left => 0,
            TruncationSide::Right => length,
        };
        prompt.ids.drain(start..start + excess);
        prompt.ids.shrink_to_fit();
        prompt.has_added_bos &= start > 0;
        prompt.is_truncated = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_truncation_keeps_the_added_bos_token() {
        for (side, add_special_tokens, expected) in [
            (TruncationSide::AfterBos, None, [0, 3]),
            (TruncationSide::AfterBos, Some(false), [2, 3]),
            (TruncationSide::Left, None, [2, 3]),
            (TruncationSide::Right, None, [0, 1]),
            (TruncationSide::Right, Some(false), [1, 2]),
        ] {
            let options = PromptOptions {
                add_special_tokens,
                truncation: Some(Truncation::ToContext),
                side,
            };
            let mut prompt = options.text_tokens(vec![0, 1, 2, 3], Some(0));
            options.truncate(&mut prompt, 2);
            assert_eq!(prompt.ids, expected);
            assert_eq!(prompt.has_added_bos, expected[0] == 0);
        }
    }
}
