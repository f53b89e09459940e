//! OpenAI API request validation and response serialization.

pub mod completion_writer;
pub mod extensions;
pub mod field_policy;
pub mod field_reader;
pub mod generate_spec;
pub mod json_parser;
pub mod json_writer;
pub mod logprobs;
pub mod media_parts;
pub mod messages;
pub mod request;
pub mod sampling_fields;
pub mod structured_output;
pub mod template_params;
pub mod tokenize;
pub mod tools;
pub(crate) mod usage;
pub mod validate;
