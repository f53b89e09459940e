//! Reads the load, phase, weights and adapters of a server that has passed its health check.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_engine::LoadError;
use starling_kv_connector::StateReport;
use starling_platform::thread::spawn_blocking;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::weights::WeightsTag;
use tokio::sync::watch;
use tokio::task::JoinError;

use super::adapters::{AdapterPaths, AdapterTracker, parse_listing};
use crate::engine::health::codec_qualification::qualify;
use crate::engine::messages::{EventSender, IoEvent, NextToken, PhaseRequest};
use crate::engine::task_context::TaskContext;
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::api::monitor::{MonitorContext, PolledWeights, ServerMonitor};
use crate::shared::api::query::{DiscoveryError, poll_json};
use crate::shared::state::provenance::{Provenance, WeightInfo};
use crate::shared::state::relayed_metrics::Scrape;
use crate::shared::state::{ServerPhase, ServerState, configuration};

/// How long an unloaded adapter stays advertised if the connector would report its return. Requests
/// then outlast an unload that is directly followed by a load.
const UNLOAD_GRACE: Duration = Duration::from_secs(2);

/// More adapters may not fit in the discovery record.
const MAX_ADAPTER_SLOTS: u64 = 96;

/// Keeps a server that fails its validation again and again from using up the hub's rate limit.
const REVISION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Why a server that passed its health check cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ObserveError {
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    Checkpoint(#[from] LoadError),
    #[error(transparent)]
    Hashing(#[from] JoinError),
    #[error(
        "the model has a new commit on the hub, which the server may have loaded; restart both the engine and this node"
    )]
    RevisionMoved,
    #[error("the server reports that it is not ready, but it is not paused")]
    NotReady,
    #[error("the server has been {0} for longer than --engine-pause-timeout-secs ({1:?})")]
    PauseTimeout(ServerPhase, Duration),
}

/// Follows one server process.
pub(super) struct Observer {
    context: Arc<TaskContext>,
    sender: EventSender,
    reports: watch::Receiver<Option<Arc<StateReport>>>,
    phase_requests: watch::Receiver<PhaseRequest>,
    /// The last of `phase_requests` since the server came up.
    requested_phase: PhaseRequest,
    state: ServerState,
    monitor: Box<dyn ServerMonitor>,
    model_path: Option<String>,
    not_serving_since: Option<Instant>,
    weight_info: WeightInfo,
    /// What `state.weights` was derived from.
    provenance: Option<Provenance>,
    adapters: AdapterTracker,
    adapter_missing_since: Option<Instant>,
    /// When the hub was last asked, and whether the model's revision had moved.
    revision_check: Option<(Instant, bool)>,
}

