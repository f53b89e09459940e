//! The request and response types, and the JSON fields, that all kinds of server share.

pub(crate) mod json_fields;
pub(crate) mod media;
pub(crate) mod routed_experts;
pub(crate) mod sparse_json;
pub(crate) mod stream_parser;
pub(crate) mod tokenizer;
pub(crate) mod types;
