//! How a gateway, or a program, asks the cluster for tokens: find a worker, open a stream, read frames.
//!
//! Called by the gateway's handlers, any number at a time. The same code serves workers of this process and of
//! others. Never: holds text, HTTP or a KV block. What a request holds (its reservation, its worker stream, its
//! count) lies in its [`GenerateStream`] and goes with it.

pub(crate) mod budget;
mod tokenizer_cache;
mod failure_tracker;
mod generate;
mod dispatcher;
mod migration;
mod error_classification;
mod local_load;
mod route_request;
mod routing;
mod response_stream;

use starling_protocol::generate::BatchPart;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::ModelId;
use starling_ids::RequestId;
use starling_ids::baggage::Baggage;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::time::Instant;

use crate::indexer::handle::Knowledge;
use crate::catalog::cache::View;
use budget::Budgets;
use tokenizer_cache::Bundles;
use failure_tracker::Failures;
use local_load::OwnLoad;
use starling_protocol::constraints::Wishes;
use starling_protocol::decision_trace::Slip;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::ServedModel;
use starling_protocol::rate_limit::Standing;
use starling_router::catalog::Catalog;
pub use response_stream::GenerateStream;

/// How long a shard in whose queue a request waits may say nothing.
pub(crate) const SIGN_MAX: Duration = Duration::from_secs(5);

/// How long a request waits for a model whose workers serve and cannot be reached this moment. Links are dialled again within
/// this time, and gossip declares the dead.
pub const REACH_WAIT: Duration = Duration::from_secs(5);

/// One prompt to complete.
#[derive(Debug, Clone)]
pub struct Call {
    /// The client request; several prompts of one request share it.
    pub request: RequestId,
    /// What is asked for.
    pub spec: GenerateSpec,
    /// This call's position and scheduling class within its batch.
    pub part: BatchPart,
    /// Time left until the total timeout, or [`starling_protocol::generate::NO_DEADLINE`].
    pub time_left: Duration,
    /// W3C `traceparent`, when the client sent one.
    pub trace_parent: Option<String>,
    /// What the client wants everybody below to know.
    pub baggage: Baggage,
    /// Whose request.
    pub tenant: String,
    /// Lower runs first.
    pub priority: i32,
    /// Its tenant's part beside other tenants, 1 to 1,000; 0 is read as 1.
    pub weight: u32,
    /// Tokens per minute that its tenant may spend in the whole cluster; 0 without a bound.
    pub budget: u64,
    /// What keeps requests together on one worker, for policies that look at it.
    pub session: Option<String>,
    /// What the client asks of the choice of worker itself.
    pub wishes: Wishes,
    /// Where the decisions are written down, for one who wants to know them.
    pub slip: Option<Slip>,
}

/// The cluster as a client sees it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClusterClient {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    view: Arc<View>,
    /// What this node's indexer knows, when it has one; helps decide while no shard answers.
    knowledge: Option<Arc<Knowledge>>,
    bundles: Bundles,
    own: OwnLoad,
    failures: Failures,
    budgets: Arc<Budgets>,
}

impl ClusterClient {
    /// A client of this node's cluster.
    #[must_use]
    pub fn new(view: Arc<View>, knowledge: Option<Arc<Knowledge>>) -> Self {
        let inner = Inner {
            view,
            knowledge,
            bundles: Bundles::default(),
            own: OwnLoad::default(),
            failures: Failures::default(),
            budgets: Arc::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns every routable model version, sorted by name.
    #[must_use]
    pub fn models(&self) -> Vec<ServedModel> {
        self.catalog().models.iter().map(|(key, model)| model.summarize(key.version, |_| true)).collect()
    }

    /// Returns this node's current view of the routable workers.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.inner.view.catalog()
    }

    /// Returns whether a worker announces this model or recently did, even if none is routable now.
    #[must_use]
    pub fn is_known_model(&self, model: &ModelId) -> bool {
        self.inner.view.is_known_model(model)
    }

    /// How a tenant's budget of so many tokens per minute stands, by what this client knows; `None` without a budget.
    #[must_use]
    pub fn budget(&self, tenant: &str, per_minute: u64) -> Option<Standing> {
        budget::standing(&self.inner.budgets, tenant, per_minute)
    }

    /// Over how many shards the decisions about a model are spread.
    #[must_use]
    pub fn parts_of(&self, model: &ModelId) -> u32 {
        self.inner.view.catalog().parts_of(model)
    }

    /// Waits for a model that cannot be asked for now but in a moment, at most [`REACH_WAIT`]. Resolves at once when it can be, or
    /// when nobody serves it.
    pub async fn reach(&self, model: &ModelId) {
        self.inner.view.reach(model, Instant::now() + REACH_WAIT).await;
    }

    /// Whether at least one model can be asked for.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.inner.view.catalog().models.is_empty()
    }

    /// Tokenizer and template of a model, from any node that holds it. Kept by digest; concurrent asks share one fetch.
    pub async fn bundle(&self, card: &ModelCard) -> Result<Arc<TokenizerBundle>, GenerateError> {
        self.inner.bundles.get(&self.inner.view, card).await
    }

    /// Finds a worker that accepts the request; resolves before its first token. Dropping the future, or later the
    /// stream, cancels the request wherever it is.
    pub async fn generate(&self, call: Call) -> Result<GenerateStream, GenerateError> {
        generate::generate(&self.inner, call).await
    }
}
