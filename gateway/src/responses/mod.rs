//! OpenAI's Responses API, translated to and from Chat Completions.

mod encoder;
mod input;
mod input_items;
mod output_item;
mod request;
pub(crate) mod routes;
pub mod store;
mod tools;

pub use store::ResponseStorage;
