//! Chat completions with shared prefixes, sessions, tenants, adapters, tools, schemas, penalties,
//! stop strings, log probabilities, images, pass-through, deadlines and cancellations.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use hyper::header::{AUTHORIZATION, HeaderValue};
use itertools::Itertools;
use rand::random_bool;
use serde_json::{Value, json};
use starling_engine::simulated::byte_to_token;
use starling_fake_server::top_logprobs;
use strum::VariantArray;
use tokio::time::{Instant, timeout};

use super::expectation::Expectation;
use super::prompt::{Answer, Prompt};
use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};
use crate::multimodal::engine::{
    SHORT_CHOICE_SEED, SHORT_CHOICE_TOKENS, force_pass_through, num_starts, pass_through_tag,
};
use crate::oracle::ADAPTERS;
use crate::scenario::{Scenario, pick, random_ms};

/// How long after its deadline a request may end.
const DEADLINE_SLACK: Duration = Duration::from_millis(500);

/// The only answer that the schema of a response or tool allows.
const CONSTRAINED_ANSWER: &str = r#"{"city":"Oslo"}"#;

/// Few texts get images, so that one text often meets the cached blocks of its other image.
const NUM_IMAGE_TEXTS: usize = 2;

/// Long enough that faults often strike after one choice has ended and before the others.
const LONG_ANSWER_TOKENS: u32 = 120;

/// The first ones occur in answers. The others only begin to, so that text is held back.
const STOP_STRINGS: [&str; 6] = ["in ", " s", "or", " !", "a!", "r!"];

const STATIC_MODELS: [&str; 4] = ["simulated", "simulated", "simulated", "adapter"];

/// A chat of any kind may also have an adapter and several choices.
#[derive(Debug, Clone, Copy, VariantArray)]
pub(crate) enum ChatKind {
    Text,
    JsonSchema,
    Tools,
    Penalty,
    Stop,
    Logprobs,
    Image,
    PassThrough,
    /// The last of three choices ends long before the others.
    UnevenChoices,
}

impl ChatKind {
    fn draw(scenario: &Scenario) -> Self {
        match rand::random_range(0..12) {
            0 => Self::JsonSchema,
            1 => Self::Tools,
            2 => Self::Penalty,
            3 | 4 if scenario.is_multimodal => Self::Image,
            5 | 6 if scenario.is_multimodal => Self::PassThrough,
            7 => Self::Stop,
            8 if scenario.server.is_some() => Self::Logprobs,
            9 | 10 if scenario.is_multimodal && scenario.has_waiting_streams => Self::UnevenChoices,
            _ => Self::Text,
        }
    }
}

pub(crate) struct Chats<'a> {
    cluster: &'a Cluster,
    prompts: &'a [Prompt],
    image_prompts: Vec<Prompt>,
    long_prompt: Prompt,
    /// The weights that have answered under each `x-starling-model-version`.
    versions: RefCell<HashMap<HeaderValue, Option<u32>>>,
}

impl<'a> Chats<'a> {
    pub(crate) fn new(cluster: &'a Cluster, prompts: &'a [Prompt]) -> Self {
        Self {
            cluster,
            prompts,
            image_prompts: Prompt::draw_with_images(&prompts[..NUM_IMAGE_TEXTS]),
            long_prompt: prompts[0].with_max_tokens(LONG_ANSWER_TOKENS),
            versions: RefCell::default(),
        }
    }

    /// Sends one request, or now and then enough to fill the workers.
    pub(crate) async fn send_some(&self) {
        let num_requests = if random_bool(0.05) { 10 } else { 1 };
        join_all((0..num_requests).map(|_| self.send_one(self.draw_model()))).await;
    }

    /// Sends one request for each on-demand adapter.
    pub(crate) async fn send_to_adapters(&self) {
        if self.cluster.scenario.has_adapters {
            join_all(ADAPTERS.map(|name| self.send_one(name))).await;
        }
    }

