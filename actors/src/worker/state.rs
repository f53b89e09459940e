//! The state machine that decides a worker's phase, what it serves and what it publishes.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;

use starling_cluster::discovery::Lifecycle;
use starling_engine::{ConnectorLevel, ConnectorStatus, EngineIdentity, UnavailableError};
use starling_protocol::adapters::is_on_demand;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{Capabilities, LoraAdapters, ModelVersion};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::{ProbeOutput, UpdateStage, WeightsTag, is_same_base};

/// Maximum length of a text in the worker's status.
const MAX_TEXT_BYTES: usize = 1_024;

const STALL_REASON: &str = "the engine makes no progress, so it gets only requests that no other worker can take; it may be compiling a kernel";

/// An engine's capabilities with the version of their model card.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VersionedCapabilities {
    pub(crate) capabilities: Capabilities,
    pub(crate) version: ModelVersion,
}

impl Deref for VersionedCapabilities {
    type Target = Capabilities;

    fn deref(&self) -> &Capabilities {
        &self.capabilities
    }
}

impl VersionedCapabilities {
    pub(crate) fn new(capabilities: Capabilities) -> Arc<Self> {
        Arc::new(Self {
            version: ModelVersion::from_card(&capabilities.card),
            capabilities,
        })
    }
}

/// An engine's description of itself after one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineReport {
    pub(crate) availability: Result<(), UnavailableError>,
    pub(crate) capabilities: Arc<VersionedCapabilities>,
    /// `None` until the engine reports one.
    pub(crate) identity: Option<EngineIdentity>,
    pub(crate) connector: Option<ConnectorStatus>,
}

/// Why the reconciler keeps new requests from a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Hold {
    #[display("the worker is finishing its responses before a weight update")]
    Finishing,
    #[display("the engine is loading weights")]
    Updating,
    #[display("the engine lacks the model's current weights")]
    Stale,
    #[display("the engine's weights are unknown, so it restarts")]
    Restart,
    #[display("the engine shares its devices, and wakes for a request")]
    Asleep,
}

/// What the reconciler publishes through a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReconcileStatus {
    pub(crate) hold: Option<Hold>,
    pub(crate) error: Option<String>,
    pub(crate) failed_update: Option<(u64, UpdateStage)>,
    pub(crate) probe: ProbeOutput,
}

/// An input of [`WorkerState::apply`].
#[derive(Debug)]
pub(crate) enum StateEvent {
    /// The worker takes the index of one whose actor had started this many times.
    InheritEpoch(u64),
    ActorStarted,
    ActorStopped,
    Engine(Box<EngineReport>),
    Reconciled(ReconcileStatus),
    /// An operator has asked for the start-up weights, which the engine has.
    WeightsReset,
    /// Lists the start-up weights from which the training run has moved on; `None` if unknown.
    TrainedFrom(BTreeSet<Option<String>>),
    /// Calibration and cache warm-up have ended.
    WarmedUp,
    SetRole(WorkerRole),
    /// The server has gone silent, or has recovered.
    SetStalled(bool),
    /// Starts or ends a drain during which service discovery lists the worker as warming.
    SetSuspended(bool),
    /// Advances the drain to this stage, unless it is further along.
    Drain(DrainStage),
    /// Drains the worker because the planner has selected it for scale-down.
    DrainForRemoval,
    /// Ends a [reversible](DrainStage::Reversible) drain.
    Undrain,
}

/// How far a worker is on its way to stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DrainStage {
    /// An operator began the drain and may end it.
    Reversible,
    Stopping,
    /// No request or handover remains.
    Drained,
    /// The worker has left service discovery.
    Closed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum EngineStatus {
    Starting,
    /// The engine is available, and the worker calibrates it or fills its cache.
    WarmingUp,
    Ready,
    Unavailable(WorkerPhase, UnavailableError),
}

/// Everything about a worker that changes at run time and that other nodes can see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WorkerState {
    engine: EngineStatus,
    /// As of the last report in which the engine was not down.
    capabilities: Option<Arc<VersionedCapabilities>>,
    identity: EngineIdentity,
    connector: Option<ConnectorStatus>,
    /// `None` if the engine has no reconciler.
    reconciled: Option<ReconcileStatus>,
    pub(crate) role: WorkerRole,
    drain: Option<DrainStage>,
    is_scaling_down: bool,
    is_suspended: bool,
    /// Whether the server is silent. The worker stays routable, as a last resort.
    pub(crate) is_stalled: bool,
    /// Whether the node has opted in to responses that span several weights.
    pub(crate) continues_across_weights: bool,
    /// Whether the engine has started without the weights that its trainer has sent.
    has_lost_weights: bool,
    /// See [`StateEvent::TrainedFrom`].
    trained_from: BTreeSet<Option<String>>,
    /// Number of times the actor has started in this process.
    pub(crate) epoch: u64,
}

