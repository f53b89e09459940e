//! `POST /v1/chat/completions`, `POST /v1/completions`, and `POST /invocations`, the single
//! inference path that Amazon SageMaker calls.

use crate::RequestLimits;
use crate::api::pipeline::source::ApiRequest;
use crate::chat::request::{ChatRequest, CompletionRequest, parse_model};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::error::RequestError;

pub(crate) fn parse_chat(body: &[u8], limits: &RequestLimits) -> Result<ApiRequest, RequestError> {
    Ok(ApiRequest::new(ChatRequest::parse(body, limits)?))
}

pub(crate) fn parse_text(body: &[u8], limits: &RequestLimits) -> Result<ApiRequest, RequestError> {
    Ok(ApiRequest::new(CompletionRequest::parse(body, limits)?))
}

/// Parses a text completion if the body has a `prompt`, and otherwise a chat completion.
pub(crate) fn parse_invocation(
    body: &[u8],
    limits: &RequestLimits,
) -> Result<ApiRequest, RequestError> {
    let budget = ValueBudget::new(limits.max_json_values);
    let mut fields = FieldReader::parse(body, &budget)?;
    let model = parse_model(&mut fields)?;
    Ok(if fields.peek("prompt").is_null() {
        ApiRequest::new(ChatRequest::from_fields(fields, model, limits, &budget)?)
    } else {
        ApiRequest::new(CompletionRequest::from_fields(fields, model, limits)?)
    })
}
