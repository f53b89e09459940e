//! W3C-style baggage: key-value pairs propagated with a request across every hop.
//!
//! Size limits are enforced both on insertion and on deserialization.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Error returned when a baggage entry is invalid or exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BaggageError {
    /// The baggage already holds [`Baggage::MAX_PAIRS`] pairs.
    #[error("baggage: at most {} pairs are allowed", Baggage::MAX_PAIRS)]
    TooManyPairs,
    /// The baggage would exceed [`Baggage::MAX_BYTES`].
    #[error(
        "baggage: keys and values total {bytes} bytes, at most {} are allowed",
        Baggage::MAX_BYTES
    )]
    TooLarge {
        /// Total size including the rejected pair.
        bytes: usize,
    },
    /// The key is not a valid HTTP token.
    #[error(
        "baggage: key {0:?} is invalid: must be one or more characters from a-z A-Z 0-9 ! # $ % & ' * + - . ^ _ ` | ~"
    )]
    InvalidKey(String),
    /// The value has a control character.
    #[error("baggage: the value of {0:?} has a control character")]
    InvalidValue(String),
}

/// Key-value pairs with unique keys, in insertion order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<(String, String)>")]
pub struct Baggage(Vec<(String, String)>);

impl TryFrom<Vec<(String, String)>> for Baggage {
    type Error = BaggageError;

    fn try_from(pairs: Vec<(String, String)>) -> Result<Self, BaggageError> {
        let mut baggage = Self::default();
        for (key, value) in pairs {
            baggage.set(key, value)?;
        }
        Ok(baggage)
    }
}

impl Baggage {
    /// Maximum number of pairs.
    pub const MAX_PAIRS: usize = 32;
    /// Maximum combined size of all keys and values.
    pub const MAX_BYTES: usize = 4_096;

    /// Inserts a pair, replacing any previous value for the key.
    ///
    /// # Errors
    /// Fails without modifying the baggage if the pair is invalid or would exceed a limit.
    pub fn set(
        &mut self,
        key: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<(), BaggageError> {
        let key = key.into();
        let value = value.into();

        if key.is_empty() || !key.bytes().all(is_token_char) {
            return Err(BaggageError::InvalidKey(key.chars().take(80).collect()));
        }
        if value.chars().any(char::is_control) {
            return Err(BaggageError::InvalidValue(key));
        }

        let index = self.0.iter().position(|(existing, _)| *existing == key);
        let replaced_bytes = index.map_or(0, |index| key.len() + self.0[index].1.len());
        let bytes = self.bytes() - replaced_bytes + key.len() + value.len();
        if bytes > Self::MAX_BYTES {
            return Err(BaggageError::TooLarge { bytes });
        }

        match index {
            Some(index) => self.0[index].1 = value,
            None if self.0.len() >= Self::MAX_PAIRS => return Err(BaggageError::TooManyPairs),
            None => self.0.push((key, value)),
        }
        Ok(())
    }

    /// Returns the value for `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(existing, _)| existing == key)
            .map(|(_, value)| value.as_str())
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<String> {
        let index = self.0.iter().position(|(existing, _)| existing == key)?;
        Some(self.0.remove(index).1)
    }

    /// Iterates over the pairs in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Returns the number of pairs.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the combined size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum()
    }

    /// Parses an HTTP `baggage` header, discarding entry properties (after `;`). Also returns the
    /// number of entries skipped as malformed or over a limit.
    pub fn from_header(text: &str) -> (Self, usize) {
        let mut baggage = Self::default();
        let mut skipped = 0;
        for member in text
            .split(',')
            .map(str::trim)
            .filter(|member| !member.is_empty())
        {
            let pair = member
                .split(';')
                .next()
                .and_then(|pair| pair.split_once('='));
            let pair =
                pair.and_then(|(key, value)| Some((key.trim(), percent_decode(value.trim())?)));
            let inserted = pair.is_some_and(|(key, value)| baggage.set(key, value).is_ok());
            skipped += usize::from(!inserted);
        }
        (baggage, skipped)
    }

