//! The requests and responses of SGLang's `/generate`.

use bytes::BytesMut;
use serde_json::{Value, json};
use starling_protocol::codec::{CodecReport, EngineDefaults};
use starling_protocol::routed_experts::{ROUTED_EXPERTS_PARAM, RoutedExperts, RoutedExpertsParams};
use starling_protocol::sampling::{SampledToken, SamplingDefaults};

use super::builder::{CompletionBuilder, reject_unread, take_token_ids};
use crate::RequestLimits;
use crate::api::pipeline::source::ApiRequest;
use crate::api::translate::Result;
use crate::chat::encode::completion_writer::ResponseMetadata;
use crate::chat::encode::json_writer::{write_base64, write_member, write_string};
use crate::chat::parse::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, ChoiceOutput, Usage};
use crate::chat::request::{CommonParams, PromptInput};
use crate::chat::validate::MAX_TOP_LOGPROBS;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::error::{ApiError, RequestError};
use crate::generate::encoder::{ApiAdapter, ResponseEncoder};

const DEFAULT_MAX_TOKENS: u32 = 128;
const MAX_POSITION: i64 = u32::MAX as i64;

/// Every event repeats the output so far. It is sent once the output has grown by one part in this
/// many, so that the size of a stream is linear in its tokens.
const EVENT_GROWTH_DIVISOR: u64 = 64;

/// SGLang's sampling parameters, with their names in a text completion.
const SAMPLING_PARAMS: [(&str, &str); 7] = [
    ("ebnf", "guided_grammar"),
    ("json_schema", "guided_json"),
    ("max_new_tokens", "max_tokens"),
    ("min_new_tokens", "min_tokens"),
    ("no_stop_trim", "no_stop_trim"),
    ("regex", "guided_regex"),
    ("sampling_seed", "seed"),
];

pub(super) fn translate(
    body: &[u8],
    limits: &RequestLimits,
    default_model: Option<String>,
) -> Result<ApiRequest, RequestError> {
    let budget = ValueBudget::new(limits.max_json_values);
    let mut fields = FieldReader::parse(body, &budget.with_prompt_field("input_ids"))?;
    let (prompt_field, prompt) = match fields.string("text")? {
        Some(text) if fields.peek("input_ids").is_null() => ("text", PromptInput::Text(text)),
        _ => ("input_ids", take_token_ids(&mut fields, "input_ids")?),
    };
    let (mut builder, mut sampling) = CompletionBuilder::new(&mut fields, default_model)?;

    if sampling.take("n").is_some_and(|count| count != 1) {
        return Err(sampling
            .invalid("n", "must be 1; send a request per sample")
            .into());
    }
    let is_unlimited = sampling.is_null("max_new_tokens");
    for (from, to) in SAMPLING_PARAMS {
        builder.rename(&mut sampling, from, to);
    }
    builder.rename(&mut fields, "rid", "request_id");
    builder.rename(&mut fields, "lora_path", "model");

    let num_top = fields.integer("top_logprobs_num", 0, MAX_TOP_LOGPROBS as i64)?;
    let start = fields.integer("logprob_start_len", -1, MAX_POSITION)?;
    let start = start.and_then(|start| usize::try_from(start).ok());
    if fields.boolean("return_logprob")? == Some(true) {
        if start.is_some() && builder.body["stream"] == true {
            return Err(fields
                .invalid("logprob_start_len", "needs `stream` to be false")
                .into());
        }
        builder.body["logprobs"] = num_top.unwrap_or(0).into();
        builder.body["prompt_logprobs"] = start.map(|_| num_top.unwrap_or(0)).into();
        builder.paths.insert("logprobs", "return_logprob");
        builder.paths.insert("prompt_logprobs", "logprob_start_len");
    }

    let adapter = GenerateAdapter {
        has_default_limit: !is_unlimited && builder.body["max_tokens"].is_null(),
        has_top_logprobs: num_top > Some(0),
        logprob_start: start.unwrap_or(0),
        routed_experts: take_routed_experts(&mut fields)?,
    };
    reject_unread(fields)?;
    reject_unread(sampling)?;
    builder.finish(prompt_field, prompt, adapter, limits)
}

fn take_routed_experts(fields: &mut FieldReader) -> Result<Option<RoutedExpertsParams>> {
    let start = fields.integer("routed_experts_start_len", 0, MAX_POSITION)?;
    if fields.boolean(ROUTED_EXPERTS_PARAM)? != Some(true) {
        return Ok(None);
    }

    Ok(Some(RoutedExpertsParams {
        start: start.unwrap_or(0) as u32,
        is_required: true,
        is_npy: false,
    }))
}

#[derive(Clone, Copy)]
struct GenerateAdapter {
    has_default_limit: bool,
    has_top_logprobs: bool,
    logprob_start: usize,
    routed_experts: Option<RoutedExpertsParams>,
}

impl ApiAdapter for GenerateAdapter {
    fn configure(&self, params: &mut CommonParams, codec: &CodecReport) {
        params.output.routed_experts = self.routed_experts;
        if self.has_default_limit {
            let preferred = codec.preferred_sampling.and_then(|it| it.max_tokens);
            params.max_tokens = Some(preferred.unwrap_or(DEFAULT_MAX_TOKENS));
        }
    }

