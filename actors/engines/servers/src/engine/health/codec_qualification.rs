//! Compares the gateway's codec with a server's, each time that the server comes up.

use std::time::SystemTime;

use serde::Deserialize;
use serde_json::{Value, json};
use starling_platform::thread::spawn_blocking;
use starling_protocol::codec::{
    BuildProbes, CodecDifference, CodecProbe, CodecReport, EngineDefaults, ProbeMessage,
    ProbeOutput, RenderedChat, Rendering,
};
use starling_protocol::model::hash_fields;
use starling_protocol::pass_through::{EngineApi, ParsedOutput, ProcessingMode};
use starling_protocol::sampling::SamplingDefaults;

use crate::engine::task_context::TaskContext;
use crate::shared::api::capabilities::CodecSupport;
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::api::query::{DiscoveryError, post, post_json};
use crate::shared::http::HttpClient;
use crate::shared::protocol::json_fields::parse_positive;

/// The rendered sampling parameters that the gateway adopts, or that do not affect the tokens.
const KNOWN_PARAMS: [&str; 11] = [
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "repetition_penalty",
    "max_tokens",
    "output_kind",
    "skip_clone",
    "skip_reading_prefix_cache",
    "skip_special_tokens",
    "spaces_between_special_tokens",
];

/// The number of leading probes, the plainest ones, that any server renders in `/tokenize`.
const NUM_TOKENIZED_PROBES: usize = 2;

pub(crate) async fn qualify(
    context: &TaskContext,
    metadata: &ServerMetadata,
) -> Result<CodecReport, DiscoveryError> {
    let options = &context.options;
    let is_generative = options.processing != ProcessingMode::Pooling;
    let Some(build) = options.build_probes.filter(|_| is_generative) else {
        return Ok(CodecReport::default());
    };

    let support = context.kind.capabilities.codec.as_ref();
    if let Some((support, routes)) = support.zip(metadata.token_routes.as_ref()) {
        let server = ServerCodec {
            client: &context.client,
            support,
            context_length: metadata.context_length.unwrap_or(u32::MAX),
        };
        let report = server.compare(&build_probes(context, build).await).await?;

        // No route names the tool call parser, so only a managed server's is known.
        let tool_parser = &options.launch_settings["tool_call_parser"];
        let parsers = json!([routes.reasoning_parser, tool_parser, report.refuses_tools]);
        return Ok(CodecReport {
            parsers: hash_fields([parsers.to_string()]) as u32,
            ..report
        });
    }

    let is_neutral = metadata
        .renderer
        .iter()
        .any(|it| it.ignores_generation_config);
    Ok(CodecReport {
        defaults: read_defaults(&options.launch_settings, is_neutral),
        preferred_sampling: metadata.preferred_sampling,
        ..compare_prompts(context, metadata, build).await?
    })
}

/// Reads the defaults in the command of a server that does not report them.
pub(crate) fn read_defaults(launch_settings: &Value, is_neutral: bool) -> Option<EngineDefaults> {
    let overrides = &launch_settings["override_generation_config"];
    let mut sampling = SamplingDefaults::from_generation_config(overrides);
    if is_neutral || launch_settings["ignores_generation_config"] == true {
        sampling = sampling.or(SamplingDefaults::NEUTRAL);
    }

    let max_tokens = parse_positive(&overrides["max_new_tokens"]);
    let has_any = sampling != SamplingDefaults::default() || max_tokens.is_some();
    has_any.then_some(EngineDefaults {
        sampling,
        max_tokens,
        ..EngineDefaults::default()
    })
}

async fn build_probes(context: &TaskContext, build: BuildProbes) -> Vec<CodecProbe> {
    if !context.options.processing.has_tokenizer() {
        return Vec::new();
    }

    let mut cache = context.probes.lock().await;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let minute = now.as_secs() / 60;
    if let Some((_, probes)) = cache.as_ref().filter(|(built, _)| *built == minute) {
        return probes.clone();
    }

    let bundle = context.bundle.clone();
    let building = spawn_blocking(move || build(&bundle, now.as_secs().cast_signed()));
    let probes = building.await.unwrap_or_default();
    *cache = Some((minute, probes.clone()));
    probes
}

