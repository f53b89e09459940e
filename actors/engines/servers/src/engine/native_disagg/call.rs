//! Runs one sequence on a server that takes part in native disaggregation.
//!
//! Only the first token proves that a decode server has read the blocks. If that token is late, the
//! request is aborted and sent again without the ticket. vLLM renews the leases of queued requests
//! with heartbeats, but those are unacknowledged and stop when the server stalls, so they do not
//! extend the deadline.

use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use starling_engine::interface::native_disagg::{NativePhase, PrefillTicket, TicketCallback};
use starling_engine::{SequenceError, SequenceRequest};
use starling_metrics::Metric;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::cache_epochs::CacheEpochs;
use crate::engine::completion;
use crate::engine::messages::{EventSender, IoEvent, IoRequest};
use crate::engine::sequence::PROBE_ID;
use crate::engine::task_context::TaskContext;
use crate::shared::api::disagg::{BootstrapProtocol, DisaggProtocol, PullProtocol, PushProtocol};
use crate::shared::api::query::get_json;
use crate::shared::api::requests::convert_media;
use crate::shared::http::addresses::BootstrapAddress;
use crate::shared::http::{HttpClient, MAX_BODY_BYTES, read_body_up_to};
use crate::shared::options::{NativeDisaggOptions, ServerOptions};
use crate::shared::protocol::json_fields::{
    epoch_salt, merge, parse_count, parse_token_ids, without_logprobs,
};
use crate::shared::protocol::types::{HttpRequest, ResponseChunk, StreamEnd};

/// A request is sent again after its own lease, or that of a request with the same prefix, expires.
const MAX_ATTEMPTS: usize = 3;
/// A ticket is used only if at least `1 / LEASE_MARGIN_DIVISOR` of the lease remains after the
/// server's queueing delay, because an expiry inside the server invalidates a cache partition.
const LEASE_MARGIN_DIVISOR: u32 = 5;

/// What the calls of one engine share.
pub(crate) struct NativeDisagg {
    options: NativeDisaggOptions,
    protocol: &'static DisaggProtocol,
    epochs: Mutex<CacheEpochs>,
    bootstrap_client: OnceLock<Option<HttpClient>>,
}

impl NativeDisagg {
    /// Returns `None` if native disaggregation is off.
    pub(crate) fn new(server: &ServerOptions) -> Option<Self> {
        Some(Self {
            options: server.native_disagg.clone()?,
            protocol: server.kind.capabilities.native_disagg.as_ref()?,
            // Use a random epoch: a worker restart loses the epochs but not the server's cache.
            epochs: Mutex::new(CacheEpochs::new(rand::random())),
            bootstrap_client: OnceLock::new(),
        })
    }
}

/// Runs one sequence. One without a phase needs it too, because it shares the server's prefix cache.
pub(crate) struct NativeCall {
    pub(crate) shared: Arc<NativeDisagg>,
    pub(crate) phase: Option<NativePhase>,
    /// See [`crate::shared::state::StateTracker::cache_epoch`].
    pub(crate) weights_epoch: u64,
    pub(crate) sequence: SequenceRequest,
    /// How long the request is expected to wait inside the server.
    pub(crate) queue_delay: Duration,
}

impl NativeCall {
    /// Sends `request` with the fields of its phase. Unless canceled, always sends a final chunk.
    pub(crate) async fn run(
        mut self,
        context: &TaskContext,
        request: IoRequest,
        sender: &EventSender,
        canceled: oneshot::Receiver<()>,
    ) {
        let result = match (self.shared.protocol, self.phase.take()) {
            (DisaggProtocol::Push(push), phase) => tokio::select! {
                _ = canceled => return,
                result = self.run_paired(push, context, request, phase, sender) => result,
            },
            (DisaggProtocol::Pull(pull), Some(NativePhase::Prefill(on_ticket))) => tokio::select! {
                _ = canceled => return,
                result = self.prefill(pull, context, request.http_request, on_ticket, sender) => result,
            },
            (DisaggProtocol::Pull(_), phase) => {
                let ticket = match phase {
                    // A server with a bootstrap service only sends blocks, and crashes on a ticket.
                    Some(NativePhase::Decode(ticket))
                        if self.shared.options.bootstrap.is_none() =>
                    {
                        Some(ticket)
                    }
                    _ => None,
                };
                self.generate(context, request, ticket, sender, canceled)
                    .await
            }
        };

        if let Err(error) = result {
            sender
                .send(IoEvent::Chunk(
                    self.sequence.id,
                    ResponseChunk::error(error),
                ))
                .await;
        }
    }

