//! Load-balancing state and retry budget shared by the clients of an endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_balance::{InFlightCounts, InFlightGuard, RetryBudget, RetryBudgetConfig};
use starling_cluster::discovery::Snapshot;
use starling_ids::{EndpointName, suggest};

use crate::client::picker::{Candidate, Picker, filter_callable};
use crate::discovery::instances::{self, InstanceId, InstanceView, RESERVED_NAMESPACE};
use crate::error::DirectoryError;

pub(crate) type InFlight = InFlightGuard<InstanceId>;

/// Shared by an endpoint, its clones and their clients.
#[derive(Debug)]
pub(crate) struct LoadBalancer {
    counts: InFlightCounts<InstanceId>,
    /// This budget does not refill over time, so its methods are passed a constant time of zero.
    budget: Mutex<RetryBudget>,
    counter: AtomicUsize,
    cache: Mutex<Option<InstanceCache>>,
}

/// The endpoint's instances, cached until the service discovery snapshot changes.
#[derive(Debug, Clone)]
struct InstanceCache {
    snapshot: Arc<Snapshot>,
    instances: Arc<[Arc<InstanceView>]>,
}

impl LoadBalancer {
    /// Starts the round-robin counter at random, so that clients that start together spread their
    /// load.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            counts: InFlightCounts::default(),
            budget: Mutex::new(RetryBudget::new(RetryBudgetConfig::RPC)),
            counter: AtomicUsize::new(usize::from(rand::random::<u16>())),
            cache: Mutex::default(),
        })
    }

    /// Counts a request as in flight until the guard is dropped.
    pub(crate) fn track_request(&self, instance: &InstanceId) -> InFlight {
        self.counts.track(instance.clone())
    }

    /// Credits a successful call to the retry budget.
    pub(crate) fn record_success(&self) {
        self.budget.lock().deposit(Duration::ZERO);
    }

    /// Debits one retry. Returns `false` if the budget is exhausted.
    pub(crate) fn try_retry(&self) -> bool {
        self.budget.lock().try_withdraw(Duration::ZERO)
    }

    fn cached_instances(
        &self,
        snapshot: Arc<Snapshot>,
        endpoint: &EndpointName,
    ) -> Arc<[Arc<InstanceView>]> {
        let mut cache = self.cache.lock();
        if let Some(cache) = &*cache
            && Arc::ptr_eq(&cache.snapshot, &snapshot)
        {
            return cache.instances.clone();
        }
        let views = instances::for_endpoint(&snapshot, endpoint);
        let instances: Arc<[_]> = views.into_iter().map(Arc::new).collect();
        *cache = Some(InstanceCache {
            snapshot,
            instances: instances.clone(),
        });
        instances
    }

    /// Picks a callable instance that is not in `tried`.
    pub(crate) fn select_instance(
        &self,
        snapshot: &Arc<Snapshot>,
        endpoint: &EndpointName,
        picker: &Picker,
        tried: &[InstanceId],
    ) -> Result<InstanceId, DirectoryError> {
        let instances = self.cached_instances(snapshot.clone(), endpoint);
        if instances.is_empty() {
            return Err(unknown_endpoint_error(snapshot, endpoint));
        }

        let untried = instances.iter().filter(|view| !tried.contains(&view.id));
        let candidate = |instance: Arc<InstanceView>| Candidate {
            in_flight: self.counts.get(&instance.id) as usize,
            instance,
        };
        let callable = filter_callable(untried.cloned());
        let candidates: Vec<Candidate> = callable.into_iter().map(candidate).collect();

        // Retries do not advance the counter, or a failing instance could get every first attempt.
        let counter = self
            .counter
            .fetch_add(usize::from(tried.is_empty()), Ordering::Relaxed);
        match picker.pick(&candidates, counter, rand::random()) {
            Some(index) => Ok(candidates[index].instance.id.clone()),
            None => Err(DirectoryError::NoneServing {
                endpoint: endpoint.clone(),
                listed: instances.len(),
            }),
        }
    }
}

/// Builds the error for an endpoint without instances, suggesting similar names.
fn unknown_endpoint_error(snapshot: &Snapshot, endpoint: &EndpointName) -> DirectoryError {
    let is_internal = |name: &str| name.split('/').next() == Some(RESERVED_NAMESPACE);
    let endpoints = snapshot
        .nodes
        .iter()
        .flat_map(|view| &view.record.instances)
        .map(|instance| instance.endpoint.as_str());
    // Suggest internal endpoints only if the caller named one.
    let names = endpoints.filter(|name| is_internal(endpoint.as_str()) || !is_internal(name));
    let fallback_hint = if snapshot.nodes.len() <= 1 {
        "; no other node has been discovered yet (use `Client::wait_for` to wait for an instance)"
    } else {
        "; the cluster has no application endpoints yet (use `Client::wait_for` to wait for an instance)"
    };
    DirectoryError::UnknownEndpoint {
        endpoint: endpoint.clone(),
        hint: suggest::hint(endpoint.as_str(), names, fallback_hint),
    }
}
