//! Keeps a tenant's untested requests to half of the workers, before any crash has shown which are
//! harmful.
//!
//! A *canary* is a request of a [shape](RequestShape) that is new for its tenant, or a request of the
//! tenant's first burst. It stops being one when it is decoding.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_ids::{RequestId, WorkerId};
use starling_protocol::health::RequestShape;

use super::attempt::{Attempt, Stage};
use super::deaths::{CONFIRMATION_TIMEOUT, EngineDeaths, EngineRun};
use super::shapes::TestedShapes;

#[derive(Debug)]
struct Canary {
    shape: RequestShape,
    engine: EngineRun,
    prefill: Option<WorkerId>,
    dispatched_at: Duration,
    /// When a canceled canary has had the time to crash its engine.
    expires_at: Option<Duration>,
}

/// The canaries of one tenant and model.
#[derive(Debug, Default)]
pub(super) struct Canaries {
    pub(super) shapes: TestedShapes,
    /// By request and time of dispatch.
    running: BTreeMap<(RequestId, Duration), Canary>,
    /// The workers of `running` that decode, and those that prefill for them.
    exposed: [BTreeSet<WorkerId>; 2],
    /// Whether a request has waited for canaries.
    pub(super) has_waited: bool,
    /// Whether a request has succeeded since then. Only new shapes are canaries afterwards.
    may_burst: bool,
}

impl Canaries {
    fn needs_canary(&self, shape: RequestShape) -> bool {
        !self.may_burst || self.shapes.is_new(shape)
    }

    /// Returns the workers that a request must keep to, if canaries run on `limit` or more.
    pub(super) fn restrict(&self, shape: RequestShape, limit: usize) -> Option<Vec<WorkerId>> {
        let is_at_limit = self.exposed.iter().any(|pool| pool.len() >= limit.max(1));
        let workers = self.exposed.iter().flatten().cloned();
        (is_at_limit && self.needs_canary(shape)).then(|| workers.collect())
    }

    pub(super) fn record_dispatch(&mut self, attempt: &Attempt) {
        let shape = attempt.key.shape;
        self.shapes.advance_to(attempt.dispatched_at);
        if !attempt.has_other_tenants || !self.needs_canary(shape) {
            return;
        }

        let prefill = attempt.source.as_ref().map(|source| source.worker.clone());
        self.exposed[0].insert(attempt.engine.worker.clone());
        self.exposed[1].extend(prefill.clone());
        let canary = Canary {
            shape,
            engine: attempt.engine.clone(),
            prefill,
            dispatched_at: attempt.dispatched_at,
            expires_at: None,
        };
        self.running.insert(id_of(attempt), canary);
    }

    pub(super) fn record_success(&mut self, attempt: &Attempt) {
        self.may_burst |= self.has_waited;
        self.record_tested_shape(attempt);
    }

    pub(super) fn record_tested_shape(&mut self, attempt: &Attempt) {
        self.shapes.insert(attempt.key.shape);

        if self.running.remove(&id_of(attempt)).is_some() {
            let is_trusted = self.may_burst;
            self.retain(|canary| !is_trusted || canary.shape != attempt.key.shape);
        }
    }

    pub(super) fn release(&mut self, attempt: &Attempt, now: Duration) {
        let Some(canary) = self.running.get_mut(&id_of(attempt)) else {
            return;
        };

        if attempt.stage == Stage::Dispatched {
            canary.expires_at = Some(now + CONFIRMATION_TIMEOUT);
        } else {
            self.running.remove(&id_of(attempt));
            self.retain(|_| true);
        }
    }

    /// Drops the canceled canaries that have expired, or whose engines are gone.
    pub(super) fn review(&mut self, deaths: &EngineDeaths, now: Duration) {
        let is_alive = |it: &Canary| deaths.has_died(&it.engine, it.dispatched_at) == Some(false);
        self.retain(|canary| (canary.expires_at).is_none_or(|at| now < at && is_alive(canary)));
        self.shapes.advance_to(now);
    }

    fn retain(&mut self, keep: impl Fn(&Canary) -> bool) {
        self.running.retain(|_, canary| keep(canary));

        let all = || self.running.values();
        self.exposed = [
            all().map(|canary| canary.engine.worker.clone()).collect(),
            all().filter_map(|canary| canary.prefill.clone()).collect(),
        ];
    }
}

fn id_of(attempt: &Attempt) -> (RequestId, Duration) {
    (attempt.request, attempt.dispatched_at)
}
