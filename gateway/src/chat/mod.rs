//! Turns a chat into tokens, and tokens back into a message, for every API.
//!
//! In the order of a request: [`request`] reads it with the help of [`validate`], [`render`] applies
//! the chat template and tokenizes, `constrain` builds the grammar of the output, [`parse`] finds
//! text, reasoning and tool calls in the output tokens, and [`encode`] writes them as JSON.
//! `codec` decides whether an engine renders and parses instead, and `media` handles images, audio
//! and video.

pub(crate) mod codec;
pub(crate) mod constrain;
pub mod encode;
pub(crate) mod media;
pub mod parse;
pub(crate) mod preprocessed;
pub mod render;
pub mod request;
pub mod validate;
