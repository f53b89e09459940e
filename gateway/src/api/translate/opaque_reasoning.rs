//! Carries reasoning in the opaque fields that clients send back: a thinking block's `signature`,
//! and a reasoning item's `encrypted_content`.
//!
//! The text is only encoded. A client may read its own reasoning, and can write any history anyway.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

/// Distinguishes these values from those of other providers, which cannot be read.
const PREFIX: &str = "reasoning:";

pub(crate) fn encode(reasoning: &str) -> String {
    BASE64_STANDARD.encode([PREFIX, reasoning].concat())
}

/// Returns `None` unless [`encode`] has made `value`.
pub(crate) fn decode(value: &str) -> Option<String> {
    let text = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
    text.strip_prefix(PREFIX).map(str::to_owned)
}
