//! Pays for requests of tenants with a budget: from the lease in hand, or from a new one.
//!
//! Called by the generate loop before a request is routed. Decisions are in [`super::quota::client`]; here are the
//! clock, the lock and the question to the owner. A request that finds the lease used up asks for the next one, and others of
//! its tenant wait for the same answer. Bounds: one question a tenant at a time (tenants share [`DESKS`] desks), [`ASK_MAX`]
//! for its answer, [`ASKS_MAX`] for one request.

use std::hash::BuildHasher;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use std::time::Instant;

use futures::StreamExt;
use futures::stream;
use futures::stream::BoxStream;
use starling_cluster::discovery::InstanceKind;
use starling_metrics::Metric;
use starling_protocol::sampling::FinishReason;

use crate::rate_limit::quota::Lease;
use crate::rate_limit::quota::LeaseAsk;
use crate::rate_limit::quota::burst;
use super::quota::client::Lessee;
use super::quota::client::OutputLimit;
use super::quota::client::Spend;
use crate::rate_limit::quota::owners;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::rate_limit::Standing;
use crate::catalog::cache::View;
use super::actor::lease_endpoint;
use starling_protocol::generate::BatchPart;
use starling_protocol::generate::GenerateSpec;
use starling_sdk::Client;

/// Longest wait for an owner's answer; then this client takes its own part.
const ASK_MAX: Duration = Duration::from_millis(1_500);
/// Questions for one request: the tokens of one may go to others that waited.
const ASKS_MAX: u32 = 3;
/// When to try again after these.
const AGAIN_MS: u64 = 1_000;

/// Places where tenants wait for their next lease.
const DESKS: usize = 64;

/// See the module.
#[derive(Debug)]
pub(crate) struct Budgets {
    view: Arc<View>,
    leases: Client<LeaseAsk, Lease>,
    began: Instant,
    lessee: Mutex<Lessee>,
    hasher: RandomState,
    desks: Vec<tokio::sync::Mutex<()>>,
}

/// The parts of a request that determine its charge.
pub(crate) struct ChargeRequest<'a> {
    pub(crate) tenant: &'a str,
    /// The tenant's limit in tokens per minute; 0 means unlimited.
    pub(crate) per_minute: u64,
    pub(crate) spec: &'a GenerateSpec,
    pub(crate) part: &'a BatchPart,
    pub(crate) context_length: u32,
}

type Frames = BoxStream<'static, Result<GenerateFrame, GenerateError>>;

/// The tokens charged for one request. Dropping it refunds the unused part of the reservation.
#[derive(Debug)]
pub(crate) struct Charge {
    budgets: Arc<Budgets>,
    tenant: String,
    per_minute: u64,
    prompt: u64,
    /// Output tokens charged so far.
    reserved: u64,
    /// Output tokens so far; `None` until a worker accepts the request.
    generated: Option<u64>,
    /// Choices without a finish reason yet.
    unfinished: Vec<u32>,
    /// Gateways that share the tenant's overdraft; counted on first use.
    gateways: Option<usize>,
}

impl Charge {
    /// Charges output as it arrives. When the overdraft is exhausted, cancels the request and ends its unfinished
    /// choices with [`FinishReason::Length`].
    pub(crate) fn meter(mut self, frames: Frames) -> Frames {
        self.generated = Some(0);
        let metered = stream::unfold((self, Some(frames)), |(mut charge, mut frames)| async move {
            let item = match &mut frames {
                Some(frames) => frames.next().await?,
                None => Ok(GenerateFrame {
                    choice: charge.unfinished.pop()?,
                    tokens: Vec::new(),
                    cached_tokens: None,
                    finish: Some(FinishReason::Length),
                }),
            };
            if let Ok(frame) = &item
                && !charge.record(frame).await
            {
                tracing::debug!(tenant = charge.tenant, "token rate limit exceeded; truncating the response");
                frames = None;
            }
            Some((item, (charge, frames)))
        });
        metered.boxed()
    }

    /// Charges the tokens beyond the reservation. Returns whether generation may continue.
    async fn record(&mut self, frame: &GenerateFrame) -> bool {
        if frame.finish.is_some() {
            self.unfinished.retain(|choice| *choice != frame.choice);
        }
        let generated = self.generated.unwrap_or(0) + frame.tokens.len() as u64;
        self.generated = Some(generated);
        let excess = generated.saturating_sub(self.reserved);
        if excess == 0 {
            return true;
        }
        self.reserved = generated;
        let budgets = &self.budgets;
        let share = self.per_minute / *self.gateways.get_or_insert_with(|| budgets.count_gateways()) as u64;
        budgets.lessee().charge_output(&self.tenant, excess, budgets.now());
        let is_due = || budgets.lessee().is_renewal_due(&self.tenant, share, budgets.now());
        if !is_due() {
            return true;
        }
        let _renewal = budgets.lock_renewal(&self.tenant).await;
        if is_due() {
            let request = budgets.lessee().lease_request(&self.tenant, self.per_minute, budgets.now());
            Box::pin(budgets.renew(&request)).await;
        }
        !budgets.lessee().is_overdrawn(&self.tenant, share)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let now = self.budgets.now();
        let mut lessee = self.budgets.lessee();
        match self.generated {
            Some(generated) => lessee.settle(&self.tenant, self.reserved, generated, now),
            None => lessee.refund(&self.tenant, self.prompt + self.reserved, now),
        }
    }
}

