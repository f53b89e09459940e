//! Tracks the server's prefix cache through its KV events.

pub(crate) mod cached_blocks;
mod subscriber;
mod zmtp;

use std::sync::Arc;

use starling_kv::engine_events::EventTranslator;

use self::subscriber::max_tracked_blocks;
use crate::engine::messages::{EventSender, IoEvent};
use crate::engine::task_context::TaskContext;
use crate::shared::api::capabilities::KvEventSource;

/// Sends the server's KV events to the engine until the engine is dropped.
pub(crate) async fn follow(context: Arc<TaskContext>, sender: EventSender) {
    let create_poller = match context.kind.capabilities.kv_events {
        None => return,
        Some(KvEventSource::Zmq) => return subscriber::run(context, sender).await,
        Some(KvEventSource::Polled(create_poller)) => create_poller,
    };

    let block_size = context.expected.block_size as usize;
    let translator = EventTranslator::new(context.hash_seed, block_size, max_tracked_blocks());
    let mut poller = create_poller(translator, block_size);
    loop {
        let events = poller.poll(&context.client).await;
        if !events.is_empty() {
            sender.send(IoEvent::KvEvents(events)).await;
        }
    }
}
