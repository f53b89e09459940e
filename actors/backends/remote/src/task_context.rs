//! State shared by the I/O thread's tasks, and the messages they exchange with the engine.

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use tokio::sync::Notify;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use crate::protocol::Dialect;
use crate::options::ServerOptions;
use crate::checkpoint::CheckpointSource;
use crate::protocol::types::Call;
use crate::protocol::types::Chunk;
use crate::protocol::types::Reader;
use crate::server_metrics::ServerLoad;
use crate::http::Server;
use crate::tokenizer::Words;
use starling_engine::SequenceId;
use starling_engine::Waker;

/// What a server says of itself when it comes up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    /// What it calls its model.
    pub(crate) model: Option<String>,
    /// Longest prompt plus answer, tokens.
    pub(crate) context: Option<u32>,
    /// See [`starling_protocol::model::ModelCard::checkpoint`].
    pub(crate) checkpoint: String,
}

/// What happened.
pub(crate) enum News {
    /// To a sequence.
    Chunk(SequenceId, Chunk),
    /// The server can be asked.
    Up(Facts),
    /// It cannot, and why.
    Away(String),
    /// How busy it is.
    Load(ServerLoad),
    /// What it stores, in our names.
    Blocks(Vec<KvEvent>),
}

/// A call to begin.
pub(crate) struct Launch {
    pub(crate) id: SequenceId,
    pub(crate) call: Call,
    pub(crate) reader: Box<dyn Reader>,
    /// Ends it.
    pub(crate) given_up: oneshot::Receiver<()>,
}

/// What every task knows.
pub(crate) struct Shared {
    pub(crate) dialect: Dialect,
    pub(crate) server: Arc<Server>,
    pub(crate) words: Arc<Words>,
    /// The model's own seed and tokens a block.
    pub(crate) naming: (HashSeed, usize),
    pub(crate) options: ServerOptions,
    pub(crate) checkpoint: CheckpointSource,
    /// A call failed: is the server still there?
    pub(crate) doubt: Notify,
}

/// Wakes the engine's thread once for any number of news.
#[derive(Default)]
pub(crate) struct Bell {
    pub(crate) rung: AtomicBool,
    pub(crate) wake: OnceLock<Waker>,
}

/// Where tasks put their news.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(crate) news: mpsc::Sender<News>,
    pub(crate) bell: Arc<Bell>,
}

impl Outlet {
    /// Waits while too many are unread; an engine that is gone needs none.
    pub(crate) async fn send(&self, news: News) {
        if self.news.send(news).await.is_ok() && !self.bell.rung.swap(true, Ordering::SeqCst) {
            self.bell.wake.get().inspect(|wake| wake());
        }
    }
}