    /// Ends a generation that would outlast the run, by leaving or with a stop string.
    pub(crate) async fn abandon_long_request(&self) {
        let mut body = json!({
            "model": "simulated",
            "prompt": "Row on.",
            "max_tokens": 3_000,
            "ignore_eos": true,
            "stream": random_bool(0.5),
        });
        if random_bool(0.3) {
            body["stop"] = json!(" ");
        }

        let mut request = http::request("POST", "/v1/completions", Some(body));
        request.headers_mut().remove(http::TIMEOUT_HEADER);
        let gateway = self.cluster.pick_gateway().await;
        timeout(random_ms(0..2_000), gateway.http.send(request))
            .await
            .ok();
    }

    fn draw_model(&self) -> &'static str {
        if self.cluster.scenario.has_adapters && random_bool(0.5) {
            return pick(&ADAPTERS);
        }
        pick(&STATIC_MODELS)
    }

    /// Waits until every gateway answers.
    pub(crate) async fn check_recovery(&self) {
        let checks = self
            .cluster
            .with_role("gateway")
            .into_iter()
            .map(|gateway| {
                eventually(Invariant::ServiceReturns, async || {
                    self.complete(gateway, pick(&STATIC_MODELS), http::REQUEST_TIMEOUT)
                        .await
                })
            });
        join_all(checks).await;
    }

    async fn send_one(&self, model: &str) {
        let gateway = self.cluster.pick_gateway().await;
        let name = &gateway.machine.name;

        let is_urgent = random_bool(0.1);
        let deadline = if is_urgent {
            random_ms(100..3_000)
        } else {
            http::REQUEST_TIMEOUT
        };
        let completion = self.complete(gateway, model, deadline);
        let outcome = if random_bool(0.15) {
            timeout(random_ms(0..pick(&[300, 2_000])), completion).await
        } else {
            Ok(completion.await)
        };

        match outcome {
            Ok(Ok(())) => history::record("chat completed", name),
            Ok(Err(error)) if is_urgent && (error.is_timeout() || error.is_overload()) => {
                history::record("chat missed a short deadline", error)
            }
            Ok(Err(error)) if self.cluster.scenario.sheds && error.is_overload() => {
                history::record("chat shed", error);
            }
            // No worker can continue such a stream. Before its first token, it must start again.
            Ok(Err(error @ HttpError::PassThroughInterrupted(_))) => {
                self.cluster
                    .record_failure("chat", format!("{name}: {error}"));
            }
            Ok(Err(error)) if self.cluster.scenario.harms_one_worker => {
                history::violate(
                    Invariant::OneWorkerFaultFailsNoChat,
                    format!("{name}: {error}"),
                );
            }
            Ok(Err(error @ (HttpError::Connect(_) | HttpError::Connection(_)))) => {
                self.cluster
                    .record_failure("chat connection", format!("{name}: {error}"));
            }
            Ok(Err(error)) => self
                .cluster
                .record_failure("chat", format!("{name}: {error}")),
            Err(_) => history::record("chat cancelled", name),
        }
    }

    /// Sends a random request, and checks its answer.
    async fn complete(
        &self,
        gateway: &Member,
        model: &str,
        deadline: Duration,
    ) -> Result<(), HttpError> {
        let kind = ChatKind::draw(&self.cluster.scenario);
        let prompt = match kind {
            ChatKind::Image | ChatKind::PassThrough => pick(&self.image_prompts),
            ChatKind::UnevenChoices => self.long_prompt.clone(),
            _ => pick(self.prompts),
        };

        let body = draw_body(kind, model, &prompt, &self.cluster.scenario);
        let mut request = http::request("POST", "/v1/chat/completions", Some(body.clone()));
        let headers = request.headers_mut();
        headers.insert(http::TIMEOUT_HEADER, (deadline.as_millis() as u64).into());
        headers.insert(AUTHORIZATION, http::bearer(pick(&http::TENANTS)));
        if random_bool(0.3) {
            headers.insert("x-session-id", rand::random_range(0..3_u16).into());
        }
        let expectation = Expectation::draw(self.cluster, model, headers);

        let start = Instant::now();
        let response = gateway.http.send(request).await;
        if start.elapsed() > deadline + DEADLINE_SLACK && !gateway.was_frozen.get() {
            let detail = format!("a deadline of {deadline:?} took {:?}", start.elapsed());
            history::violate(Invariant::RequestsEnd, detail);
        }

        let parsed = response.and_then(|reply| Ok((parse_completion(&body, reply.body())?, reply)));
        if parsed.as_ref().is_err_and(HttpError::is_not_found) && expectation.may_be_unregistered()
        {
            history::count("unregistered adapter requested", 1);
            return Ok(());
        }

        let (completion, response) = parsed?;
        let choices = &completion.choices;
        count_answer(kind, &body, choices.len());
        let candidates = expectation.check_version(response.headers());

        if matches!(kind, ChatKind::Tools | ChatKind::JsonSchema) {
            if choices.iter().any(|choice| choice != CONSTRAINED_ANSWER) {
                let detail = format!("expected {CONSTRAINED_ANSWER}, got {choices:?}");
                history::violate(Invariant::AnswersMatch, detail);
            }
            return Ok(());
        }

        if matches!(kind, ChatKind::UnevenChoices) {
            let long_choices = &choices[..choices.len() - 1];
            let answers =
                prompt.check_answer(long_choices, &candidates, &expectation.adapters(), None);
            answers
                .iter()
                .for_each(|answer| completion.check_short_choice(answer));
            return Ok(());
        }

        let stop = body["stop"].as_str();
        let answers = prompt.check_answer(choices, &candidates, &expectation.adapters(), stop);
        completion.check_accounting(&answers);
        // Later choices, and a retry on the same worker, may find the prompt.
        if body["cache_salt"].is_string() && choices.len() == 1 && !self.cluster.is_faulty.get() {
            completion.check_nothing_was_cached();
        }
        if matches!(kind, ChatKind::Logprobs) {
            completion.check_logprobs();
        }

        let weights = answers.first().map(|answer| answer.weights);
        // A stream may move to other weights between its headers and its first token. A stop string
        // may leave too little text to tell the weights.
        if body["stream"] == false && stop.is_none() {
            let version = &response.headers()["x-starling-model-version"];
            if *self
                .versions
                .borrow_mut()
                .entry(version.clone())
                .or_insert(weights)
                != weights
            {
                let detail = format!("{version:?} names two sets of weights");
                history::violate(Invariant::AnswersMatch, detail);
            }
        }
        Ok(())
    }
}

