//! One answer's way through its guide: which tokens may come next.
//!
//! Called by the sampler's `Chooser`. A function of the answer's tokens alone. The library keeps what it learns of a guide's
//! expressions for all answers that follow it, up to a bound; when that is reached, or another answer broke it, it is forgotten and
//! the answer is followed again from its beginning. Never: chooses.

use std::fmt;
use std::sync::Arc;

use llguidance::Matcher;
use llguidance::toktrie::SimpleVob;
use starling_ids::TokenId;

use super::grammar_cache::Compiled;
use super::grammar_cache::reason;
use starling_protocol::structured_output::GuideError;

/// An answer of an engine that computes nothing begins to bring things to an end after so many tokens.
const TALK: usize = 48;

/// See the module.
#[derive(Clone)]
pub struct Course {
    compiled: Arc<Compiled>,
    matcher: Matcher,
    said: Vec<TokenId>,
    /// What may come next, as of the last [`Course::look`].
    next: SimpleVob,
}

impl fmt::Debug for Course {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Course({} tokens, {} may follow)", self.said.len(), self.next.num_set())
    }
}

impl Course {
    pub(super) fn new(compiled: Arc<Compiled>, said: &[TokenId]) -> Result<Self, GuideError> {
        let matcher = compiled.matcher();
        let mut course = Self { compiled, matcher, said: Vec::new(), next: SimpleVob::new() };
        said.iter().for_each(|token| course.accept(*token));
        course.look(&[]).map_err(|error| match said {
            [] => error,
            _ => GuideError::Wrong(format!("the answer so far does not follow it: {error}")),
        })?;
        Ok(course)
    }

    /// Takes note of a token.
    pub fn accept(&mut self, token: TokenId) {
        self.said.push(token);
        if !self.matcher.is_stopped() {
            // What went wrong is seen by the next look.
            self.matcher.consume_token(token).ok();
        }
    }

    /// Finds what may come next. An answer that may end may go on with an end token, a complete one must. Tokens of `held` may
    /// not, unless nothing else can.
    ///
    /// # Errors
    /// The answer does not follow the guide, or the guide takes too much work from here on.
    pub fn look(&mut self, held: &[TokenId]) -> Result<(), GuideError> {
        let next = self.matcher.compute_mask_or_eos();
        self.next = match next {
            Ok(next) => next,
            Err(_) => self.again()?,
        };
        let held: Vec<TokenId> = held.iter().copied().filter(|token| self.allows(*token)).collect();
        held.iter().for_each(|token| self.next.disallow_token(*token));
        if self.next.is_zero() {
            held.iter().for_each(|token| self.next.allow_token(*token));
        }
        Ok(())
    }

    /// Follows the answer from its beginning, with nothing learnt.
    fn again(&mut self) -> Result<SimpleVob, GuideError> {
        self.matcher = self.compiled.renew();
        let followed = self.matcher.consume_tokens(&self.said).and_then(|()| self.matcher.compute_mask_or_eos());
        followed.map_err(|error| reason(&error))
    }

    /// Whether a token may come next.
    #[must_use]
    pub fn allows(&self, token: TokenId) -> bool {
        (token as usize) < self.next.len() && self.next.is_allowed(token)
    }

    /// Makes the tokens impossible that may not come next.
    pub fn apply(&self, logits: &mut [f32]) {
        let words = self.next.as_slice().iter().copied().chain(std::iter::repeat(0));
        for (logits, word) in logits.chunks_mut(u32::BITS as usize).zip(words) {
            match word {
                0 => logits.fill(f32::NEG_INFINITY),
                u32::MAX => {}
                _ => {
                    let barred = logits.iter_mut().enumerate().filter(|(bit, _)| word >> bit & 1 == 0);
                    barred.for_each(|(_, logit)| *logit = f32::NEG_INFINITY);
                }
            }
        }
    }

    /// What an engine says that computes nothing and would say `own`: words where there is room for them, and what brings the
    /// answer to its end after [`TALK`] tokens.
    #[must_use]
    pub fn plain(&self, own: TokenId) -> TokenId {
        let Ok(environment) = self.matcher.tok_env() else { return own };
        let trie = environment.tok_trie();
        let text = |token: TokenId| trie.token(token);
        if self.allows(own) && !text(own).starts_with(b" ") {
            return own;
        }
        let (early, own_allowed) = (self.said.len() < TALK, self.allows(own).then_some(own));
        let sign = |sign: &[u8]| trie.token_id_at_bytes(sign).filter(|token| self.allows(*token));
        let end = || trie.eos_tokens().iter().copied().find(|token| self.allows(*token));
        let next = if early {
            sign(b"\"").or_else(|| sign(b",")).or(own_allowed).or_else(end)
        } else {
            // Any letter may come inside a text, and there a bracket ends nothing.
            let inside = sign(b"q").is_some();
            let closes = || [b"}", b"]", b","].into_iter().find_map(|text| sign(text)).filter(|_| !inside);
            end().or_else(|| sign(b"\"")).or_else(closes).or(own_allowed)
        };
        // Anything that says something: the first after its own.
        let blank = |token: TokenId| text(token).iter().all(u8::is_ascii_whitespace);
        let closes = |token: TokenId| early && matches!(text(token).first(), Some(b'}' | b']'));
        next.or_else(|| self.first_from(own, |token| !blank(token) && !closes(token)))
            .or_else(|| self.first_from(own, |token| !blank(token)))
            .or_else(|| self.first_from(own, |_| true))
            .unwrap_or(own)
    }

    /// The first token from `own` on, and round again, that may come next and fits.
    fn first_from(&self, own: TokenId, fits: impl Fn(TokenId) -> bool) -> Option<TokenId> {
        let next = || self.next.iter().filter(|token| fits(*token));
        next().find(|token| *token >= own).or_else(|| next().next())
    }
}
