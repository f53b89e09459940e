//! OpenAI's chat and text completions, embeddings and audio.
//!
//! The other APIs are parsed into the same typed requests as completions, so those types are
//! shared: see [`crate::chat::request`] and [`crate::chat::encode`].

pub(crate) mod audio;
pub(crate) mod chat_batch;
pub(crate) mod completions;
pub(crate) mod unary;
