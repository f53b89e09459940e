//! `starling chat`: a terminal chat client for the gateway's OpenAI API.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use itertools::Itertools;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{ClientBuilder, RequestBuilder, Response};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_backend_remote::sse;

use super::admin_args::find_local_node;
use super::error::CliError;
use super::gateway_tls;

const EXAMPLES: &str = "\
Examples:
  starling chat
  starling chat -m 'Write a haiku about gossip.' --temperature 0.7 --stats
  git diff | starling chat --system 'Summarise this change in one sentence.'
  starling chat --url http://10.0.0.5:8000 --model my-model

Ctrl-C cancels the current response and Ctrl-D exits. Without -m, piped standard
input is sent as a single message.

Exit codes: 0 success, 1 request failed, 3 no gateway reachable.";

/// Chat with a model, streaming its responses.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct ChatArgs {
    /// Send one message and exit
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// System prompt
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Sampling temperature; 0 is greedy
    #[arg(long, value_name = "0..2")]
    temperature: Option<f32>,
    /// Maximum number of output tokens
    #[arg(long, value_name = "N", default_value_t = 1024)]
    max_tokens: u32,
    /// Model name [default: the first model that the gateway lists]
    #[arg(long)]
    model: Option<String>,
    /// Gateway URL [default: the local node's gateway]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// PEM file of CA certificates to trust for an HTTPS --url [default: the system's]
    #[arg(long, value_name = "FILE", requires = "url")]
    ca_file: Option<PathBuf>,
    /// API key
    #[arg(
        long,
        value_name = "KEY",
        env = "STARLING_API_KEY",
        hide_env_values = true
    )]
    api_key: Option<String>,
    /// Data directory of the local node
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print TTFT, token count and throughput to standard error after each response
    #[arg(long)]
    stats: bool,
}

/// A conversation with one model at one gateway.
struct ChatSession {
    http: reqwest::Client,
    url: String,
    model: String,
    messages: Vec<Value>,
    options: ChatArgs,
}

impl ChatArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let piped = self.message.is_none() && !std::io::stdin().is_terminal();
        let mut message = self.message.clone();
        if piped {
            let input = std::io::read_to_string(std::io::stdin()).map_err(CliError::failed)?;
            message = Some(input.trim().to_owned());
        }
        if message.as_ref().is_some_and(|text| text.trim().is_empty()) {
            return Err(CliError::Usage("the message is empty".to_owned()));
        }
        let mut session = ChatSession::open(self).await?;
        match message {
            Some(text) => session.send_message(&text).await,
            None => session.run_interactive().await,
        }
    }

    /// Returns the gateway's URL and a client that trusts its certificate.
    fn find_gateway(&self) -> Result<(String, ClientBuilder), CliError> {
        let client = reqwest::Client::builder();
        // Plain HTTP needs no root certificates, so skip loading the system's, which may be
        // missing.
        let without_roots = |client: ClientBuilder| client.tls_certs_only([]);

        if let Some(url) = self.url.as_deref().map(base_url) {
            let client = match &self.ca_file {
                _ if !url.starts_with("https:") => without_roots(client),
                Some(path) => gateway_tls::trust_ca(client, path)?,
                None => client,
            };
            return Ok((url, client));
        }

        let node = find_local_node(self.data_dir.clone())?;
        let http = node.http.ok_or_else(|| {
            CliError::Unreachable(format!(
                "node {} has no gateway; pass --url or the --data-dir of a gateway node",
                node.name
            ))
        })?;

        Ok(match &node.tls_cert_file {
            Some(path) => (
                format!("https://{http}"),
                gateway_tls::pin_certificate(client, path)?,
            ),
            None => (format!("http://{http}"), without_roots(client)),
        })
    }

    /// Builds the authorization header, marked sensitive to keep it out of logs.
    fn auth_headers(&self) -> Result<HeaderMap, CliError> {
        let mut headers = HeaderMap::new();
        if let Some(key) = &self.api_key {
            let value = HeaderValue::from_str(&format!("Bearer {key}"));
            let mut value = value.map_err(|_| {
                CliError::Usage("--api-key: visible ASCII characters only".to_owned())
            })?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        Ok(headers)
    }
}

