//! The images, audio clips and videos of a tokenized prompt.
//!
//! A chat template writes one placeholder token per item, which the engine expands to many tokens.
//! Requests carry the expanded prompt, [marked](starling_kv::hash::media) with the items' digests,
//! so that its length and block hashes describe the engine's KV cache.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_ids::TokenId;
pub use starling_kv::hash::media::{MARKED_TOKENS, MediaDigest};

/// Error `param` if an engine takes no media with token IDs, or expands it to another prompt.
pub const MEDIA_PARAM: &str = "media";

/// The type of a media item. Displays as the part type that chat templates read.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[strum(serialize_all = "lowercase")]
pub enum Modality {
    /// A still image.
    Image,
    /// An audio clip.
    Audio,
    /// A video.
    Video,
}

/// An image, audio clip or video.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Media {
    /// The type of the content.
    pub modality: Modality,
    /// The content as a `data:` URL.
    #[debug(skip)]
    pub url: Arc<str>,
    /// Covers the modality, the content and the request's cache salt.
    pub digest: MediaDigest,
}

/// Media at its place in a prompt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MediaItem {
    /// The content.
    pub media: Media,
    /// The token that the chat template wrote.
    pub placeholder: TokenId,
    /// The positions of the tokens that replace the placeholder.
    pub span: Range<usize>,
}

/// Adds the marks of `items` to an expanded prompt, or removes them from a marked one.
pub fn toggle_marks<'a>(prompt: &'a [TokenId], items: &[MediaItem]) -> Cow<'a, [TokenId]> {
    let mut prompt = Cow::Borrowed(prompt);
    for MediaItem { media, span, .. } in items {
        media.digest.toggle_mark(prompt.to_mut(), span.start);
    }
    prompt
}

/// Replaces each span of an unmarked prompt with its placeholder. Returns `None` unless the spans
/// are in order and within the prompt.
pub fn collapse(prompt: &[TokenId], items: &[MediaItem]) -> Option<Vec<TokenId>> {
    let mut collapsed = Vec::new();
    let mut start = 0;
    for item in items {
        collapsed.extend(prompt.get(start..item.span.start)?);
        collapsed.push(item.placeholder);
        start = item.span.end;
    }
    collapsed.extend(prompt.get(start..)?);
    Some(collapsed)
}