/// Compares only the prompts, for a server that parses no tokens.
async fn compare_prompts(
    context: &TaskContext,
    metadata: &ServerMetadata,
    build: BuildProbes,
) -> Result<CodecReport, DiscoveryError> {
    let bundle = &context.bundle;
    let mut report = CodecReport {
        chat_difference: bundle
            .chat_template
            .is_none()
            .then_some(CodecDifference::Prompt),
        ..CodecReport::default()
    };
    if !context.kind.api.serves(EngineApi::Tokenize) {
        return Ok(report);
    }

    let renderer = metadata.renderer.as_ref();
    let path = renderer.map_or(EngineApi::Tokenize.path(), |server| server.path);
    let mut probes = build_probes(context, build).await;
    match renderer {
        Some(server) if server.tool_parser.is_some() => {}
        Some(_) => probes.retain(|probe| !probe.has_tools()),
        None => probes.truncate(NUM_TOKENIZED_PROBES),
    }

    let mut prompts = Vec::new();
    for probe in &mut probes {
        probe.request["model"] = json!(metadata.served_name);
        let response = post_json(&context.client, path, &probe.request).await?;
        prompts.push(Rendering::deserialize(response).ok().map(|it| it.token_ids));
        if matches!(&*prompts, [first, second] if first == second) {
            // The server ignores or rejects the messages.
            return Ok(report);
        }
    }

    if let Some(server) = renderer.filter(|_| !probes.is_empty()) {
        // The bundle names the server's parsers if the gateway has them too.
        report.refuses_tools = server.tool_parser.is_none();
        report.keeps_reasoning = server.reasoning_parser.is_none();
        report.renders_prompts = (report.refuses_tools || bundle.tool_parser.is_some())
            && (server.reasoning_parser.is_none() || bundle.reasoning_parser.is_some());
        if !report.renders_prompts {
            tracing::warn!(
                tool_parser = server.tool_parser,
                reasoning_parser = server.reasoning_parser,
                "the gateway does not know the engine's parsers, and infers them from the chat template; pass --processing engine to use the engine's"
            );
        }
    }
    for (probe, prompt) in probes.iter().zip(prompts) {
        if prompt.is_some() && prompt != probe.prompt {
            *select_difference(&mut report, probe) = Some(CodecDifference::Prompt);
        }
    }

    if report.difference(true).is_some() && !report.renders_prompts {
        tracing::warn!(
            "the engine renders other prompts than the gateway, so chats pass through; see `starling status`"
        );
    }
    Ok(report)
}

fn select_difference<'a>(
    report: &'a mut CodecReport,
    probe: &CodecProbe,
) -> &'a mut Option<CodecDifference> {
    if probe.has_tools() {
        &mut report.tool_difference
    } else {
        &mut report.chat_difference
    }
}

/// A server with token routes.
struct ServerCodec<'a> {
    client: &'a HttpClient,
    support: &'static CodecSupport,
    context_length: u32,
}

