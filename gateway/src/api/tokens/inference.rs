//! The requests and responses of vLLM's `/inference/v1/generate`.

use bytes::BytesMut;
use serde::Deserialize;
use starling_ids::TokenId;
use starling_protocol::codec::{CodecReport, EngineDefaults};
use starling_protocol::routed_experts::RoutedExpertsParams;
use starling_protocol::sampling::{SampledToken, SamplingDefaults};

use super::builder::{CompletionBuilder, reject_unread, take_token_ids};
use crate::RequestLimits;
use crate::api::pipeline::source::ApiRequest;
use crate::api::translate::{Result, reject_field};
use crate::chat::encode::completion_writer::{ResponseMetadata, write_rollout};
use crate::chat::encode::json_writer::{
    write_comma_separated, write_integer, write_logprob, write_member, write_string,
};
use crate::chat::encode::usage::write_usage;
use crate::chat::parse::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, ChoiceOutput, Usage};
use crate::chat::request::CommonParams;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::error::{ApiError, RequestError};
use crate::generate::encoder::{ApiAdapter, ResponseEncoder};

const PROMPT_FIELD: &str = "token_ids";

const SAMPLING_PARAMS: &[&str] = &[
    "allowed_token_ids",
    "bad_words",
    "include_stop_str_in_output",
    "logprobs",
    "max_tokens",
    "min_tokens",
    "n",
    "prompt_logprobs",
    "repetition_detection",
    "routed_experts_prompt_start",
    "seed",
    "structured_outputs",
    "thinking_token_budget",
];

/// These have no effect on a response without text.
const INERT_PARAMS: [&str; 4] = ["detokenize", "flat_logprobs", "output_kind", "skip_clone"];

pub(super) fn translate(
    body: &[u8],
    limits: &RequestLimits,
    default_model: Option<String>,
) -> Result<ApiRequest, RequestError> {
    let budget = ValueBudget::new(limits.max_json_values);
    let mut fields = FieldReader::parse(body, &budget.with_prompt_field(PROMPT_FIELD))?;
    let prompt = take_token_ids(&mut fields, PROMPT_FIELD)?;
    let (mut builder, mut sampling) = CompletionBuilder::new(&mut fields, default_model)?;

    if fields
        .take("output_mode")
        .is_some_and(|mode| mode != "tokens")
    {
        return Err(fields
            .invalid(
                "output_mode",
                "must be tokens; use /v1/completions for text",
            )
            .into());
    }
    if builder.body["stream"] == true {
        reject_field(
            &mut sampling,
            "prompt_logprobs",
            " unless `stream` is false",
        )?;
    }
    for name in INERT_PARAMS {
        sampling.take(name);
    }

    builder.copy(&mut fields, &["priority", "request_id", "stream_options"]);
    builder.copy(&mut sampling, SAMPLING_PARAMS);
    builder.rename(&mut sampling, "extra_args", "vllm_xargs");

    let adapter = InferenceAdapter {
        returns_prompt: fields.boolean("return_token_ids")?.unwrap_or(false),
        includes_usage: builder.body["stream_options"]["include_usage"] == true,
        stop_token_ids: Vec::deserialize(&builder.body["stop_token_ids"]).unwrap_or_default(),
    };
    reject_unread(fields)?;
    reject_unread(sampling)?;
    builder.finish(PROMPT_FIELD, prompt, adapter, limits)
}

#[derive(Clone)]
struct InferenceAdapter {
    returns_prompt: bool,
    includes_usage: bool,
    stop_token_ids: Vec<TokenId>,
}

impl ApiAdapter for InferenceAdapter {
    fn engine_defaults(&self, codec: &CodecReport) -> Option<EngineDefaults> {
        // On this route, vLLM does not sample with the model's `generation_config.json`.
        Some(EngineDefaults {
            sampling: SamplingDefaults::NEUTRAL,
            max_tokens: codec.defaults.and_then(|defaults| defaults.max_tokens),
            ..EngineDefaults::default()
        })
    }

    fn configure(&self, params: &mut CommonParams, _: &CodecReport) {
        let unasked = RoutedExpertsParams {
            start: 0,
            is_required: false,
            is_npy: true,
        };
        params.output.routed_experts.get_or_insert(unasked);
    }

    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        Box::new(InferenceEncoder {
            id: format!("generate-tokens-{}", metadata.response_id()),
            options: self.clone(),
            metadata,
        })
    }
}

struct InferenceEncoder {
    id: String,
    options: InferenceAdapter,
    metadata: ResponseMetadata,
}