/// Strips a trailing `/v1` and defaults the scheme to `http`.
fn base_url(text: &str) -> String {
    let text = text
        .trim()
        .trim_end_matches('/')
        .trim_end_matches("/v1")
        .trim_end_matches('/');
    if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    }
}

impl ChatSession {
    async fn open(options: ChatArgs) -> Result<Self, CliError> {
        let (url, http) = options.find_gateway()?;
        let http = http
            .no_proxy()
            .connect_timeout(Duration::from_secs(5))
            .default_headers(options.auth_headers()?)
            .build()
            .map_err(CliError::failed)?;
        let model = match &options.model {
            Some(model) => model.clone(),
            None => first_model(&http, &url).await?,
        };
        let system_message = |text| json!({"role": "system", "content": text});
        let messages = options.system.iter().map(system_message).collect();
        Ok(Self {
            http,
            url,
            model,
            messages,
            options,
        })
    }

    async fn run_interactive(&mut self) -> Result<(), CliError> {
        eprintln!(
            "{} at {}. Ctrl-C cancels a response, Ctrl-D exits.",
            self.model, self.url
        );
        while let Some(text) = read_input_line().await? {
            if text.trim().is_empty() {
                continue;
            }
            // Keep the conversation if a request fails, for example because it is too long.
            if let Err(error) = self.send_message(text.trim()).await {
                eprintln!("{error}");
                self.messages.pop();
            }
        }
        eprintln!();
        Ok(())
    }

    /// Sends a message and appends it and the response to the history.
    async fn send_message(&mut self, text: &str) -> Result<(), CliError> {
        self.messages.push(json!({"role": "user", "content": text}));
        let mut body = json!({
            "model": self.model,
            "messages": self.messages,
            "max_tokens": self.options.max_tokens,
            "stream": true,
            "stream_options": {"include_usage": true},
        });
        if let Some(temperature) = self.options.temperature {
            body["temperature"] = json!(temperature);
        }
        let text = self.stream_response(&body).await?;
        self.messages
            .push(json!({"role": "assistant", "content": text}));
        Ok(())
    }

    /// Prints output as it arrives. Ctrl-C drops the response, which cancels the request at the
    /// worker.
    async fn stream_response(&self, body: &Value) -> Result<String, CliError> {
        let started = Instant::now();
        let request = self.http.post(format!("{}/v1/chat/completions", self.url));
        let response = send_request(request.json(body), &self.url).await?;

        let mut events = sse::SseDecoder::default();
        let mut text = String::new();
        let mut stats = ResponseStats {
            started,
            first_token_at: None,
            prompt_tokens: 0,
            output_tokens: 0,
        };

        let mut chunks = response.bytes_stream();
        loop {
            let chunk = tokio::select! {
                _ = tokio::signal::ctrl_c() => {
                    println!();
                    return Ok(text);
                }
                chunk = chunks.next() => chunk,
            };
            let Some(chunk) = chunk else {
                return Err(CliError::failed("response stream ended unexpectedly"));
            };
            let chunk = chunk.map_err(|error| {
                let reason = format_error_chain(&error);
                CliError::Failed(format!("response stream failed: {reason}"))
            })?;

            let mut payloads = Vec::new();
            events
                .push(&chunk, &mut payloads)
                .map_err(CliError::failed)?;
            for payload in payloads {
                let data = String::from_utf8_lossy(&payload);
                if data == "[DONE]" {
                    println!();
                    if self.options.stats {
                        stats.print();
                    }
                    return Ok(text);
                }
                self.print_event(&data, &mut text, &mut stats)?;
            }
        }
    }