    /// Runs one of two phases that start at once. No lease can expire during their transfer.
    async fn run_paired(
        &self,
        protocol: &PushProtocol,
        context: &TaskContext,
        mut request: IoRequest,
        phase: Option<NativePhase>,
        sender: &EventSender,
    ) -> Result<(), SequenceError> {
        let params = match phase {
            Some(NativePhase::Prefill(on_ticket)) => {
                let address = self.bootstrap_address()?;
                let params = (protocol.pair_params)(address, context.options.rank);
                on_ticket(params.to_string());
                params
            }
            Some(NativePhase::Decode(ticket)) => {
                redeem(ticket, Instant::now()).ok_or_else(|| {
                    unavailable("the request was queued for longer than --native-lease-secs")
                })?
            }
            None if request.id == PROBE_ID => (protocol.probe_params)(),
            None => {
                return Err(unavailable(
                    "a disaggregated server of this kind cannot run both phases",
                ));
            }
        };

        merge(&mut request.http_request.body, params);
        request.is_single_use = true;
        completion::run(context, request, sender).await;
        Ok(())
    }

    async fn prefill(
        &self,
        protocol: &PullProtocol,
        context: &TaskContext,
        mut request: HttpRequest,
        on_ticket: TicketCallback,
        sender: &EventSender,
    ) -> Result<(), SequenceError> {
        merge(&mut request.body, (protocol.prefill_params)());
        let mut composed_params = None;
        if let Some(bootstrap) = protocol.bootstrap_of(&self.shared.options.group) {
            let [prefill, decode] = self.query_bootstrap(bootstrap, context).await?;
            merge(&mut request.body, prefill);
            composed_params = Some(decode);
        }

        // Servers return the transfer parameters only in unstreamed responses.
        request.body["stream"] = false.into();
        request.body["stream_options"] = Value::Null;

        let epoch = self.begin_request(&mut request, None);
        // The decode worker checks the prompt.
        if let Some((converted, _)) = convert_media(context.kind, &request, &self.sequence.media)? {
            request = converted;
        }

        let transport_error = |error| {
            context.trigger_health_check();
            unavailable(context.describe_error(error))
        };

        let mut response = context
            .client
            .without_pool()
            .post(request.path, &request)
            .await
            .map_err(transport_error)?;
        if response.status() != 200 {
            return Err(if self.sequence.media.is_empty() {
                completion::parse_error_response(&mut response).await
            } else {
                completion::parse_media_error(context.kind, &mut response).await
            });
        }

        let max_bytes = MAX_BODY_BYTES + context.max_prompt_json_bytes();
        let body = read_body_up_to(response, max_bytes)
            .await
            .map_err(transport_error)?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        let params = match composed_params {
            None => (protocol.decode_params)(&response).map_err(unavailable)?,
            composed => composed,
        };
        if let Some(params) = params
            && self.confirm_request(epoch, None)
        {
            on_ticket(params.to_string());
        }

        let ids = parse_token_ids(&response["choices"][0]["token_ids"]).unwrap_or_default();
        let chunk = ResponseChunk {
            tokens: without_logprobs(ids),
            cached_tokens: parse_count(
                &response["usage"]["prompt_tokens_details"]["cached_tokens"],
            ),
            end: Some(StreamEnd::Length),
            parsed: None,
            prompt_logprobs: Vec::new(),
            routed_experts: None,
        };
        sender.send(IoEvent::Chunk(self.sequence.id, chunk)).await;
        Ok(())
    }