impl WorkerState {
    /// `adapters` apply until the engine reports its own.
    pub(crate) fn new(role: WorkerRole, adapters: LoraAdapters) -> Self {
        Self {
            engine: EngineStatus::Starting,
            capabilities: None,
            identity: EngineIdentity {
                adapters,
                ..EngineIdentity::default()
            },
            connector: None,
            reconciled: None,
            role,
            drain: None,
            is_scaling_down: false,
            is_suspended: false,
            is_stalled: false,
            continues_across_weights: false,
            has_lost_weights: false,
            trained_from: BTreeSet::new(),
            epoch: 0,
        }
    }

    pub(crate) fn apply(&mut self, event: StateEvent) {
        match event {
            StateEvent::InheritEpoch(epoch) => self.epoch = epoch,
            StateEvent::ActorStarted => {
                self.epoch += 1;
                self.engine = EngineStatus::Starting;
            }
            StateEvent::ActorStopped => self.engine = EngineStatus::Starting,
            StateEvent::Engine(report) => self.apply_report(*report),
            StateEvent::Reconciled(status) => self.reconciled = Some(status),
            StateEvent::WeightsReset => self.has_lost_weights = false,
            StateEvent::TrainedFrom(bases) => self.trained_from = bases,
            StateEvent::WarmedUp if self.is_warming_up() => self.engine = EngineStatus::Ready,
            StateEvent::WarmedUp => {}
            StateEvent::SetRole(role) => self.role = role,
            StateEvent::SetStalled(is_stalled) => self.is_stalled = is_stalled,
            StateEvent::SetSuspended(is_suspended) => self.is_suspended = is_suspended,
            StateEvent::Drain(stage) => self.drain = self.drain.max(Some(stage)),
            StateEvent::DrainForRemoval => {
                self.is_scaling_down = true;
                self.apply(StateEvent::Drain(DrainStage::Stopping));
            }
            StateEvent::Undrain => {
                self.drain.take_if(|stage| *stage == DrainStage::Reversible);
            }
        }
    }

    fn apply_report(&mut self, report: EngineReport) {
        let was_down = self.engine_phase() == WorkerPhase::Down;
        self.engine = match report.availability {
            Ok(()) if was_down => EngineStatus::WarmingUp,
            // Requests are waiting for the end of a pause, so no warm-up delays it.
            Ok(()) => EngineStatus::Ready,
            Err(reason) => {
                let phase = match reason {
                    UnavailableError::Paused => WorkerPhase::Paused,
                    UnavailableError::Asleep => WorkerPhase::Asleep,
                    // Identifying the weights and awaiting the connector are also part of a
                    // start, which ends with a warm-up.
                    UnavailableError::Updating | UnavailableError::ConnectorPending
                        if !was_down =>
                    {
                        WorkerPhase::Updating
                    }
                    _ => WorkerPhase::Down,
                };
                EngineStatus::Unavailable(phase, reason)
            }
        };

        // An engine that has not reached its server has only a provisional card.
        if !matches!(self.engine, EngineStatus::Unavailable(WorkerPhase::Down, _)) {
            self.capabilities = Some(report.capabilities);
        }
        if let Some(identity) = report.identity {
            let was_trained = self.identity.trainer_version.is_some();
            self.has_lost_weights |= self.continues_across_weights && was_down && was_trained;
            self.identity = identity;
        }

        // The start-up weights are known only once the engine is up.
        if was_down && !matches!(self.engine, EngineStatus::Unavailable(WorkerPhase::Down, _)) {
            let mut bases = self.trained_from.iter();
            let is_behind = bases.any(|base| is_same_base(base.as_deref(), self.startup_weights()));
            self.has_lost_weights |= is_behind;
        }
        self.has_lost_weights &=
            self.identity.trainer_version.is_none() && self.weights_tag() == WeightsTag::default();
        self.connector = report.connector.or(self.connector.take());
    }

