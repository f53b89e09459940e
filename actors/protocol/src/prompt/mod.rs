//! How a client's request becomes a prompt: rendered and tokenized by a gateway, or passed through
//! to the engine.

pub mod codec;
pub mod control_tokens;
pub mod media;
pub mod multipart;
pub mod pass_through;
pub mod tokenizer;