    /// Formats the pairs as an HTTP `baggage` header value.
    pub fn to_header(&self) -> String {
        let member = |(key, value): &(String, String)| format!("{key}={}", percent_encode(value));
        self.0.iter().map(member).collect::<Vec<_>>().join(",")
    }
}

fn is_token_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Returns `None` on a malformed escape or invalid UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
        let value = digit(bytes.next())? * 16 + digit(bytes.next())?;
        out.push(u8::try_from(value).ok()?);
    }
    String::from_utf8(out).ok()
}

fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'"' | b',' | b';' | b'\\' | b'%' => out.push_str(&format!("%{byte:02X}")),
            0x21..=0x7e => out.push(char::from(byte)),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejected_pair_reports_limit_and_leaves_baggage_unchanged() {
        let mut baggage = Baggage::default();
        for n in 0..Baggage::MAX_PAIRS {
            baggage.set(format!("k{n}"), "v").unwrap();
        }
        let full = baggage.clone();

        assert_eq!(
            baggage.set("more", "v").unwrap_err().to_string(),
            "baggage: at most 32 pairs are allowed"
        );
        let error = baggage
            .set("k0", "x".repeat(Baggage::MAX_BYTES))
            .unwrap_err();
        assert!(
            error.to_string().ends_with("at most 4096 are allowed"),
            "{error}"
        );

        assert!(matches!(
            baggage.set("a b", "v"),
            Err(BaggageError::InvalidKey(_))
        ));
        assert!(matches!(
            baggage.set("", "v"),
            Err(BaggageError::InvalidKey(_))
        ));
        assert!(matches!(
            baggage.set("a", "line\n"),
            Err(BaggageError::InvalidValue(_))
        ));
        assert_eq!(baggage, full);

        baggage.set("k0", "other").unwrap();
        assert_eq!((baggage.get("k0"), baggage.len()), (Some("other"), 32));
        assert_eq!(baggage.remove("k0").as_deref(), Some("other"));
        assert_eq!(baggage.get("k0"), None);
    }

    #[test]
    fn header_parsing_skips_invalid_entries() {
        let (baggage, skipped) =
            Baggage::from_header("user=Ada%20L, zone = north;ttl=3 ,, broken, x=%zz,=v,user=Bo");
        assert_eq!(
            baggage.iter().collect::<Vec<_>>(),
            [("user", "Bo"), ("zone", "north")]
        );
        assert_eq!(skipped, 3);
        let many: Vec<_> = (0..40).map(|n| format!("k{n}=v")).collect();
        let (baggage, skipped) = Baggage::from_header(&many.join(","));
        assert_eq!((baggage.len(), skipped), (32, 8));
    }

    #[test]
    fn deserialization_enforces_limits() {
        let pairs: Vec<_> = (0..40).map(|n| (format!("k{n}"), String::new())).collect();
        let bytes = rmp_serde::to_vec_named(&pairs).unwrap();
        let error = starling_codec::decode::<Baggage>(&bytes).unwrap_err();
        assert!(error.to_string().contains("at most 32 pairs"), "{error}");
    }

    proptest! {
        #[test]
        fn header_and_serde_round_trip(
            pairs in proptest::collection::btree_map("[a-z]{1,9}", "[a-zA-Z0-9 ,;=%\"\\\\äß日]{0,20}", 0..20)
        ) {
            let mut baggage = Baggage::default();
            for (key, value) in &pairs {
                baggage.set(key, value).unwrap();
            }
            prop_assert_eq!(Baggage::from_header(&baggage.to_header()), (baggage.clone(), 0));
            let bytes = rmp_serde::to_vec_named(&baggage).unwrap();
            prop_assert_eq!(starling_codec::decode::<Baggage>(&bytes).unwrap(), baggage);
        }

        #[test]
        fn arbitrary_header_stays_within_limits(text in ".{0,400}") {
            let (baggage, _) = Baggage::from_header(&text);
            prop_assert!(baggage.len() <= Baggage::MAX_PAIRS && baggage.bytes() <= Baggage::MAX_BYTES);
        }
    }
}