impl ServerCodec<'_> {
    async fn compare(&self, probes: &[CodecProbe]) -> Result<CodecReport, DiscoveryError> {
        let mut report = CodecReport {
            has_token_routes: true,
            refuses_tools: !probes.is_empty(),
            refuses_template_kwargs: self.refuses_template_kwargs().await?,
            defers_resumed_parsing: !self.resumes_parsers().await,
            chat_difference: probes.is_empty().then_some(CodecDifference::Prompt),
            defaults: self.fetch_defaults().await?,
            ..CodecReport::default()
        };

        for (index, probe) in probes.iter().enumerate() {
            let (status, body) =
                post(self.client, EngineApi::Render.path(), &probe.request).await?;
            if matches!(status, 400 | 422) {
                // Serving a chat that the server rejects changes none of its responses.
                continue;
            }
            report.refuses_tools &= !probe.has_tools();
            let worst = select_difference(&mut report, probe);

            // After any other failure, the prompts are not known to be equal.
            let rendering = Rendering::deserialize(body).ok();
            let matching = rendering.filter(|it| probe.prompt.as_ref() == Some(&it.token_ids));
            let difference = match matching {
                None => Some((CodecDifference::Prompt, "prompt")),
                Some(_) if worst.is_some() => None,
                Some(rendering) => {
                    let case = self.compare_outputs(probe, &rendering).await?;
                    case.map(|case| (CodecDifference::Output, case))
                }
            };
            if let Some((difference, case)) = difference.filter(|(found, _)| Some(*found) > *worst)
            {
                tracing::info!(
                    probe = index,
                    case,
                    "the engine's codec differs from the gateway's, so the engine's is used"
                );
                *worst = Some(difference);
            }
        }
        Ok(report)
    }

    /// Returns `None` if the server rejects the chat.
    async fn render(&self, request: &Value) -> Result<Option<Rendering>, DiscoveryError> {
        let response = post_json(self.client, EngineApi::Render.path(), request).await?;
        Ok(Rendering::deserialize(response).ok())
    }

    async fn refuses_template_kwargs(&self) -> Result<bool, DiscoveryError> {
        let messages = json!([{"role": "user", "content": "Hi"}]);
        let request = json!({"messages": messages, "chat_template_kwargs": {}});
        let (status, _) = post(self.client, EngineApi::Render.path(), &request).await?;
        Ok(status == 400)
    }

    async fn resumes_parsers(&self) -> bool {
        let probe = (self.support.resume_probe)();
        // Only a server that cannot resume them gets as far as refusing the probe for its load.
        let response = post(self.client, probe.path, &probe.body).await;
        response.is_ok_and(|(_, body)| (self.support.resumes_parsers)(&body))
    }

    fn count_remaining(&self, rendering: &Rendering) -> u32 {
        (self.context_length).saturating_sub(rendering.token_ids.len() as u32)
    }

    async fn fetch_defaults(&self) -> Result<Option<EngineDefaults>, DiscoveryError> {
        let mut request = json!({"messages": [{"role": "user", "content": "Hi"}]});
        let Some(plain) = self.render(&request).await? else {
            return Ok(None);
        };

        // A greedy default hides the other defaults, and a default limit need not be a cap.
        let remaining = self.count_remaining(&plain);
        request["temperature"] = 1.into();
        request["max_tokens"] = remaining.into();
        let sampled = self.render(&request).await?.unwrap_or_default();

        let [plain_params, sampled_params] = [&plain, &sampled]
            .map(|rendering| SamplingDefaults::from_generation_config(rendering.sampling_params()));
        let sampling = SamplingDefaults {
            temperature: plain_params.temperature,
            ..sampled_params
        };

        // These come from a completion, because a chat's parsers override `skip_special_tokens`.
        let completion = json!({"prompt": "Hi"});
        let completions = post_json(self.client, "/v1/completions/render", &completion).await?;
        let params = &completions[0]["sampling_params"];
        let penalty = |name| params[name].as_f64().unwrap_or(0.0) as f32;

        Ok(Some(EngineDefaults {
            sampling: sampling.or(SamplingDefaults::NEUTRAL),
            max_tokens: sampled.max_tokens().filter(|limit| *limit < remaining),
            presence_penalty: penalty("presence_penalty"),
            frequency_penalty: penalty("frequency_penalty"),
            keeps_special_tokens: params["skip_special_tokens"] == false,
        }))
    }

    /// Returns the name of the first case that differs.
    async fn compare_outputs(
        &self,
        probe: &CodecProbe,
        rendering: &Rendering,
    ) -> Result<Option<&'static str>, DiscoveryError> {
        let is_limited = rendering.max_tokens() != Some(self.count_remaining(rendering));
        if is_limited || has_unknown_params(rendering.sampling_params()) {
            return Ok(Some("sampling parameters"));
        }
        let Some(outputs) = &probe.outputs else {
            return Ok(Some("unknown output format"));
        };

        for output in outputs {
            for is_streamed in [false, true] {
                let message = self.parse(rendering, output, is_streamed).await?;
                if message.is_none() || message != output.message {
                    return Ok(Some(output.name));
                }
            }
        }
        Ok(None)
    }

    async fn parse(
        &self,
        rendering: &Rendering,
        output: &ProbeOutput,
        is_streamed: bool,
    ) -> Result<Option<ProbeMessage>, DiscoveryError> {
        let chat = RenderedChat {
            fields: json!(rendering.fields).to_string(),
            grammar_hash: None,
            is_streamed,
            skips_special_tokens: false,
        };
        let mut parser = (self.support.create_parser)(rendering.token_ids.clone(), &chat);

        let request = parser.build_request(&output.token_ids, &json!({"finish_reason": "stop"}));
        let response = post_json(self.client, request.path, &request.body).await?;
        Ok(parser.parse_response(&response).ok().map(to_message))
    }
}

fn has_unknown_params(params: &Value) -> bool {
    let is_neutral =
        |value: &Value| value.is_null() || *value == false || *value == 0.0 || *value == json!([]);
    let mut params = params.as_object().into_iter().flatten();
    params.any(|(name, value)| !KNOWN_PARAMS.contains(&name.as_str()) && !is_neutral(value))
}

fn to_message(output: ParsedOutput) -> ProbeMessage {
    let mut tool_calls = Vec::new();
    for chunk in output.tool_calls {
        tool_calls.extend(chunk.name.map(|name| (name, String::new())));
        if let Some((_, arguments)) = tool_calls.get_mut(chunk.index as usize) {
            arguments.push_str(&chunk.arguments);
        }
    }

    ProbeMessage {
        reasoning: output.reasoning,
        content: output.text,
        tool_calls,
    }
}