fn count_answer(kind: ChatKind, body: &Value, num_choices: usize) {
    history::count(&format!("answered {kind:?}"), 1);
    if body["model"] == "adapter" {
        history::count("answered with an adapter", 1);
    }
    if ADAPTERS.iter().any(|name| body["model"] == *name) {
        history::count("answered with an on-demand adapter", 1);
    }
    if num_choices > 1 {
        history::count("answered with several choices", 1);
    }

    let Some(tag) = pass_through_tag(body) else {
        return;
    };
    let starts = num_starts(tag);
    assert!(starts >= num_choices, "a chat did not pass through");
    if starts > num_choices {
        let stream = &body["stream"];
        let event = format!("answered after a pass-through restart, stream={stream}");
        history::count(&event, 1);
    }
}

fn draw_body(kind: ChatKind, model: &str, prompt: &Prompt, scenario: &Scenario) -> Value {
    let mut body = json!({
        "model": model,
        "messages": prompt.messages,
        "max_tokens": prompt.max_tokens,
        "temperature": 0,
        "stream": random_bool(0.7),
        "n": 1,
    });
    if scenario.has_waiting_streams {
        body["n"] = json!(pick(&[1, 1, 1, 2, 3]));
        body["priority"] = json!(pick(&[0, 0, 10]));
    }
    // A salt makes the prompt new to the caches, which fills them until they evict.
    if random_bool(0.3) {
        body["cache_salt"] = json!(rand::random::<u32>().to_string());
    }

    add_parameters(kind, &mut body);
    if body["stream"] == true {
        body["stream_options"] = json!({"include_usage": true});
    }
    body
}