    /// Records why the engine was started without a KV connector.
    pub(crate) fn omit_connector(&mut self, reason: &str) {
        let level = ConnectorLevel::NoConnector;
        self.connector = Some(ConnectorStatus::stepped_down(level, reason));
    }

    pub(crate) fn phase(&self) -> WorkerPhase {
        match self.engine_phase() {
            _ if self.is_draining() => WorkerPhase::Draining,
            WorkerPhase::Down => WorkerPhase::Down,
            _ if self.is_suspended => WorkerPhase::Draining,
            phase => match self.hold() {
                Some(Hold::Finishing | Hold::Updating | Hold::Stale | Hold::Restart) => {
                    WorkerPhase::Updating
                }
                Some(Hold::Asleep) => WorkerPhase::Asleep,
                None => phase,
            },
        }
    }

    pub(crate) fn hold(&self) -> Option<Hold> {
        let reconciled = self.reconciled.as_ref().and_then(|status| status.hold);
        reconciled.or(self.has_lost_weights.then_some(Hold::Stale))
    }

    /// Returns whether the engine's weights are unknown or outdated.
    pub(crate) fn lacks_weights(&self) -> bool {
        matches!(self.hold(), Some(Hold::Stale | Hold::Restart))
    }

    /// Returns whether the engine is up, and lacks only weights that its trainer must send.
    pub(crate) fn awaits_trainer(&self) -> bool {
        self.has_lost_weights && self.engine_phase() != WorkerPhase::Down
    }

    /// Returns whether the engine has weights from a trainer, or waits for them.
    pub(crate) fn follows_trainer(&self) -> bool {
        self.identity.trainer_version.is_some() || self.has_lost_weights
    }

    /// Returns whether the engine was stopped in place of a sleep.
    pub(crate) fn is_stopped(&self) -> bool {
        self.phase() == WorkerPhase::Down && self.hold() == Some(Hold::Asleep)
    }

    pub(crate) fn engine_phase(&self) -> WorkerPhase {
        match self.engine {
            EngineStatus::Starting | EngineStatus::WarmingUp => WorkerPhase::Down,
            EngineStatus::Ready => WorkerPhase::Serving,
            EngineStatus::Unavailable(phase, _) => phase,
        }
    }

    /// Explains a phase other than serving.
    pub(crate) fn reason(&self) -> Option<String> {
        if let Some(hold) = self.hold().filter(|_| self.phase().is_deliberate()) {
            return Some(hold.to_string());
        }

        let reason = match (self.drain, &self.engine) {
            (Some(DrainStage::Reversible), _) => "until `starling workers drain --undo`",
            (Some(_), _) if self.is_scaling_down => "the planner is removing the worker",
            (Some(_), _) => "the worker is stopping",
            _ if self.phase() == WorkerPhase::Draining => "the engine group is stopping",
            _ if self.is_stopped() => "the engine cannot sleep, so it starts only for a request",
            (_, EngineStatus::Starting) => "the engine is starting",
            (_, EngineStatus::WarmingUp) => "the worker is warming up",
            (_, EngineStatus::Unavailable(_, reason)) => return Some(reason.to_string()),
            (_, EngineStatus::Ready) => return None,
        };
        Some(reason.to_owned())
    }

    pub(crate) fn lifecycle(&self) -> Lifecycle {
        match self.drain {
            Some(DrainStage::Closed) => Lifecycle::Gone,
            Some(DrainStage::Drained) => Lifecycle::Drained,
            Some(DrainStage::Reversible | DrainStage::Stopping) => Lifecycle::Draining,
            None if self.phase() == WorkerPhase::Serving => Lifecycle::Serving,
            None => Lifecycle::Warming,
        }
    }

    /// Returns whether the actor is down, or its engine has yet to report.
    pub(crate) fn is_starting(&self) -> bool {
        self.engine == EngineStatus::Starting
    }

    pub(crate) fn is_warming_up(&self) -> bool {
        self.engine == EngineStatus::WarmingUp
    }

    pub(crate) fn is_engine_available(&self) -> bool {
        matches!(self.engine, EngineStatus::WarmingUp | EngineStatus::Ready)
    }

    /// Returns whether the engine answers, and the worker is getting ready to use it.
    pub(crate) fn is_preparing(&self) -> bool {
        matches!(
            self.engine,
            EngineStatus::WarmingUp
                | EngineStatus::Unavailable(
                    _,
                    UnavailableError::Updating | UnavailableError::ConnectorPending
                )
        )
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    /// Returns whether the worker is draining or suspended.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_draining() || self.is_suspended
    }

