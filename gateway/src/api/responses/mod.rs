//! OpenAI's Responses API, translated to and from Chat Completions.

pub(crate) mod background;
mod custom_grammars;
mod encoder;
mod input;
mod input_items;
mod output_item;
mod request;
pub(crate) mod routes;
mod save;
mod storage;
mod tools;

pub use storage::ResponseStorage;