fn add_parameters(kind: ChatKind, body: &mut Value) {
    let schema = json!({
        "type": "object",
        "properties": {"city": {"enum": ["Oslo"]}},
        "required": ["city"],
        "additionalProperties": false,
    });
    match kind {
        ChatKind::JsonSchema => {
            let format = json!({"name": "answer", "strict": true, "schema": schema});
            body["response_format"] = json!({"type": "json_schema", "json_schema": format});
            body["max_tokens"] = json!(64);
        }
        ChatKind::Tools => {
            let function = json!({"name": "f", "strict": true, "parameters": schema});
            body["tools"] = json!([{"type": "function", "function": function}]);
            body["tool_choice"] = json!({"type": "function", "function": {"name": "f"}});
            body["max_tokens"] = json!(64);
        }
        // Too small to change the simulated engine's greedy answer.
        ChatKind::Penalty => body["presence_penalty"] = json!(0.1),
        ChatKind::Stop => body["stop"] = json!(pick(&STOP_STRINGS)),
        ChatKind::Logprobs => {
            body["logprobs"] = json!(true);
            body["top_logprobs"] = json!(2);
        }
        ChatKind::PassThrough => {
            force_pass_through(body);
            // A stream can restart only for a moment.
            body["stream"] = json!(random_bool(0.5));
        }
        // Each choice has the next seed.
        ChatKind::UnevenChoices => {
            body["n"] = json!(3);
            body["seed"] = json!(SHORT_CHOICE_SEED - 2);
        }
        ChatKind::Text | ChatKind::Image => {}
    }
}

struct Completion {
    /// The text or tool arguments of each choice.
    choices: Vec<String>,
    /// One for each choice, in any order.
    finish_reasons: Vec<String>,
    /// For each choice, one entry per token.
    logprobs: Vec<Vec<Value>>,
    usage: Value,
}

impl Completion {
    /// Failovers, migrations and preemptions must not show in what the client pays for.
    fn check_accounting(&self, answers: &[Answer]) {
        let num_choices = self.choices.len();
        let usage = &self.usage;
        let cached_tokens = usage["prompt_tokens_details"]["cached_tokens"].as_u64();

        let is_exact = |answer: &Answer| {
            let completion_tokens = num_choices * answer.completion_tokens;
            self.finish_reasons == vec![answer.finish_reason; num_choices]
                && usage["prompt_tokens"] == answer.prompt_tokens
                && usage["completion_tokens"] == completion_tokens
                && usage["total_tokens"] == answer.prompt_tokens + completion_tokens
                && cached_tokens.unwrap_or(0) <= answer.prompt_tokens as u64
        };
        if !answers.iter().any(is_exact) {
            let reasons = &self.finish_reasons;
            let detail = format!("{num_choices} of {answers:?} ended with {reasons:?} and {usage}");
            history::violate(Invariant::UsageIsExact, detail);
        }
    }

    /// A choice that has ended must not be continued with the others. Each byte is a token.
    fn check_short_choice(&self, long: &Answer) {
        let num_tokens = SHORT_CHOICE_TOKENS as usize;
        let total = 2 * long.completion_tokens + num_tokens;
        if self.choices[2] != self.choices[0][..num_tokens]
            || self.usage["completion_tokens"] != total
        {
            let detail = format!("{:?} ended with {}", self.choices, self.usage);
            history::violate(Invariant::AnswersMatch, detail);
        }
    }

    /// A request's own blocks must not count as cached tokens after a migration or preemption.
    fn check_nothing_was_cached(&self) {
        if self.usage["prompt_tokens_details"]["cached_tokens"] != 0 {
            let detail = format!("a new prompt ended with {}", self.usage);
            history::violate(Invariant::UsageIsExact, detail);
        }
    }

