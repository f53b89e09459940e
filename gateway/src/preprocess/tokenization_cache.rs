//! The tokens of texts that were there before: a conversation brings all its turns again with each new one.
//!
//! Called by a model for the text between two control tokens, which is encoded by itself, so its tokens are the same
//! wherever it stands. Texts are compared whole: a hash alone would let one be taken for another.
//!
//! Bounds: texts of [`TEXT_BYTES`]; two generations of [`GENERATION_BYTES`] each, and the older one goes when the younger
//! is full. A text that is asked for again is young again.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::PoisonError;

use foldhash::quality::RandomState;
use starling_ids::TokenId;

/// Shorter ones are encoded as fast as they are looked up; longer ones would push all others out.
const TEXT_BYTES: RangeInclusive<usize> = 256..=1 << 20;
/// Texts and tokens of one generation.
const GENERATION_BYTES: usize = 32 << 20;

type Texts = HashMap<Box<str>, Box<[TokenId]>, RandomState>;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Encoded(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    young: Texts,
    old: Texts,
    /// Of the young ones.
    bytes: usize,
}

impl Encoded {
    /// The tokens of `text`, which `encode` makes when it is new under this `salt`.
    pub(super) fn tokens<E>(
        &self,
        salt: &str,
        text: &str,
        encode: impl FnOnce() -> Result<Vec<TokenId>, E>,
    ) -> Result<Vec<TokenId>, E> {
        if !TEXT_BYTES.contains(&text.len()) {
            return encode();
        }
        let key = [&salt.len().to_string(), ":", salt, text].concat();
        // What has to go is dropped when the lock is free again.
        if let Some((ids, _gone)) = self.change(|texts| texts.find(&key)) {
            return Ok(ids);
        }
        let ids = encode()?;
        let kept = ids.as_slice().into();
        let _gone = self.change(|texts| texts.keep(key.into(), kept));
        Ok(ids)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Generations) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Generations {
    /// The tokens of a text, and the generation that has to go for it.
    fn find(&mut self, text: &str) -> Option<(Vec<TokenId>, Texts)> {
        if let Some(ids) = self.young.get(text) {
            return Some((ids.to_vec(), Texts::default()));
        }
        let (text, ids) = self.old.remove_entry(text)?;
        Some((ids.to_vec(), self.keep(text, ids)))
    }

    /// Adds a text; returns the generation that has to go for it.
    fn keep(&mut self, text: Box<str>, ids: Box<[TokenId]>) -> Texts {
        self.bytes += text.len() + size_of_val(&*ids);
        self.young.insert(text, ids);
        if self.bytes < GENERATION_BYTES {
            return Texts::default();
        }
        self.bytes = 0;
        std::mem::replace(&mut self.old, std::mem::take(&mut self.young))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks for a text of a hundred thousand characters; whether it had to be encoded.
    fn is_new(encoded: &Encoded, number: usize) -> bool {
        let text = format!("{number} {}", "x".repeat(100_000));
        let mut new = false;
        let ids = encoded.tokens("", &text, || {
            new = true;
            Ok::<_, ()>(vec![number as TokenId; 1_000])
        });
        assert_eq!(ids, Ok(vec![number as TokenId; 1_000]));
        new
    }

    #[test]
    fn a_text_is_encoded_once_while_it_is_asked_for() {
        let encoded = Encoded::default();
        for number in 1..1_000 {
            assert!(is_new(&encoded, number));
            assert!(!is_new(&encoded, 1), "asked for all the time");
        }
        assert!(is_new(&encoded, 2), "two generations ago");
        let kept = encoded.change(|texts| texts.young.len() + texts.old.len());
        assert!(kept * 104_000 <= 2 * GENERATION_BYTES + 104_000, "{kept} texts");
    }

    #[test]
    fn entries_are_not_shared_between_salts() {
        let cache = Encoded::default();
        let text = "x".repeat(300);
        assert_eq!(cache.tokens("a", &text, || Ok::<_, ()>(vec![1])), Ok(vec![1]));
        assert_eq!(cache.tokens("a", &text, || Err(())), Ok(vec![1]));
        assert_eq!(cache.tokens("b", &text, || Err(())), Err(()));
        assert_eq!(cache.tokens("", &format!("a{text}"), || Err(())), Err(()));
    }

    #[test]
    fn short_texts_and_failures_are_not_kept() {
        let encoded = Encoded::default();
        assert_eq!(encoded.tokens("", "short", || Ok::<_, ()>(vec![1])), Ok(vec![1]));
        assert_eq!(encoded.tokens("", &"x".repeat(300), || Err(())), Err(()));
        assert!(encoded.change(|texts| texts.young.is_empty()));
    }
}
