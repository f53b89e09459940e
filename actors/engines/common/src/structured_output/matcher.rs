//! Per-sequence grammar matching and token masks.
//!
//! Sequences with the same grammar share llguidance's bounded lexer tables. If those overflow or
//! another sequence leaves them in an error state, the matcher resets them and replays its output.

use std::sync::Arc;

use llguidance::Matcher;
use llguidance::toktrie::SimpleVob;
use starling_ids::TokenId;
use starling_protocol::structured_output::StructuredOutputError;
use starling_protocol::structured_output::recognizer::to_client_error;

use super::grammar_cache::CompiledGrammar;

/// Output length after which `simulate_token` starts closing open JSON strings, arrays and objects.
const SIMULATED_OUTPUT_TOKENS: usize = 48;

/// Tracks a sequence's position in a grammar and the tokens allowed next.
#[derive(Clone, derive_more::Debug)]
#[debug("GrammarMatcher({} tokens, {} allowed)", output.len(), mask.num_set())]
pub struct GrammarMatcher {
    compiled: Arc<CompiledGrammar>,
    matcher: Matcher,
    output: Vec<TokenId>,
    /// Allowed tokens as of the last [`Self::update_mask`].
    mask: SimpleVob,
}

impl GrammarMatcher {
    pub(super) fn new(
        compiled: Arc<CompiledGrammar>,
        output: &[TokenId],
    ) -> Result<Self, StructuredOutputError> {
        let matcher = compiled.matcher();
        let mut this = Self {
            compiled,
            matcher,
            output: Vec::new(),
            mask: SimpleVob::new(),
        };
        output.iter().for_each(|token| this.accept(*token));
        this.update_mask(&[]).map_err(|error| match output {
            [] => error,
            _ => StructuredOutputError::Invalid(format!(
                "resumed output does not match the grammar: {error}"
            )),
        })?;
        Ok(this)
    }

    /// Advances the matcher by one token.
    pub fn accept(&mut self, token: TokenId) {
        self.output.push(token);
        if !self.matcher.is_stopped() {
            // The next `update_mask` reports any error.
            self.matcher.consume_token(token).ok();
        }
    }

    /// Computes the allowed next tokens. EOS is allowed in accepting states. `suppressed` tokens
    /// are masked unless no other token is allowed.
    ///
    /// # Errors
    /// Fails if the output violates the grammar or a parser limit is exceeded.
    pub fn update_mask(&mut self, suppressed: &[TokenId]) -> Result<(), StructuredOutputError> {
        let mask = self.matcher.compute_mask_or_eos();
        self.mask = mask.or_else(|_| self.reset_and_replay())?;
        let suppressed: Vec<TokenId> = suppressed
            .iter()
            .copied()
            .filter(|token| self.allows(*token))
            .collect();
        suppressed
            .iter()
            .for_each(|token| self.mask.disallow_token(*token));
        if self.mask.is_zero() {
            suppressed
                .iter()
                .for_each(|token| self.mask.allow_token(*token));
        }
        Ok(())
    }

    fn reset_and_replay(&mut self) -> Result<SimpleVob, StructuredOutputError> {
        self.matcher = self.compiled.reset();
        self.matcher
            .consume_tokens(&self.output)
            .and_then(|()| self.matcher.compute_mask_or_eos())
            .map_err(|error| to_client_error(&error))
    }

    /// Whether a token may come next.
    pub fn allows(&self, token: TokenId) -> bool {
        (token as usize) < self.mask.len() && self.mask.is_allowed(token)
    }

    /// Sets the logits of disallowed tokens to -∞.
    pub fn apply(&self, logits: &mut [f32]) {
        let mask_chunks = self.mask.as_slice().iter().chain(std::iter::repeat(&0));
        for (logits, &bits) in logits.chunks_mut(u32::BITS as usize).zip(mask_chunks) {
            match bits {
                0 => logits.fill(f32::NEG_INFINITY),
                u32::MAX => {}
                _ => {
                    let masked = logits
                        .iter_mut()
                        .enumerate()
                        .filter(|(bit, _)| bits >> bit & 1 == 0);
                    masked.for_each(|(_, logit)| *logit = f32::NEG_INFINITY);
                }
            }
        }
    }

    /// Picks an allowed token for a simulated engine. Prefers `proposed`, and steers toward
    /// completion once the output is long enough.
    pub fn simulate_token(&self, proposed: TokenId) -> TokenId {
        let Ok(environment) = self.matcher.tok_env() else {
            return proposed;
        };
        let trie = environment.tok_trie();
        let text = |token: TokenId| trie.token(token);
        if self.allows(proposed) && !text(proposed).starts_with(b" ") {
            return proposed;
        }

        let keep_open = self.output.len() < SIMULATED_OUTPUT_TOKENS;
        let allowed_proposal = self.allows(proposed).then_some(proposed);
        let allowed_token = |bytes: &[u8]| {
            trie.token_id_at_bytes(bytes)
                .filter(|token| self.allows(*token))
        };
        let eos = || {
            trie.eos_tokens()
                .iter()
                .copied()
                .find(|token| self.allows(*token))
        };

        let preferred = if keep_open {
            allowed_token(b"\"")
                .or_else(|| allowed_token(b","))
                .or(allowed_proposal)
                .or_else(eos)
        } else {
            // JSON allows the letter `q` only inside a string, where a bracket or comma would be
            // plain text and would not end anything.
            let in_string = allowed_token(b"q").is_some();
            let closing_token = || {
                [b"}", b"]", b","]
                    .into_iter()
                    .find_map(|text| allowed_token(text))
                    .filter(|_| !in_string)
            };
            eos()
                .or_else(|| allowed_token(b"\""))
                .or_else(closing_token)
                .or(allowed_proposal)
        };

        // Fall back to the next allowed token, preferring non-whitespace.
        let is_blank = |token: TokenId| text(token).iter().all(u8::is_ascii_whitespace);
        let closes_early =
            |token: TokenId| keep_open && matches!(text(token).first(), Some(b'}' | b']'));
        preferred
            .or_else(|| {
                self.first_allowed_from(proposed, |token| !is_blank(token) && !closes_early(token))
            })
            .or_else(|| self.first_allowed_from(proposed, |token| !is_blank(token)))
            .or_else(|| self.first_allowed_from(proposed, |_| true))
            .unwrap_or(proposed)
    }

    /// Returns the first allowed token at or after `proposed` that satisfies `predicate`, wrapping
    /// around.
    fn first_allowed_from(
        &self,
        proposed: TokenId,
        predicate: impl Fn(TokenId) -> bool,
    ) -> Option<TokenId> {
        let candidates = || self.mask.iter().filter(|token| predicate(*token));
        candidates()
            .find(|token| *token >= proposed)
            .or_else(|| candidates().next())
    }
}
