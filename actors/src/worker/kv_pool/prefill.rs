//! A prefill that runs on the local engine on behalf of a decode worker.

use futures::{Stream, StreamExt, stream};
use starling_cluster::transport::stream::Context;
use starling_engine::{BlockSink, DisaggPhase};
use starling_ids::WorkerId;
use starling_kv::hash::HashSeed;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_telemetry::request_span;
use tokio::sync::mpsc;
use tracing::Span;

use crate::transfer::outcome::TransferOutcome;
use crate::transfer::sender::{BlockSource, SourceItem};
use crate::transfer::wire::SequenceEvent;
use crate::worker::engine_handle::handle::{EngineHandle, RequestOutputs};
use crate::worker::engine_handle::request::{EngineRequestId, RequestOutput};

/// Dropping it cancels the prefill.
pub(crate) struct Prefill {
    outputs: RequestOutputs,
    /// The `prefill` span, which ends at the first token.
    span: Span,
}

impl Prefill {
    /// Submits the prompt of `spec`. Returns `None` if the engine's command queue is full or closed.
    pub(crate) fn submit(
        engine: &EngineHandle,
        worker: &WorkerId,
        spec: &GenerateSpec,
        seed: HashSeed,
        mut context: Context,
        phase: DisaggPhase,
    ) -> Option<Self> {
        let span = request_span!(
            context.trace_parent.as_deref(),
            "prefill",
            otel.kind = "server",
            starling.worker = %worker,
        );
        starling_telemetry::inject_trace_parent(&span, &mut context.trace_parent);

        let spec = GenerateSpec {
            codec: Default::default(),
            ..spec.clone()
        };
        let (request, outputs) = engine.new_request(spec, seed, context);
        engine.submit(request, vec![phase]).ok()?;
        Some(Self { outputs, span })
    }

    pub(crate) fn key(&self) -> EngineRequestId {
        self.outputs.key
    }

    /// Yields the output frames.
    pub(crate) fn into_events(self) -> impl Stream<Item = Result<SourceItem, TransferOutcome>> {
        stream::try_unfold(self, |mut prefill| async move {
            let event = prefill.next_frame().await?.map(SequenceEvent::Frame);
            Ok(event.map(|event| (SourceItem::Event(event), prefill)))
        })
    }

    /// Returns the next output frame, or `None` at the end of the prefill.
    async fn next_frame(&mut self) -> Result<Option<GenerateFrame>, TransferOutcome> {
        loop {
            match self.outputs.recv().await {
                Some(RequestOutput::Admitted(_)) => {}
                Some(RequestOutput::Frame(frame)) => {
                    self.span = Span::none();
                    return Ok(Some(frame));
                }
                Some(RequestOutput::End | RequestOutput::MigratedOut) => return Ok(None),
                Some(RequestOutput::Fail(_) | RequestOutput::MigratedIn(_)) | None => {
                    return Err(TransferOutcome::Failed);
                }
            }
        }
    }
}

/// Starts a prefill with `submit`, and yields its blocks in the engine's own cache.
pub(crate) fn engine_blocks(
    submit: impl FnOnce(DisaggPhase) -> Option<Prefill>,
) -> Option<BlockSource> {
    // Bounded by the blocks of one prompt.
    let (sink, mut blocks) = mpsc::unbounded_channel();
    let sink = BlockSink::new(move |blocks| drop(sink.send(blocks)));
    let prefill = submit(DisaggPhase::DirectPrefill(sink))?;

    let blocks = stream::poll_fn(move |context| blocks.poll_recv(context));
    let blocks = blocks.map(|blocks| Ok(SourceItem::Blocks(blocks)));
    Some(BlockSource::new(stream::select(
        blocks,
        prefill.into_events(),
    )))
}
