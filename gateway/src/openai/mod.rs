//! OpenAI's words: requests read and checked, replies and stream events written. Pure.

pub mod fields;
pub mod guide;
pub mod json;
pub mod messages;
pub mod parse;
pub mod request;
pub mod response;
pub mod tools;
pub mod validate;