impl Observer {
    pub(super) fn new(
        context: &Arc<TaskContext>,
        sender: &EventSender,
        reports: watch::Receiver<Option<Arc<StateReport>>>,
    ) -> Self {
        Self {
            context: context.clone(),
            sender: sender.clone(),
            reports,
            phase_requests: context.phase_request.subscribe(),
            requested_phase: PhaseRequest::Wake,
            state: ServerState::default(),
            monitor: context.kind.api.monitor(),
            model_path: None,
            not_serving_since: None,
            weight_info: WeightInfo::default(),
            provenance: None,
            adapters: AdapterTracker::default(),
            adapter_missing_since: None,
            revision_check: None,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        self.state.phase == ServerPhase::Serving
    }

    /// Reads what only a restart changes. Call whenever the server comes up.
    pub(super) async fn connect(&mut self, metadata: &ServerMetadata) -> Result<(), ObserveError> {
        self.model_path.clone_from(&metadata.model_path);
        // The server may be a new process, to which earlier requests do not apply.
        self.phase_requests.mark_unchanged();
        self.requested_phase = PhaseRequest::Wake;
        self.provenance
            .take_if(|provenance| matches!(provenance, Provenance::Startup(_)));

        let rank = self.context.clone();
        let context = self.monitor_context(&rank, true);
        self.state.traits = self.monitor.connect(&context).await?;
        self.state.codec = qualify(&self.context, metadata).await?;
        Ok(())
    }

    /// Sends the server's load and state to the engine. `is_ready` is the answer of its readiness
    /// route.
    pub(super) async fn poll(&mut self, is_ready: bool) -> Result<(), ObserveError> {
        let started_at = Instant::now();
        let rank = self.context.clone();
        let context = self.monitor_context(&rank, is_ready);
        let observed = self.monitor.poll(&context).await;
        let observed = observed.ok_or(ObserveError::NotReady)?;
        let mut phase = if context.is_put_to_sleep {
            ServerPhase::Asleep
        } else {
            observed.phase
        };
        let listing = self.fetch_adapters().await;

        // Only a server on this machine can read the node's adapter files.
        let is_local = self.context.options.url.is_loopback();
        if let Some(capacity) = observed.adapter_capacity.filter(|_| is_local) {
            self.state.max_adapters = capacity.min(MAX_ADAPTER_SLOTS) as u32;
        }
        if let Some(load) = observed.load {
            self.sender.send(IoEvent::Load(load)).await;
        }

        if let Some(text) = observed.metrics {
            let scrape = Scrape::new(text, Instant::now());
            self.context.metrics.send_replace(Some(scrape));
        }

        let report = self.reports.borrow().clone();
        let model = report.as_ref().map(|report| &report.model);
        if let Some(model) = model {
            let tag = model.version.as_deref().and_then(WeightsTag::parse);
            self.state.tag = tag.unwrap_or_default();
        }
        match (model, observed.weights) {
            (Some(model), _) if model.is_updating => phase = ServerPhase::Updating,
            (Some(model), _) => {
                let has_revision = self.context.checkpoint.options.revision.is_some();
                let path = self.model_path.clone();
                self.identify(Provenance::from_report(model, path, has_revision))
                    .await?;
                self.state.declared_version.clone_from(&model.version);
            }
            (None, Some(weights)) => self.follow_api(weights).await?,
            // A busy engine has not answered, so its weights are unconfirmed.
            (None, None) if self.provenance.is_some() => return self.publish(phase).await,
            (None, None) => return self.publish(ServerPhase::Updating).await,
        }

        let settings = model
            .map(|model| &model.configuration)
            .filter(|reported| !reported.is_null())
            .unwrap_or(&self.state.traits.settings);
        self.state.configuration = configuration::digest(settings);
        self.state.are_weights_polled &= report.is_none();
        self.state.report = report;
        self.update_adapters(listing).await?;

        self.state.confirmed_at = Some(started_at);
        self.publish(phase).await?;
        let checks = &self.context.weights_check;
        checks.send_modify(|check| check.confirmed_at = Some(started_at));
        Ok(())
    }

    async fn publish(&mut self, phase: ServerPhase) -> Result<(), ObserveError> {
        let limit = self.context.options.pause_timeout;
        if phase == ServerPhase::Serving || self.is_put_to_sleep() {
            self.not_serving_since = None;
        } else if self
            .not_serving_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > limit
        {
            return Err(ObserveError::PauseTimeout(phase, limit));
        }

        let digests = self.state.identity().adapters;
        self.context.adapter_digests.send_replace(digests);

        self.state.phase = phase;
        self.sender
            .send(IoEvent::State(Box::new(self.state.clone())))
            .await;

        let next_token = if phase != ServerPhase::Serving && self.state.are_weights_polled {
            NextToken::FromAnyWeights
        } else {
            NextToken::FromKnownWeights
        };
        let checks = &self.context.weights_check;
        let previous = checks.borrow().next_token;
        checks.send_modify(|check| check.next_token = next_token);

        // The step that was running when the server paused may have delivered its tokens during this
        // check. Only another check, before the trainer's update, shows that they have the old weights.
        if (previous, next_token) == (NextToken::FromKnownWeights, NextToken::FromAnyWeights) {
            self.context.trigger_health_check();
        }
        Ok(())
    }

    async fn follow_api(&mut self, weights: PolledWeights) -> Result<(), ObserveError> {
        let info = WeightInfo {
            path: weights.path.or_else(|| self.model_path.clone()),
            version: weights.version,
            loads: weights
                .loads
                .unwrap_or_else(|| self.weight_info.loads.clone()),
        };
        self.state.are_weights_polled = weights.shows_changes;
        // The reconciler recovers from its own loads, during which the tag is unknown.
        let declared = info.version.as_deref().and_then(WeightsTag::parse);
        self.state.has_failed_load = weights.has_failed && declared != Some(WeightsTag::UNKNOWN);

        let was_polled = self.provenance.is_some() && self.state.report.is_none();
        if was_polled && info == self.weight_info {
            return Ok(());
        }
        if was_polled {
            self.state.cache_epoch = rand::random();
            // Hashing the new weights can take minutes.
            self.publish(ServerPhase::Updating).await?;
        }

        let was_tagged = was_polled && self.state.tag != WeightsTag::default();
        let tag = match info.version.as_deref().map(WeightsTag::parse) {
            Some(Some(tag)) if !was_tagged || info.version != self.weight_info.version => Some(tag),
            // Another client has changed the weights.
            Some(_) if was_tagged => Some(WeightsTag::UNKNOWN),
            _ => None,
        };
        let provenance = match tag {
            Some(tag) => Provenance::Tagged(tag, self.state.cache_epoch),
            None if was_tagged => Provenance::Startup(info.path.clone()),
            None => Provenance::from_api(&info, was_polled.then_some(&self.weight_info)),
        };

        self.identify(provenance).await?;
        self.state.tag = tag.unwrap_or_default();
        let is_new = !was_polled || info.version != self.weight_info.version;
        self.state.declared_version = info.version.clone().filter(|_| is_new);
        self.weight_info = info;
        Ok(())
    }

    async fn identify(&mut self, provenance: Provenance) -> Result<(), ObserveError> {
        if self.provenance.as_ref() != Some(&provenance) {
            if self.context.checkpoint.may_differ_in_commit(&provenance) {
                self.check_revision().await?;
            }

            let source = self.context.checkpoint.clone();
            let loaded = provenance.clone();
            self.state.weights = spawn_blocking(move || source.identify_loaded(&loaded)).await??;
            if provenance.is_startup() {
                self.state.startup_weights = Some(self.state.weights.clone());
            }
            self.provenance = Some(provenance);
        }
        Ok(())
    }

    /// A server that is given a repository name resolves its revision again at each start, and may
    /// have a cache of its own.
    async fn check_revision(&mut self) -> Result<(), ObserveError> {
        let Some(check) = &self.context.options.has_revision_moved else {
            return Ok(());
        };

        let is_new_process = self.revision_check.is_none();
        let is_due = |(at, has_moved): (Instant, bool)| {
            !has_moved && at.elapsed() >= REVISION_CHECK_INTERVAL
        };
        if self.revision_check.is_none_or(is_due) {
            let has_moved = check().await;
            self.revision_check = Some((Instant::now(), has_moved));
        }
        if !self.revision_check.is_some_and(|(_, has_moved)| has_moved) {
            return Ok(());
        }

        // After a mere outage the server may still have the old commit, which a restarted node
        // would take for the new one.
        if is_new_process {
            self.context.report_replacement(ObserveError::RevisionMoved);
        }
        Err(ObserveError::RevisionMoved)
    }

    async fn update_adapters(
        &mut self,
        mut listing: Option<AdapterPaths>,
    ) -> Result<(), JoinError> {
        if let (Some(paths), Some(report)) = (&mut listing, &self.state.report) {
            let is_missing =
                |name| self.state.adapters.contains_key(name) && !paths.contains_key(name);
            let missing: Vec<_> = report
                .adapters
                .iter()
                .filter(|(name, _)| is_missing(*name) && !is_on_demand(name))
                .collect();

            let since = self
                .adapter_missing_since
                .take()
                .unwrap_or_else(Instant::now);
            if !missing.is_empty() && since.elapsed() < UNLOAD_GRACE {
                self.adapter_missing_since = Some(since);
                for (name, load) in missing {
                    paths.insert(name.clone(), load.files.path.clone());
                }
            }
        }

        let mut tracker = std::mem::take(&mut self.adapters);
        let report = self.state.report.clone();
        let num_ranks = self.context.expected.ranks.len();
        let update = move || {
            tracker.update(listing, report.as_deref(), num_ranks);
            tracker
        };

        self.adapters = spawn_blocking(update).await?;
        self.state.adapters = self.adapters.adapters();
        Ok(())
    }

    async fn fetch_adapters(&self) -> Option<AdapterPaths> {
        if !self.context.kind.capabilities.lists_adapters {
            return None;
        }
        parse_listing(&poll_json(&self.context.client, "/v1/models").await?)
    }

    /// Receives the latest phase request, and returns whether it was for a sleep.
    fn is_put_to_sleep(&mut self) -> bool {
        if self.phase_requests.has_changed().unwrap_or(false) {
            self.requested_phase = *self.phase_requests.borrow_and_update();
        }
        self.requested_phase == PhaseRequest::Sleep
    }

    /// `rank` is `self.context`, which the result must not borrow while `self.monitor` runs.
    fn monitor_context<'a>(&mut self, rank: &'a TaskContext, is_ready: bool) -> MonitorContext<'a> {
        let options = &rank.options;
        let is_put_to_sleep = self.is_put_to_sleep();
        let has_report = self.reports.borrow().is_some();
        let has_requests = rank.traffic.borrow().num_running > 0;

        MonitorContext {
            client: &rank.client,
            rank: options.rank,
            pause_timeout: options.pause_timeout,
            launch_settings: &options.launch_settings,
            expects_connector: options.connector_socket.is_some(),
            has_report,
            is_ready,
            has_requests,
            is_put_to_sleep,
        }
    }
}