    /// Returns whether the worker is draining, and can still run the rest of a response.
    pub(crate) fn admits_continuations(&self) -> bool {
        let is_finishing = match self.hold() {
            Some(hold) => hold == Hold::Finishing && self.drain < Some(DrainStage::Drained),
            None => self.lifecycle() == Lifecycle::Draining,
        };
        is_finishing && self.is_engine_available() && !self.is_suspended
    }

    /// Returns whether running requests should migrate to other workers.
    pub(crate) fn should_migrate(&self) -> bool {
        self.is_leaving() || !self.role.can_decode()
    }

    pub(crate) fn version(&self) -> Option<ModelVersion> {
        self.capabilities().map(|current| current.version)
    }

    pub(crate) fn weights_tag(&self) -> WeightsTag {
        self.capabilities()
            .map(|current| current.card.weights)
            .unwrap_or_default()
    }

    /// Returns the name by which a response for `adapter` reports the current weights.
    pub(crate) fn weight_version(&self, adapter: Option<&str>) -> String {
        let base = match (&self.identity.trainer_version, self.weights_tag().version) {
            (Some(version), _) => version.clone(),
            // As vLLM and SGLang call their start-up weights.
            (None, 0) => "default".to_owned(),
            (None, version) => version.to_string(),
        };

        // A trainer can replace an adapter of the engine's own under a running response.
        let replaceable = adapter.filter(|name| !is_on_demand(name));
        match replaceable.and_then(|name| self.identity.adapters.get(name)) {
            Some(digest) => format!("{base}+{digest}"),
            None => base,
        }
    }

    pub(crate) fn startup_weights(&self) -> Option<&str> {
        self.identity.startup_weights.as_deref()
    }

    pub(crate) fn num_adapter_slots(&self) -> u32 {
        self.reconciled
            .as_ref()
            .map_or(0, |_| self.identity.num_adapter_slots)
    }

    pub(crate) fn adapters(&self) -> &LoraAdapters {
        &self.identity.adapters
    }

    pub(crate) fn capabilities(&self) -> Option<&Arc<VersionedCapabilities>> {
        self.capabilities.as_ref()
    }

    /// Returns the capabilities if `spec` is for their model version and for a current adapter. The
    /// request's block hashes must use their seed, because a later one may stand for other weights.
    pub(crate) fn capabilities_for(
        &self,
        spec: &GenerateSpec,
    ) -> Option<Arc<VersionedCapabilities>> {
        let current = self.capabilities.as_ref()?;
        let is_served = spec.model == current.card.id
            && spec
                .version
                .is_none_or(|version| version == current.version)
            && (spec.adapter.as_deref().is_some_and(is_on_demand)
                || has_adapter(
                    &self.identity,
                    spec.adapter.as_ref(),
                    spec.adapter_digest.as_ref(),
                ));
        is_served.then(|| current.clone())
    }

    /// Returns the part of the worker's status that changes at run time.
    pub(crate) fn status(&self) -> WorkerStatus {
        let reconciled = self.reconciled.clone().unwrap_or_default();
        let connector = self.connector.as_ref().map(ToString::to_string);
        let stall_reason = self.is_stalled.then(|| STALL_REASON.to_owned());

        WorkerStatus {
            phase: self.phase(),
            phase_reason: self.reason().or(stall_reason).and_then(status_text),
            is_stalled: self.is_stalled,
            role: self.role,
            epoch: self.epoch,
            is_scaling_down: self.is_scaling_down,
            kv_connector: connector.and_then(status_text),
            resumes_output: self.connector.iter().any(|it| it.resumes_output),
            codec: self.identity.codec,
            lacks_token_media: self.identity.lacks_token_media,
            omits_cached_tokens: self.identity.omits_cached_tokens,
            model_version: self.version(),
            model_config: status_text(self.identity.configuration.clone()),
            weights_epoch: status_text(self.identity.weights_epoch.clone()),
            adapters: self.identity.adapters.clone(),
            num_adapter_slots: self.num_adapter_slots(),
            weights_tag: self.reconciled.is_some().then(|| self.weights_tag()),
            is_finishing: reconciled.hold == Some(Hold::Finishing),
            reconcile_error: reconciled.error.and_then(status_text),
            startup_weights: self.identity.startup_weights.clone(),
            failed_update: reconciled.failed_update,
            probe: reconciled.probe,
            ..WorkerStatus::default()
        }
    }
}