    /// Looks up the server for each prefill, because its ID changes when it restarts.
    async fn query_bootstrap(
        &self,
        protocol: &BootstrapProtocol,
        context: &TaskContext,
    ) -> Result<[Value; 2], SequenceError> {
        let address = self.bootstrap_address()?;
        let url = format!("http://{}:{}", address.host, address.port);
        let client = self
            .shared
            .bootstrap_client
            .get_or_init(|| HttpClient::anonymous(&url));
        let client = client
            .as_ref()
            .ok_or_else(|| unavailable("--native-bootstrap-address is invalid"))?;
        let engines = get_json(client, protocol.path).await.map_err(unavailable)?;

        let index = context.options.rank.map_or(0, |rank| rank.index);
        (protocol.pair_params)(&url, &engines, index).map_err(unavailable)
    }

    fn bootstrap_address(&self) -> Result<&BootstrapAddress, SequenceError> {
        let address = self.shared.options.bootstrap.as_ref();
        address.ok_or_else(|| unavailable("--native-bootstrap-address is not set"))
    }

    /// Forwards the output of the first attempt that cannot have used blocks of an expired lease.
    async fn generate(
        &self,
        context: &TaskContext,
        template: IoRequest,
        mut ticket: Option<PrefillTicket>,
        sender: &EventSender,
        mut canceled: oneshot::Receiver<()>,
    ) -> Result<(), SequenceError> {
        let id = self.sequence.id;
        for _ in 0..MAX_ATTEMPTS {
            let mut http_request = template.http_request.clone();
            let deadline = ticket
                .take()
                .and_then(|ticket| self.attach_ticket(ticket, &mut http_request));
            let epoch = self.begin_request(&mut http_request, deadline);

            let parser = context.kind.response_parser(&self.sequence, &context.codec);
            let defers_grammar = template.defers_grammar.clone();
            let request = IoRequest {
                is_single_use: deadline.is_some(),
                resumes_parsers: template.resumes_parsers,
                ..IoRequest::new(&self.sequence, http_request, parser, defers_grammar)
            };
            let (events, chunks) = mpsc::channel(1);
            let mut response = ChunkStream {
                chunks,
                call: pin!(async {
                    let notifier = Arc::default();
                    completion::run(context, request, &EventSender { events, notifier }).await;
                    std::future::pending().await
                }),
            };

            let first = match deadline {
                // Cancellation waits for the read. Otherwise any client could invalidate cached
                // blocks by disconnecting.
                Some(deadline) => timeout_at(deadline.into(), response.next())
                    .await
                    .ok()
                    .flatten(),
                None => tokio::select! {
                    biased;
                    _ = &mut canceled => return Ok(()),
                    first = response.next() => first,
                },
            };
            let Some(first) = self.check_first_chunk(first, epoch, deadline) else {
                continue;
            };

            let forward = async {
                sender.send(IoEvent::Chunk(id, first)).await;
                while let Some(chunk) = response.next().await {
                    sender.send(IoEvent::Chunk(id, chunk)).await;
                }
            };
            tokio::select! {
                biased;
                _ = canceled => {}
                () = forward => {}
            }
            return Ok(());
        }

        Err(unavailable(
            "KV leases keep expiring; raise the servers' lease and --native-lease-secs",
        ))
    }

    /// Adds a ticket's parameters to `request` and returns its expiry, unless that is too close.
    fn attach_ticket(&self, ticket: PrefillTicket, request: &mut HttpRequest) -> Option<Instant> {
        let expires_at = ticket.expires_at();
        let read_by =
            Instant::now() + self.queue_delay + self.shared.options.lease / LEASE_MARGIN_DIVISOR;
        let Some(params) = redeem(ticket, read_by) else {
            record_recompute("expired_in_queue");
            return None;
        };
        merge(&mut request.body, params);
        Some(expires_at)
    }

