//! OpenAI's chat and text completions, embeddings and audio.
//!
//! The other APIs are translated to completions, so the types of their requests and responses are
//! shared: see [`crate::chat::request`] and [`crate::chat::encode`].

pub(crate) mod audio;
pub(crate) mod chat;
pub(crate) mod completions;
pub(crate) mod engine_codec;
pub(crate) mod prompt_output;
pub(crate) mod unary;
