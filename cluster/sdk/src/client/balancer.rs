//! What the clients of one endpoint share: turns, open requests, the retry budget; and the choice of an instance.
//!
//! Called by [`crate::Client`] for each try. Bounds: one count an instance with open requests; the instances of one
//! snapshot, kept so that they are not put together for each call.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;

use starling_ids::EndpointName;

use crate::discovery::instances::RESERVED;
use crate::error::DirectoryFault;
use crate::discovery::instances;
use crate::discovery::instances::InstanceId;
use crate::discovery::instances::InstanceView;
use crate::client::picker::Candidate;
use crate::client::picker::Picker;
use crate::client::picker::callable;
use starling_cluster::discovery::Snapshot;
use starling_ids::suggest;
use starling_balance::RetryBudget;
use starling_balance::RetryBudgetConfig;
use std::time::Duration;
use starling_balance::InFlightCounts;
use starling_balance::InFlightGuard;

/// One open request; counted until it is dropped.
pub(crate) type InFlight = InFlightGuard<InstanceId>;

/// Shared by an endpoint, its clones and their clients.
#[derive(Debug)]
pub(crate) struct Shared {
    counts: InFlightCounts<InstanceId>,
    /// Has no time-based refill, so it needs no clock.
    budget: Mutex<RetryBudget>,
    turn: AtomicUsize,
    known: Mutex<Option<Known>>,
}

#[derive(Debug, Clone)]
struct Known {
    snapshot: Arc<Snapshot>,
    instances: Arc<[Arc<InstanceView>]>,
}

impl Shared {
    /// Begins with some turn, so that programs that start together do not all ask the first instance.
    pub(crate) fn new() -> Arc<Self> {
        let turn = AtomicUsize::new(usize::from(rand::random::<u16>()));
        let budget = Mutex::new(RetryBudget::new(RetryBudgetConfig::RPC));
        Arc::new(Self { counts: InFlightCounts::default(), budget, turn, known: Mutex::default() })
    }

    /// Counts a request as open there.
    pub(crate) fn in_flight(&self, instance: &InstanceId) -> InFlight {
        self.counts.track(instance.clone())
    }

    /// Credits a successful call to the retry budget.
    pub(crate) fn record_success(&self) {
        self.budget.lock().unwrap_or_else(PoisonError::into_inner).deposit(Duration::ZERO);
    }

    /// Debits one retry. Returns `false` if the budget is exhausted.
    pub(crate) fn try_retry(&self) -> bool {
        self.budget.lock().unwrap_or_else(PoisonError::into_inner).try_withdraw(Duration::ZERO)
    }

    fn known(&self, snapshot: Arc<Snapshot>, endpoint: &EndpointName) -> Arc<[Arc<InstanceView>]> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        match known.as_ref() {
            Some(known) if Arc::ptr_eq(&known.snapshot, &snapshot) => known.instances.clone(),
            _ => {
                let instances: Arc<[_]> = instances::of(&snapshot, endpoint).into_iter().map(Arc::new).collect();
                *known = Some(Known { snapshot, instances: instances.clone() });
                instances
            }
        }
    }

    /// One of the instances that were not tried yet.
    pub(crate) fn choose(
        &self,
        snapshot: &Arc<Snapshot>,
        endpoint: &EndpointName,
        picker: &Picker,
        tried: &[InstanceId],
    ) -> Result<InstanceId, DirectoryFault> {
        let known = self.known(snapshot.clone(), endpoint);
        if known.is_empty() {
            return Err(unknown(snapshot, endpoint));
        }
        let untried = known.iter().filter(|view| !tried.contains(&view.id)).cloned();
        let candidate = |instance: Arc<InstanceView>| Candidate { in_flight: self.counts.get(&instance.id) as usize, instance };
        let candidates: Vec<Candidate> = callable(untried).into_iter().map(candidate).collect();
        // A retry takes nobody's turn: else one that refuses would be the first of every call.
        let turn = self.turn.fetch_add(usize::from(tried.is_empty()), Ordering::Relaxed);
        match picker.pick(&candidates, turn, rand::random()) {
            Some(at) => Ok(candidates[at].instance.id.clone()),
            None => Err(DirectoryFault::NoneServing { endpoint: endpoint.clone(), listed: known.len() }),
        }
    }
}

/// No instance is known: says what is.
fn unknown(snapshot: &Snapshot, endpoint: &EndpointName) -> DirectoryFault {
    let own = |name: &str| name.split('/').next() == Some(RESERVED);
    let all = snapshot.nodes.iter().flat_map(|view| &view.record.instances).map(|instance| instance.endpoint.as_str());
    // The product's own endpoints are no help to a program, unless it asked for one of them.
    let names = all.filter(|name| own(endpoint.as_str()) || !own(name));
    let none = if snapshot.nodes.len() <= 1 {
        "; this node knows no other member yet (`Client::wait_for` waits for an instance)"
    } else {
        "; no program of this cluster serves anything yet (`Client::wait_for` waits for an instance)"
    };
    DirectoryFault::Unknown { endpoint: endpoint.clone(), hint: suggest::hint(endpoint.as_str(), names, none) }
}
