//! OpenAI API request validation and response serialization.

pub mod generate_spec;
pub mod field_reader;
pub mod structured_output;
pub mod json_writer;
pub mod messages;
pub mod json_parser;
pub mod request;
pub mod response;
pub mod tools;
pub mod validate;