/// Returns whether the engine has the weights `digest` under the adapter `name`, if there is one.
pub(super) fn has_adapter(
    identity: &EngineIdentity,
    name: Option<&String>,
    digest: Option<&String>,
) -> bool {
    name.is_none_or(|name| digest.is_some() && identity.adapters.get(name) == digest)
}

/// Omits an empty text and truncates a long one, for which service discovery could refuse the
/// node's whole record.
fn status_text(mut text: String) -> Option<String> {
    while text.len() > MAX_TEXT_BYTES {
        text.pop();
    }
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use starling_engine::LoadedModel;

    use super::*;
    use crate::tests::harness::TestModel;

    fn report(availability: Result<(), UnavailableError>) -> StateEvent {
        let capabilities = TestModel::new().create_engine().capabilities().clone();
        StateEvent::Engine(Box::new(EngineReport {
            availability,
            capabilities: VersionedCapabilities::new(capabilities),
            identity: None,
            connector: None,
        }))
    }

    fn start(state: &mut WorkerState) {
        state.apply(StateEvent::ActorStarted);
        state.apply(report(Ok(())));
        state.apply(StateEvent::WarmedUp);
    }

    fn serving() -> WorkerState {
        let mut state = WorkerState::new(WorkerRole::Both, LoraAdapters::new());
        start(&mut state);
        state
    }

    #[test]
    fn only_a_fault_makes_the_worker_register_and_warm_up_while_down() {
        let mut state = serving();
        for (availability, phase) in [
            (Err(UnavailableError::Asleep), WorkerPhase::Asleep),
            (
                Err(UnavailableError::ConnectorPending),
                WorkerPhase::Updating,
            ),
            (Ok(()), WorkerPhase::Serving),
            (
                Err(UnavailableError::Unhealthy("refused".into())),
                WorkerPhase::Down,
            ),
            (Err(UnavailableError::ConnectorPending), WorkerPhase::Down),
            (Ok(()), WorkerPhase::Down),
            (Err(UnavailableError::Paused), WorkerPhase::Paused),
        ] {
            state.apply(report(availability));
            assert_eq!(state.phase(), phase);
        }

        state.apply(StateEvent::WarmedUp);
        assert_eq!(state.phase(), WorkerPhase::Paused);
    }

    #[test]
    fn weight_version_changes_with_the_engines_adapter() {
        let mut state = serving();
        for digest in ["one", "two"] {
            state.identity.adapters = [("law".to_owned(), digest.to_owned())].into();
            assert_eq!(
                state.weight_version(Some("law")),
                format!("default+{digest}")
            );
            assert_eq!(state.weight_version(None), "default");
        }
    }

    #[test]
    fn engine_that_restarts_without_its_trainers_weights_waits_for_the_next() {
        let load = |state: &mut WorkerState, version: Option<&str>| {
            let mut event = report(Ok(()));
            if let StateEvent::Engine(report) = &mut event {
                let identity = report.identity.get_or_insert_default();
                identity.trainer_version = version.map(str::to_owned);
            }
            state.apply(event);
            state.apply(StateEvent::WarmedUp);
            state.phase()
        };
        let outage = || report(Err(UnavailableError::Unhealthy("refused".into())));
        let mut state = serving();
        state.continues_across_weights = true;
        load(&mut state, Some("step-1"));

        state.apply(outage());
        assert_eq!(load(&mut state, Some("step-1")), WorkerPhase::Serving);

        state.apply(outage());
        assert_eq!(load(&mut state, None), WorkerPhase::Updating);
        assert_eq!(load(&mut state, Some("step-2")), WorkerPhase::Serving);

        state.apply(outage());
        assert_eq!(load(&mut state, None), WorkerPhase::Updating);
        state.apply(StateEvent::WeightsReset);
        assert_eq!(state.phase(), WorkerPhase::Serving);
    }

    #[test]
    fn start_that_identifies_the_weights_again_still_warms_up() {
        let mut state = WorkerState::new(WorkerRole::Both, LoraAdapters::new());
        for reason in [
            UnavailableError::ConnectorPending,
            UnavailableError::Updating,
            UnavailableError::ConnectorPending,
        ] {
            state.apply(report(Err(reason)));
            assert_eq!(state.phase(), WorkerPhase::Down);
            assert!(state.is_preparing());
        }

        state.apply(report(Ok(())));
        assert!(state.is_warming_up());
    }

    #[test]
    fn drain_and_role_survive_a_restart() {
        let mut state = serving();
        state.apply(StateEvent::SetRole(WorkerRole::Decode));
        state.apply(StateEvent::Drain(DrainStage::Reversible));

        state.apply(StateEvent::ActorStopped);
        start(&mut state);
        assert_eq!(
            (state.phase(), state.role),
            (WorkerPhase::Draining, WorkerRole::Decode)
        );

        state.apply(StateEvent::Undrain);
        assert_eq!(state.lifecycle(), Lifecycle::Serving);
    }

    fn held(hold: Hold) -> WorkerState {
        let mut state = serving();
        state.apply(StateEvent::Reconciled(ReconcileStatus {
            hold: Some(hold),
            ..ReconcileStatus::default()
        }));
        state
    }

    #[test]
    fn hold_keeps_requests_out_across_a_restart_until_released() {
        for (hold, phase) in [
            (Hold::Finishing, WorkerPhase::Updating),
            (Hold::Updating, WorkerPhase::Updating),
            (Hold::Stale, WorkerPhase::Updating),
            (Hold::Asleep, WorkerPhase::Asleep),
        ] {
            let mut state = held(hold);
            state.apply(StateEvent::ActorStopped);
            assert_eq!(state.phase(), WorkerPhase::Down);

            start(&mut state);
            assert_eq!(state.phase(), phase);
            assert_eq!(state.lifecycle(), Lifecycle::Warming);
            assert_eq!(state.reason(), Some(hold.to_string()));

            state.apply(StateEvent::Reconciled(ReconcileStatus::default()));
            assert_eq!(state.lifecycle(), Lifecycle::Serving);
        }
    }

    #[test]
    fn continuations_are_admitted_only_before_the_weights_change() {
        for hold in [Hold::Finishing, Hold::Updating, Hold::Stale] {
            let is_finishing = hold == Hold::Finishing;
            let mut state = held(hold);
            assert_eq!(state.admits_continuations(), is_finishing);
            assert_eq!(state.status().is_finishing, is_finishing);

            state.apply(StateEvent::Drain(DrainStage::Stopping));
            assert_eq!(state.admits_continuations(), is_finishing);
            state.apply(StateEvent::Drain(DrainStage::Drained));
            assert!(!state.admits_continuations());
        }
    }

    #[test]
    fn operator_cannot_undo_a_scale_down() {
        let mut state = serving();
        state.apply(StateEvent::DrainForRemoval);
        state.apply(StateEvent::Drain(DrainStage::Reversible));
        state.apply(StateEvent::Undrain);
        assert_eq!(state.lifecycle(), Lifecycle::Draining);
    }

    #[test]
    fn long_reason_is_truncated() {
        let mut state = serving();
        state.apply(report(Err(UnavailableError::Unhealthy(
            "€".repeat(MAX_TEXT_BYTES),
        ))));
        assert!(state.status().phase_reason.unwrap().len() <= MAX_TEXT_BYTES);
    }

    #[test]
    fn engine_that_starts_behind_its_training_run_waits_for_the_trainer() {
        let identified = |version: Option<&str>| {
            let mut event = report(Ok(()));
            if let StateEvent::Engine(report) = &mut event {
                let identity = report.identity.get_or_insert_default();
                identity.startup_weights = Some("step-0".to_owned());
                identity.trainer_version = version.map(str::to_owned);
            }
            event
        };

        for (base, is_behind) in [(Some("step-0"), true), (None, true), (Some("other"), false)] {
            let mut state = WorkerState::new(WorkerRole::Both, LoraAdapters::new());
            state.apply(StateEvent::TrainedFrom([base.map(str::to_owned)].into()));
            state.apply(report(Err(UnavailableError::ConnectorPending)));
            state.apply(identified(None));
            state.apply(StateEvent::WarmedUp);
            assert_eq!(state.lacks_weights(), is_behind, "{base:?}");
            assert_eq!(state.phase() == WorkerPhase::Serving, !is_behind);

            state.apply(identified(Some("step-7")));
            assert_eq!(state.phase(), WorkerPhase::Serving);
        }
    }
}