impl Budgets {
    pub(crate) fn new(view: Arc<View>) -> Arc<Self> {
        let leases = lease_endpoint(view.mesh()).client().deadline(ASK_MAX);
        let desks = std::iter::repeat_with(tokio::sync::Mutex::default).take(DESKS).collect();
        Arc::new(Self { view, leases, began: Instant::now(), lessee: Mutex::default(), hasher: RandomState::new(), desks })
    }

    /// How a tenant's budget stands here; `None` without one.
    pub(crate) fn standing(&self, tenant: &str, per_minute: u64) -> Option<Standing> {
        (per_minute > 0).then(|| self.lessee().standing(tenant, per_minute, self.now()))
    }

    /// Pays for a request, if its tenant has a budget.
    pub(crate) async fn pay(self: &Arc<Self>, request: ChargeRequest<'_>) -> Result<Option<Charge>, GenerateError> {
        let ChargeRequest { tenant, per_minute, spec, part, context_length } = request;
        if per_minute == 0 {
            return Ok(None);
        }
        let prompt = if part.prompt_charged { 0 } else { spec.prompt.len() as u64 };
        let limit = OutputLimit {
            tokens: u64::from(spec.stop.tokens_max),
            fills_context: spec.prompt.len() + spec.stop.tokens_max as usize >= context_length as usize,
        };
        self.lessee().set_limit(tenant, per_minute, self.now());
        let reserved = u64::from(spec.choices) * self.lessee().reservation(tenant, per_minute, limit, self.now());
        if part.best_effort && spec.choices > 1 && reserved as f64 > burst(per_minute as f64) {
            // The gateway then dispatches the choices one by one, each with its own admission check.
            return Err(GenerateError::Overloaded { retry_after_ms: AGAIN_MS });
        }
        let (mut turn, mut asks) = (None, 0);
        loop {
            let spend = self.lessee().spend(tenant, prompt + reserved, self.now());
            match spend {
                Spend::Paid => break,
                Spend::Denied(wait) => return Err(refused(tenant, wait.as_millis())),
                Spend::Ask { .. } if turn.is_none() => {
                    // Whoever was before may have brought enough, so look again.
                    turn = Some(self.lock_renewal(tenant).await);
                }
                Spend::Ask { .. } if asks == ASKS_MAX => return Err(refused(tenant, u128::from(AGAIN_MS))),
                Spend::Ask { want, .. } => {
                    asks += 1;
                    let ask = LeaseAsk { want, ..self.lessee().lease_request(tenant, per_minute, self.now()) };
                    self.renew(&ask).await;
                }
            }
        }
        Ok(Some(Charge {
            budgets: self.clone(),
            tenant: tenant.to_owned(),
            per_minute,
            prompt,
            reserved,
            generated: None,
            unfinished: (0..spec.choices).collect(),
            gateways: None,
        }))
    }

    /// Asks the owner for the next lease; without one, takes this client's own part.
    async fn renew(&self, ask: &LeaseAsk) {
        let asked = self.now();
        if let Some(lease) = self.lease(ask).await {
            self.lessee().leased(&ask.tenant, lease, asked);
            return;
        }
        metrics::counter!(Metric::BudgetLeases.name(), "outcome" => "local_fallback").increment(1);
        let gateways = self.count_gateways();
        self.lessee().alone(&ask.tenant, ask.per_minute, gateways, self.now());
    }

    fn count_gateways(&self) -> usize {
        self.view.mesh().snapshot().routable(InstanceKind::Gateway).count().max(1)
    }

    async fn lease(&self, ask: &LeaseAsk) -> Option<Lease> {
        let catalog = self.view.catalog();
        let live = if catalog.routers.is_empty() { &catalog.routers_suspect } else { &catalog.routers };
        let owner = owners(&ask.tenant, live.clone()).into_iter().next()?;
        match self.leases.clone().on_node(&owner).unary(ask).await {
            Ok(lease) => Some(lease),
            Err(error) => {
                tracing::debug!(%owner, %error, "the owner of a tenant's budget gave no lease");
                None
            }
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Serializes the lease requests of one tenant.
    async fn lock_renewal(&self, tenant: &str) -> tokio::sync::MutexGuard<'_, ()> {
        self.desks[self.hasher.hash_one(tenant) as usize % DESKS].lock().await
    }

    fn lessee(&self) -> MutexGuard<'_, Lessee> {
        self.lessee.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn refused(tenant: &str, wait_ms: u128) -> GenerateError {
    metrics::counter!(Metric::BudgetRefused.name()).increment(1);
    let reason = format!("the budget of tokens per minute of `{tenant}` is used up");
    GenerateError::TenantLimit { reason, retry_after_ms: u64::try_from(wait_ms).unwrap_or(u64::MAX) }
}