    fn engine_defaults(&self, codec: &CodecReport) -> Option<EngineDefaults> {
        // On this route, SGLang does not sample with the model's `generation_config.json`.
        let preferred = codec.preferred_sampling.unwrap_or_default();
        Some(EngineDefaults {
            sampling: preferred.sampling.or(SamplingDefaults::NEUTRAL),
            max_tokens: codec.defaults.and_then(|defaults| defaults.max_tokens),
            ..preferred
        })
    }

    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        Box::new(GenerateEncoder {
            options: *self,
            metadata,
            output: AggregatedOutput::new(1),
            next_event_at: 0,
        })
    }
}

struct GenerateEncoder {
    options: GenerateAdapter,
    metadata: ResponseMetadata,
    output: AggregatedOutput,
    /// The number of output tokens at which the next event is due.
    next_event_at: u64,
}

impl GenerateEncoder {
    fn write_object(&self, out: &mut BytesMut, usage: &Usage) {
        let choice = &self.output.outputs[0];
        out.extend_from_slice(b"{\"text\":");
        write_string(out, &choice.text);
        write_member(out, "output_ids", &choice.token_ids);

        out.extend_from_slice(br#","meta_info":{"id":"#);
        write_string(out, &self.metadata.response_id());
        write_member(out, "finish_reason", &describe_finish(choice));
        write_member(out, "prompt_tokens", &usage.prompt_tokens);
        write_member(out, "completion_tokens", &usage.completion_tokens);
        write_member(out, "cached_tokens", &usage.cached_tokens);

        if self.metadata.logprobs {
            let prompt = choice.prompt.iter().flat_map(|prompt| &prompt.logprobs);
            let mut scored = prompt.skip(self.options.logprob_start);
            // SGLang lists the token at the start without its logprob.
            let first = scored
                .next()
                .map(|token| SampledToken::without_logprobs(token.id));
            self.write_logprobs(out, "input", first.iter().chain(scored));
            self.write_logprobs(
                out,
                "output",
                choice.logprobs.iter().map(|entry| &entry.token),
            );
        }

        if let Some(rollout) = &choice.rollout {
            let spans = &rollout.weight_versions;
            write_member(
                out,
                "weight_version",
                &spans.last().map(|span| &span.version),
            );
            write_member(out, "weight_versions", spans);
            if let Some(experts) = &rollout.routed_experts {
                out.extend_from_slice(b",\"routed_experts\":");
                write_base64(out, &widen_ids(experts));
            }
        }
        out.extend_from_slice(b"}}");
    }

    /// Writes lists of `[logprob, token ID, null]` for the input or the output.
    fn write_logprobs<'a>(
        &self,
        out: &mut BytesMut,
        side: &str,
        tokens: impl Iterator<Item = &'a SampledToken>,
    ) {
        let mut sampled = Vec::new();
        let mut candidates = Vec::new();
        for token in tokens {
            sampled.push((token.logprob, token.id, ()));
            let top = token.top.iter().map(|top| (top.logprob, top.id, ()));
            candidates.push(token.logprob.map(|_| top.collect::<Vec<_>>()));
        }

        write_member(out, &format!("{side}_token_logprobs"), &sampled);
        if self.options.has_top_logprobs {
            write_member(out, &format!("{side}_top_logprobs"), &candidates);
        }
    }
}

fn describe_finish(choice: &ChoiceOutput) -> Option<Value> {
    let ids = &choice.token_ids;
    Some(match (choice.finish_reason?, &choice.stop_reason) {
        (ChoiceFinishReason::Length, _) => json!({"type": "length", "length": ids.len()}),
        (_, Some(text)) => json!({"type": "stop", "matched": text}),
        (_, None) => json!({"type": "stop", "matched": ids.last()}),
    })
}

/// Returns the expert IDs as little-endian 32-bit integers.
fn widen_ids(experts: &RoutedExperts) -> Vec<u8> {
    let ids = experts.data.get(experts.header_bytes..).unwrap_or_default();
    let widen = |id: &[u8]| [0, 1, 2, 3].map(|index| id.get(index).copied().unwrap_or(0));
    ids.chunks(experts.id_bytes.max(1))
        .flat_map(widen)
        .collect()
}

impl ResponseEncoder for GenerateEncoder {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        self.output = output;
        self.write_object(out, usage);
    }

    fn write_start(&mut self, _: &mut BytesMut, _: &Usage) {}

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        _: u32,
        delta: &ChoiceDelta,
        usage: &dyn Fn() -> Usage,
    ) {
        self.output.append(0, &mut delta.clone());
        let usage = usage();
        let num_tokens = usage.completion_tokens;
        if num_tokens < self.next_event_at && delta.finish_reason.is_none() {
            return;
        }

        self.next_event_at = num_tokens + num_tokens / EVENT_GROWTH_DIVISOR;
        out.extend_from_slice(b"data: ");
        self.write_object(out, &usage);
        out.extend_from_slice(b"\n\n");
    }

    fn write_end(&mut self, out: &mut BytesMut, _: &Usage) {
        out.extend_from_slice(b"data: [DONE]\n\n");
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, _: &Usage) {
        error.write_event(out);
    }

    fn output_copies(&self) -> usize {
        1
    }
}