impl InferenceEncoder {
    /// Writes a response or a chunk, whose choices are numbered from `first_index`.
    fn write_object(
        &mut self,
        out: &mut BytesMut,
        first_index: u64,
        choices: &[ChoiceOutput],
        usage: Option<&Usage>,
    ) {
        out.extend_from_slice(br#"{"output_mode":"tokens","choices":["#);
        write_comma_separated(out, (first_index..).zip(choices), |out, (index, choice)| {
            self.write_choice(out, index, choice);
        });
        out.extend_from_slice(b"]");
        write_member(out, "request_id", &self.id);
        write_member(out, "model", &self.metadata.model);
        write_member(out, "created", &self.metadata.created_s);

        if let Some(prompt) = choices.first().and_then(|choice| choice.prompt.as_ref()) {
            if std::mem::take(&mut self.options.returns_prompt) {
                write_member(out, "prompt_token_ids", &prompt.token_ids);
            }
            if let Some(count) = self.metadata.output.prompt_logprobs {
                out.extend_from_slice(b",\"prompt_logprobs\":");
                let writer = self.metadata.logprob_writer();
                writer.write_prompt_logprobs(out, &prompt.logprobs, count);
            }
        }

        if let Some(usage) = usage {
            out.extend_from_slice(b",\"usage\":");
            write_usage(out, usage);
        }
        out.extend_from_slice(b"}");
    }

    fn write_choice(&self, out: &mut BytesMut, index: u64, choice: &ChoiceOutput) {
        out.extend_from_slice(b"{\"index\":");
        write_integer(out, index);
        write_member(out, "token_ids", &choice.token_ids);
        write_member(
            out,
            "finish_reason",
            &choice.finish_reason.map(<&str>::from),
        );

        let has_stopped = choice.finish_reason == Some(ChoiceFinishReason::Stop);
        match choice.token_ids.last() {
            Some(id) if has_stopped && self.options.stop_token_ids.contains(id) => {
                write_member(out, "stop_reason", id);
            }
            _ => write_member(out, "stop_reason", &choice.stop_reason),
        }

        if self.metadata.logprobs {
            out.extend_from_slice(br#","logprobs":{"content":["#);
            write_comma_separated(out, &choice.logprobs, |out, entry| {
                write_logprobs(out, &entry.token);
            });
            out.extend_from_slice(b"]}");
        } else {
            out.extend_from_slice(b",\"logprobs\":null");
        }

        write_rollout(out, self.metadata.output, choice.rollout.as_deref());
        out.extend_from_slice(b"}");
    }
}

/// Writes the entry of one position, whose candidates start with the sampled token.
fn write_logprobs(out: &mut BytesMut, token: &SampledToken) {
    let open_candidate = |out: &mut BytesMut, (id, logprob): (TokenId, f32)| {
        // Clients of earlier vLLM releases read `token` instead of `token_id`.
        out.extend_from_slice(b"{\"token\":");
        write_string(out, &format!("token_id:{id}"));
        write_member(out, "token_id", &id);
        let index = token.top.iter().position(|top| top.id == id);
        write_member(out, "rank", &index.map(|index| index + 1));
        out.extend_from_slice(b",\"logprob\":");
        write_logprob(out, logprob);
    };

    let sampled = (token.id, token.logprob.unwrap_or(f32::NEG_INFINITY));
    let others = token.top.iter().filter(|top| top.id != token.id);
    let candidates = std::iter::once(sampled).chain(others.map(|top| (top.id, top.logprob)));

    open_candidate(out, sampled);
    out.extend_from_slice(b",\"top_logprobs\":[");
    write_comma_separated(out, candidates, |out, candidate| {
        open_candidate(out, candidate);
        out.extend_from_slice(b"}");
    });
    out.extend_from_slice(b"]}");
}

impl ResponseEncoder for InferenceEncoder {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        self.write_object(out, 0, &output.outputs, Some(usage));
    }

    fn write_start(&mut self, _: &mut BytesMut, _: &Usage) {}

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        choice: u32,
        delta: &ChoiceDelta,
        usage: &dyn Fn() -> Usage,
    ) {
        let mut chunk = AggregatedOutput::new(1);
        chunk.append(0, &mut delta.clone());
        let usage = self.metadata.output.continuous_usage.then(usage);

        out.extend_from_slice(b"data: ");
        self.write_object(out, choice.into(), &chunk.outputs, usage.as_ref());
        out.extend_from_slice(b"\n\n");
    }

    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage) {
        if self.options.includes_usage {
            out.extend_from_slice(b"data: ");
            self.write_object(out, 0, &[], Some(usage));
            out.extend_from_slice(b"\n\n");
        }
        out.extend_from_slice(b"data: [DONE]\n\n");
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, _: &Usage) {
        error.write_event(out);
    }
}
