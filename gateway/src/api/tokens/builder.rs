//! Builds the text completion request for a token route.

use serde_json::{Value, json};

use crate::RequestLimits;
use crate::api::pipeline::source::ApiRequest;
use crate::api::translate::field_paths::FieldPaths;
use crate::api::translate::{Result, reject_field};
use crate::chat::request::{CompletionRequest, PromptInput, parse_model, parse_prompt};
use crate::chat::validate::ValidationError;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::JsonNode;
use crate::error::RequestError;
use crate::generate::encoder::ApiAdapter;

/// The sampling parameters that both engines name as text completions do.
const SHARED_PARAMS: &[&str] = &[
    "frequency_penalty",
    "ignore_eos",
    "logit_bias",
    "min_p",
    "presence_penalty",
    "repetition_penalty",
    "skip_special_tokens",
    "spaces_between_special_tokens",
    "stop",
    "stop_token_ids",
    "temperature",
    "top_k",
    "top_p",
];

pub(super) struct CompletionBuilder {
    /// Every field but the prompt.
    pub(super) body: Value,
    pub(super) paths: FieldPaths,
}

impl CompletionBuilder {
    /// Takes the fields that both routes have, and returns the remaining sampling parameters.
    pub(super) fn new(
        fields: &mut FieldReader,
        default_model: Option<String>,
    ) -> Result<(Self, FieldReader)> {
        let body = json!({
            "model": default_model,
            "max_tokens": null,
            "return_token_ids": true,
            "return_weight_versions": true,
        });
        let paths = FieldPaths::default();
        let mut builder = Self { body, paths };

        let sampling = fields.take("sampling_params").unwrap_or_else(|| json!({}));
        let mut sampling = FieldReader::new("sampling_params", sampling)?;
        builder.copy(fields, &["model", "stream", "cache_salt"]);
        builder.copy(&mut sampling, SHARED_PARAMS);
        fields.boolean("return_weight_versions")?;
        Ok((builder, sampling))
    }

    pub(super) fn copy(&mut self, fields: &mut FieldReader, names: &[&str]) {
        for name in names {
            self.rename(fields, name, name);
        }
    }

    pub(super) fn rename(&mut self, fields: &mut FieldReader, from: &str, to: &str) {
        if let Some(value) = fields.take(from) {
            self.body[to] = value;
            self.paths.insert(to, fields.field_path(from));
        }
    }

    pub(super) fn finish(
        mut self,
        prompt_field: &str,
        prompt: PromptInput,
        adapter: impl ApiAdapter + 'static,
        limits: &RequestLimits,
    ) -> Result<ApiRequest, RequestError> {
        self.paths.insert("prompt", prompt_field);
        // A pass-through engine rejects this field, which the client has not sent.
        self.paths.insert("return_weight_versions", prompt_field);

        let request = FieldReader::new("", self.body).and_then(|mut fields| {
            let model = parse_model(&mut fields)?;
            CompletionRequest::from_prompts(vec![prompt], fields, model, limits)
        });
        match request {
            Ok(request) => Ok(ApiRequest::translated(request, self.paths, adapter)),
            Err(error) => Err(self.paths.attribute(error.into())),
        }
    }
}

pub(super) fn take_token_ids(fields: &mut FieldReader, field: &str) -> Result<PromptInput> {
    match fields.prompt_at(field) {
        Some(JsonNode::List { ids, rest }) if rest.is_empty() => {
            parse_prompt(field, JsonNode::List { ids, rest })
        }
        Some(_) => Err(fields.invalid(field, "must be the list of token IDs of one prompt")),
        None => Err(ValidationError::Missing(field.to_owned())),
    }
}

/// Unlike on the OpenAI routes, an unknown field is an error: a trainer would learn from other
/// samples than it asked for.
pub(super) fn reject_unread(mut fields: FieldReader) -> Result {
    let names: Vec<_> = fields.unread().map(|(name, _)| name.clone()).collect();
    // Removing the last field shifts no others.
    let mut names = names.iter().rev();
    names.try_for_each(|name| reject_field(&mut fields, name, " on this route; remove it"))
}