    /// The entries must spell the text, have the server's values, and lead their alternatives.
    fn check_logprobs(&self) {
        for (text, entries) in self.choices.iter().zip(&self.logprobs) {
            let tokens = entries.iter().filter_map(|entry| entry["token"].as_str());
            let is_exact = |entry: &Value| {
                let top = &entry["top_logprobs"];
                let expected = match entry["token"].as_str().unwrap().as_bytes() {
                    [byte] => json!(top_logprobs(byte_to_token(*byte))[0].1),
                    _ => entry["logprob"].clone(),
                };
                is_close(&entry["logprob"], &expected)
                    && top[0]["token"] == entry["token"]
                    && top[0]["logprob"] == entry["logprob"]
                    && top[1].is_object()
            };

            let spelled = String::from_iter(tokens);
            if spelled.trim_end_matches("<|im_end|>") != text || !entries.iter().all(is_exact) {
                let detail = format!("{text:?} has the log probabilities {}", json!(entries));
                history::violate(Invariant::AnswersMatch, detail);
            }
        }
    }
}

/// Compares log probabilities, which the gateway rounds to `f32`.
fn is_close(one: &Value, other: &Value) -> bool {
    (one.as_f64().unwrap() - other.as_f64().unwrap()).abs() < 1e-6
}

fn parse_completion(request: &Value, response: &str) -> Result<Completion, HttpError> {
    let mut answers = vec![String::new(); request["n"].as_u64().unwrap() as usize];
    let mut logprobs = vec![Vec::new(); answers.len()];
    let mut finish_reasons = Vec::new();
    let mut usage = Value::Null;
    let (documents, field) = if request["stream"] == true {
        let events = response
            .lines()
            .filter_map(|line| line.strip_prefix("data: "));
        (events.filter(|event| *event != "[DONE]").collect(), "delta")
    } else {
        (vec![response], "message")
    };
    let documents = documents.into_iter().map(serde_json::from_str);
    let documents: Vec<Value> = documents.map(Result::unwrap).collect();
    for document in &documents {
        let Some(choices) = document["choices"].as_array() else {
            let has_output = answers.iter().any(|answer| !answer.is_empty());
            if has_output && pass_through_tag(request).is_some() {
                return Err(HttpError::PassThroughInterrupted(document.to_string()));
            }
            return Err(HttpError::Stream(document.to_string()));
        };
        for choice in choices {
            let index = choice["index"].as_u64().unwrap() as usize;
            answers[index] += choice[field]["content"].as_str().unwrap_or_default();
            let arguments = &choice[field]["tool_calls"][0]["function"]["arguments"];
            answers[index] += arguments.as_str().unwrap_or_default();
            let entries = choice["logprobs"]["content"].as_array();
            logprobs[index].extend(entries.into_iter().flatten().cloned());
            finish_reasons.extend(choice["finish_reason"].as_str().map(str::to_owned));
        }
        usage = document["usage"].clone();
    }

    if let Err(problem) = check_framing(request, response, &documents) {
        let detail = format!("{problem}: {response}");
        history::violate(Invariant::ResponsesAreWellFormed, detail);
    }

    Ok(Completion {
        choices: answers,
        finish_reasons,
        logprobs,
        usage,
    })
}

/// Checks a successful response's ID, model, roles, finish reasons and `[DONE]` event.
fn check_framing(request: &Value, response: &str, documents: &[Value]) -> Result<(), &'static str> {
    let is_streamed = request["stream"] == true;
    if is_streamed && !response.trim_end().ends_with("data: [DONE]") {
        return Err("the stream lacks [DONE]");
    }
    if !documents.iter().map(|document| &document["id"]).all_equal() {
        return Err("the ID changes");
    }
    if documents
        .iter()
        .any(|document| document["model"] != request["model"])
    {
        return Err("the model is not the request's");
    }

    let field = if is_streamed { "delta" } else { "message" };
    for index in 0..request["n"].as_u64().unwrap() {
        let choices = documents
            .iter()
            .flat_map(|document| document["choices"].as_array().unwrap());
        let parts = Vec::from_iter(choices.filter(|choice| choice["index"] == index));

        if parts
            .first()
            .is_none_or(|part| part[field]["role"] != "assistant")
        {
            return Err("a choice does not begin with its role");
        }
        let finish = parts
            .iter()
            .position(|part| part["finish_reason"].is_string());
        if finish != Some(parts.len() - 1) {
            return Err("a choice does not end with its finish reason");
        }
    }
    Ok(())
}
