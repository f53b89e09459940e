//! `starling chat`: a terminal chat client for the gateway's OpenAI API.

use std::io::{IsTerminal, Write};
use std::time::Instant;

use clap::Args;
use futures::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_backend_remote::sse;
use starling_platform::thread::spawn_blocking;

use super::gateway_client::{GatewayArgs, GatewayClient, format_error_chain};
use crate::cli::error::CliError;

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
pub(crate) struct ChatArgs {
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
    #[command(flatten)]
    gateway: GatewayArgs,
    /// Print TTFT, token count and throughput to standard error after each response
    #[arg(long)]
    stats: bool,
}

/// A conversation with one model at one gateway.
struct ChatSession {
    gateway: GatewayClient,
    model: String,
    messages: Vec<Value>,
    options: ChatArgs,
}

impl ChatArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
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
}

impl ChatSession {
    async fn open(options: ChatArgs) -> Result<Self, CliError> {
        let gateway = options.gateway.connect()?;
        let model = match &options.model {
            Some(model) => model.clone(),
            None => gateway.find_model(None).await?.id,
        };
        let system_message = |text| json!({"role": "system", "content": text});
        let messages = options.system.iter().map(system_message).collect();
        Ok(Self {
            gateway,
            model,
            messages,
            options,
        })
    }

    async fn run_interactive(&mut self) -> Result<(), CliError> {
        eprintln!(
            "{} at {}. Ctrl-C cancels a response, Ctrl-D exits.",
            self.model, self.gateway.url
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
        let response = self.gateway.post("/v1/chat/completions", body).await?;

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
    let mut line = spawn_blocking(|| {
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
