//! OpenAI's Responses API, translated to and from Chat Completions.

pub(crate) mod encoder;
mod input;
pub(crate) mod input_items;
mod output_item;
pub(crate) mod request;
mod tools;