    fn print_event(
        &self,
        data: &str,
        text: &mut String,
        stats: &mut ResponseStats,
    ) -> Result<(), CliError> {
        let event: CompletionChunk =
            serde_json::from_str(data).map_err(|e| CliError::Failed(format!("{e}: {data}")))?;
        if let Some(error) = event.error {
            println!();
            return Err(CliError::Failed(error.message));
        }

        if let Some(usage) = event.usage {
            stats.prompt_tokens = usage.prompt_tokens;
            stats.output_tokens = usage.completion_tokens;
        }

        for choice in event.choices {
            let Some(content) = choice.delta.content.filter(|content| !content.is_empty()) else {
                continue;
            };
            stats.first_token_at.get_or_insert_with(Instant::now);
            text.push_str(&content);
            print!("{content}");
        }

        std::io::stdout().flush().map_err(CliError::failed)
    }
}

#[derive(Deserialize)]
struct CompletionChunk {
    #[serde(default)]
    choices: Vec<Choice>,
    usage: Option<Usage>,
    error: Option<ErrorBody>,
}

#[derive(Deserialize)]
struct Choice {
    delta: Delta,
}

#[derive(Deserialize)]
struct Delta {
    content: Option<String>,
}

#[derive(Deserialize)]
struct Usage {
    prompt_tokens: u64,
    completion_tokens: u64,
}

#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

struct ResponseStats {
    started: Instant,
    first_token_at: Option<Instant>,
    prompt_tokens: u64,
    output_tokens: u64,
}

impl ResponseStats {
    fn print(&self) {
        let Some(first_token_at) = self.first_token_at else {
            return;
        };
        let ttft_ms = first_token_at.duration_since(self.started).as_millis();
        // Decode throughput excludes the first token.
        let secs = first_token_at.elapsed().as_secs_f64();
        let rate = if secs > 0.0 {
            self.output_tokens.saturating_sub(1) as f64 / secs
        } else {
            0.0
        };
        eprintln!(
            "prompt {} tokens, TTFT {ttft_ms} ms, output {} tokens, {rate:.1} tokens/s",
            self.prompt_tokens, self.output_tokens
        );
    }
}

/// Reads a line, or returns `None` on Ctrl-D. Ctrl-C prints a new prompt.
async fn read_input_line() -> Result<Option<String>, CliError> {
    // A blocking read cannot be canceled, so start it once and keep awaiting it after Ctrl-C.
    let mut line = tokio::task::spawn_blocking(|| {
        let mut text = String::new();
        std::io::stdin()
            .read_line(&mut text)
            .map(|bytes| (bytes > 0).then_some(text))
    });
    loop {
        eprint!("> ");
        std::io::stderr().flush().map_err(CliError::failed)?;
        tokio::select! {
            _ = tokio::signal::ctrl_c() => eprintln!("  (Ctrl-D to exit)"),
            line = &mut line => return line.map_err(CliError::failed)?.map_err(CliError::failed),
        }
    }
}

async fn first_model(http: &reqwest::Client, url: &str) -> Result<String, CliError> {
    let request = http.get(format!("{url}/v1/models"));
    let response = send_request(request.timeout(Duration::from_secs(10)), url).await?;
    let list: Value = response
        .json()
        .await
        .map_err(|e| CliError::Failed(format_error_chain(&e)))?;
    let first = list["data"][0]["id"].as_str().map(str::to_owned);
    first.ok_or_else(|| CliError::failed("the gateway serves no model yet: no worker is ready"))
}

/// Sends a request to the gateway at `url`. Turns a non-2xx response into an error with the message
/// from its body.
async fn send_request(request: RequestBuilder, url: &str) -> Result<Response, CliError> {
    let unreachable_error =
        |error| CliError::Unreachable(format!("{url}: {}", format_error_chain(&error)));
    let response = request.send().await.map_err(unreachable_error)?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body: Value = response.json().await.unwrap_or_default();
    let message = body["error"]["message"].as_str();
    Err(message.map_or_else(|| CliError::failed(status), CliError::failed))
}

/// Formats an error and its sources on one line.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |&error| error.source()).join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_is_normalized() {
        for text in [
            "127.0.0.1:8000",
            "http://127.0.0.1:8000/",
            "http://127.0.0.1:8000/v1",
            " 127.0.0.1:8000/v1/ ",
        ] {
            assert_eq!(base_url(text), "http://127.0.0.1:8000");
        }
        assert_eq!(
            base_url("https://models.example/v1"),
            "https://models.example"
        );
    }
}