    /// Returns an attempt's first chunk, or `None` if the request must be sent again.
    fn check_first_chunk(
        &self,
        first: Option<ResponseChunk>,
        epoch: Option<u64>,
        deadline: Option<Instant>,
    ) -> Option<ResponseChunk> {
        let reason = match first.as_ref().map(|chunk| &chunk.end) {
            None => "expired_in_engine",
            Some(Some(StreamEnd::Error(_))) if deadline.is_none() => return first,
            Some(Some(StreamEnd::Error(error))) => {
                // After a broken connection the server may still read, unlike after a rejection.
                if !matches!(
                    error,
                    SequenceError::Unavailable(_)
                        | SequenceError::NotStarted(_)
                        | SequenceError::Interrupted(_)
                ) {
                    self.confirm_request(epoch, deadline);
                }
                "decode_failed"
            }
            Some(_) if self.confirm_request(epoch, deadline) => return first,
            Some(_) => "cache_invalidated",
        };
        record_recompute(reason);
        None
    }

    /// Salts a request with the current cache epoch and returns it, if the server needs epochs.
    fn begin_request(&self, request: &mut HttpRequest, deadline: Option<Instant>) -> Option<u64> {
        let needs_epochs = matches!(self.shared.protocol, DisaggProtocol::Pull(pull) if pull.has_unsafe_late_reads);
        needs_epochs.then(|| {
            let mut epochs = self.shared.epochs.lock();
            let epoch = epochs
                .partition(&self.sequence, Instant::now())
                .begin_request(deadline);
            request.body["cache_salt"] =
                epoch_salt(self.sequence.hash_seed, epoch ^ self.weights_epoch).into();
            epoch
        })
    }

    fn confirm_request(&self, epoch: Option<u64>, deadline: Option<Instant>) -> bool {
        epoch.is_none_or(|epoch| {
            let mut epochs = self.shared.epochs.lock();
            epochs
                .partition(&self.sequence, Instant::now())
                .confirm_request(epoch, deadline)
        })
    }
}

/// Drives a completion call and yields its chunks.
struct ChunkStream<'a, F> {
    chunks: mpsc::Receiver<IoEvent>,
    call: Pin<&'a mut F>,
}

impl<F: Future<Output = ()>> ChunkStream<'_, F> {
    /// Returns the next chunk that has output or ends the response.
    async fn next(&mut self) -> Option<ResponseChunk> {
        loop {
            let event = tokio::select! {
                event = self.chunks.recv() => event?,
                () = &mut self.call => return None,
            };
            if let IoEvent::Chunk(_, chunk) = event
                && (!chunk.tokens.is_empty() || chunk.parsed.is_some() || chunk.end.is_some())
            {
                return Some(chunk);
            }
        }
    }
}

fn redeem(ticket: PrefillTicket, read_by: Instant) -> Option<Value> {
    serde_json::from_str(&ticket.redeem(read_by)?).ok()
}

fn unavailable(reason: impl ToString) -> SequenceError {
    SequenceError::Unavailable(reason.to_string())
}

fn record_recompute(reason: &'static str) {
    tracing::warn!(
        reason,
        "discarding remote KV blocks; recomputing the prompt"
    );
    metrics::counter!(Metric::EngineNativeRecomputes.name(), "reason" => reason).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::VLLM;
    use crate::tests::request;

    #[test]
    fn ticket_that_would_expire_in_the_server_queue_is_not_sent() {
        let lease = Duration::from_secs(1_000);
        for (delay_secs, is_sent) in [(500, true), (900, false)] {
            let call = NativeCall {
                shared: Arc::new(NativeDisagg {
                    protocol: VLLM.capabilities.native_disagg.as_ref().unwrap(),
                    options: NativeDisaggOptions {
                        group: "main".to_owned(),
                        lease,
                        bootstrap: None,
                    },
                    epochs: Mutex::new(CacheEpochs::new(0)),
                    bootstrap_client: OnceLock::new(),
                }),
                phase: None,
                weights_epoch: 0,
                sequence: request(1, &[1]),
                queue_delay: Duration::from_secs(delay_secs),
            };
            let ticket = PrefillTicket::new("{}".to_owned(), Instant::now() + lease);
            let mut request = HttpRequest::new("/", serde_json::json!({}));
            assert_eq!(call.attach_ticket(ticket, &mut request).is_some(), is_sent);
        }
    }
}
