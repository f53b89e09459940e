//! Gateway-side rate limiter. Before routing, it charges each request against a lease: a batch of
//! tokens taken from the router node that keeps the tenant's token bucket.
//!
//! This module adds the clock, locking and RPCs to [`super::quota::client`]. Each tenant has at
//! most one lease renewal in flight, which concurrent requests wait for.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use starling_cluster::discovery::InstanceKind;
use starling_metrics::Metric;
use starling_protocol::generate::{BatchPart, GenerateError, GenerateFrame, GenerateSpec};
use starling_protocol::rate_limit::RateLimitStatus;
use starling_protocol::sampling::FinishReason;
use starling_sdk::Client;

use super::actor::lease_endpoint;
use super::quota::client::{ChargeOutcome, OutputLimit, QuotaClient};
use crate::catalog::cache::CatalogCache;
use crate::rate_limit::quota::{LeaseRequest, QuotaLease, burst_capacity, rank_owners};

/// On timeout, the gateway falls back to its local share: the tenant's rate divided by the number
/// of gateways.
const LEASE_RPC_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum lease renewals per request. One may not suffice, because concurrent requests can spend
/// the new lease first.
const MAX_RENEWALS: u32 = 3;
const RETRY_AFTER_MS: u64 = 1_000;

const RENEWAL_LOCK_STRIPES: usize = 64;

/// Enforces per-tenant token rate limits on one gateway.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    catalog_cache: Arc<CatalogCache>,
    lease_client: Client<LeaseRequest, QuotaLease>,
    started_at: Instant,
    quota: Mutex<QuotaClient>,
    hasher: RandomState,
    renewal_locks: [tokio::sync::Mutex<()>; RENEWAL_LOCK_STRIPES],
}

/// The parts of a request that determine its charge.
pub(crate) struct ChargeRequest<'a> {
    pub(crate) tenant: &'a str,
    /// The tenant's limit in tokens per minute, if it has one.
    pub(crate) per_minute: Option<u64>,
    pub(crate) spec: &'a GenerateSpec,
    pub(crate) part: &'a BatchPart,
    pub(crate) context_length: u32,
}

type Frames = BoxStream<'static, Result<GenerateFrame, GenerateError>>;

/// The tokens charged for one request. Dropping it refunds the unused part of the reservation.
#[derive(Debug)]
pub(crate) struct QuotaCharge {
    limiter: Arc<RateLimiter>,
    tenant: String,
    per_minute: u64,
    prompt: u64,
    /// Whether `prompt` is an estimate, which the engine's count replaces.
    is_prompt_estimated: bool,
    /// A rendering is refunded only if it succeeds, because its generation then pays for the prompt.
    is_rendering: bool,
    /// Whether a truncated response would have no text.
    is_parsed_at_end: bool,
    /// Output tokens charged so far.
    reserved: u64,
    /// Output tokens so far; `None` until a worker accepts the request.
    generated: Option<u64>,
    /// Choices without a finish reason yet.
    unfinished: Vec<u32>,
    /// Number of gateways, counted on first use. They share the tenant's overdraft: the amount by
    /// which running requests may exceed the limit.
    gateways: Option<usize>,
}

impl QuotaCharge {
    /// Charges output as it arrives. When the overdraft is exhausted, cancels the request and ends
    /// its unfinished choices with [`FinishReason::Length`].
    pub(crate) fn meter(mut self, frames: Frames) -> Frames {
        self.generated = Some(0);
        let metered = stream::unfold(
            (self, Some(frames)),
            |(mut charge, mut frames)| async move {
                let item = match &mut frames {
                    Some(frames) => frames.next().await?,
                    None if charge.is_parsed_at_end => {
                        std::mem::take(&mut charge.unfinished).pop()?;
                        Err(GenerateError::TenantLimit {
                            reason: "the response exceeded the token rate limit; lower max_tokens"
                                .to_owned(),
                            retry_after_ms: RETRY_AFTER_MS,
                        })
                    }
                    None => Ok(GenerateFrame {
                        choice: charge.unfinished.pop()?,
                        finish: Some(FinishReason::Length),
                        ..GenerateFrame::default()
                    }),
                };

                if matches!(item, Err(GenerateError::Invalid { .. }))
                    && charge.is_prompt_estimated
                    && !charge.is_rendering
                {
                    // A request that the engine rejects is refunded like one that no worker accepts.
                    charge.generated.take_if(|generated| *generated == 0);
                }

                if let Ok(frame) = &item
                    && !charge.record(frame).await
                {
                    tracing::debug!(
                        tenant = charge.tenant,
                        "token rate limit exceeded; truncating the response"
                    );
                    frames = None;
                }

                Some((item, (charge, frames)))
            },
        );

        metered.boxed()
    }

    /// Replaces the estimated prompt length with the engine's count.
    fn settle_prompt(&mut self, actual: u64) {
        let estimate = std::mem::replace(&mut self.prompt, actual);
        let now = self.limiter.now();
        let mut quota = self.limiter.quota.lock();
        if actual > estimate {
            quota.charge_output(&self.tenant, actual - estimate, now);
        } else {
            quota.refund(&self.tenant, estimate - actual, now);
        }
    }

    /// Charges the tokens beyond the reservation. Returns whether generation may continue.
    async fn record(&mut self, frame: &GenerateFrame) -> bool {
        if frame.finish.is_some() {
            self.unfinished.retain(|choice| *choice != frame.choice);
        }
        if let Some(output) = &frame.parsed
            && let Some(actual) = output.prompt_tokens.or(self.is_rendering.then_some(0))
            && std::mem::take(&mut self.is_prompt_estimated)
        {
            self.settle_prompt(actual.into());
        }

        let previous = self.generated.unwrap_or(0);
        let generated = previous.saturating_add_signed(frame.num_new_tokens().into());
        self.generated = Some(generated);
        let excess = generated.saturating_sub(self.reserved);
        if excess == 0 {
            return true;
        }

        self.reserved = generated;
        let limiter = &self.limiter;
        let tenant = &self.tenant;
        let quota = &limiter.quota;
        let gateways = *self
            .gateways
            .get_or_insert_with(|| limiter.count_gateways());
        let share = self.per_minute / gateways as u64;
        quota.lock().charge_output(tenant, excess, limiter.now());

        let is_due = || quota.lock().is_renewal_due(tenant, share, limiter.now());
        if !is_due() {
            return true;
        }

        let _renewal = limiter.lock_renewal(tenant).await;
        if is_due() {
            let request = quota
                .lock()
                .lease_request(tenant, self.per_minute, limiter.now());
            Box::pin(limiter.renew(&request)).await;
        }
        !quota.lock().is_overdrawn(tenant, share)
    }
}

impl Drop for QuotaCharge {
    fn drop(&mut self) {
        let now = self.limiter.now();
        let mut quota = self.limiter.quota.lock();
        match self.generated {
            // A pooling request must not lower the tenant's mean output length.
            Some(0) if self.reserved == 0 => {}
            Some(generated) => quota.settle(&self.tenant, self.reserved, generated, now),
            None => quota.refund(&self.tenant, self.prompt + self.reserved, now),
        }
    }
}

impl RateLimiter {
    pub(crate) fn new(catalog_cache: Arc<CatalogCache>) -> Arc<Self> {
        let lease_client = lease_endpoint(catalog_cache.mesh())
            .client()
            .deadline(LEASE_RPC_TIMEOUT);
        Arc::new(Self {
            catalog_cache,
            lease_client,
            started_at: Instant::now(),
            quota: Mutex::default(),
            hasher: RandomState::new(),
            renewal_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
        })
    }

    /// Returns the local view of the tenant's rate limit.
    pub(crate) fn status(&self, tenant: &str, per_minute: u64) -> RateLimitStatus {
        self.quota.lock().status(tenant, per_minute, self.now())
    }

    /// Charges the prompt and reserves output tokens. Returns `None` for unlimited tenants.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        request: ChargeRequest<'_>,
    ) -> Result<Option<QuotaCharge>, GenerateError> {
        let ChargeRequest {
            tenant,
            per_minute,
            spec,
            part,
            context_length,
        } = request;
        let Some(per_minute) = per_minute else {
            return Ok(None);
        };

        let prompt = if part.prompt_charged {
            0
        } else {
            spec.num_prompt_tokens() as u64
        };
        let limit = OutputLimit {
            tokens: u64::from(spec.stop.max_tokens),
            fills_context: spec.prompt.len() + spec.stop.max_tokens as usize
                >= context_length as usize,
        };

        let quota = || self.quota.lock();
        quota().set_limit(tenant, per_minute, self.now());
        let per_choice = quota().reservation(tenant, per_minute, limit, self.now());
        let reserved = u64::from(spec.choices) * per_choice;
        if part.best_effort
            && spec.choices > 1
            && reserved as f64 > burst_capacity(per_minute as f64)
        {
            // The choices together exceed the tenant's burst. This error makes the gateway resubmit
            // them one by one, each with its own admission check.
            return Err(GenerateError::Overloaded {
                reason: "the choices together exceed the tenant's burst".to_owned(),
                retry_after_ms: RETRY_AFTER_MS,
            });
        }

        self.charge(tenant, per_minute, prompt + reserved).await?;

        Ok(Some(QuotaCharge {
            limiter: self.clone(),
            tenant: tenant.to_owned(),
            per_minute,
            prompt,
            is_prompt_estimated: spec.codec.is_pass_through() && !part.prompt_charged,
            is_parsed_at_end: spec.codec.rendered().is_some_and(|chat| !chat.is_streamed),
            is_rendering: spec.codec.is_rendering(),
            reserved,
            generated: None,
            unfinished: (0..spec.choices).collect(),
            gateways: None,
        }))
    }

    /// Fails if the tenant has no tokens left. Costs no RPC while the local view shows some.
    pub(crate) async fn check(&self, tenant: &str, per_minute: u64) -> Result<(), GenerateError> {
        if self.status(tenant, per_minute).remaining > 0 {
            return Ok(());
        }
        // Only a renewal repays a debt, so the local view alone would refuse the tenant forever.
        self.quota.lock().set_limit(tenant, per_minute, self.now());
        self.charge(tenant, per_minute, 0).await
    }

    /// Charges `tokens` once the tenant's balance is positive, renewing the lease if necessary.
    async fn charge(
        &self,
        tenant: &str,
        per_minute: u64,
        tokens: u64,
    ) -> Result<(), GenerateError> {
        let quota = || self.quota.lock();
        let mut renewal_guard = None;
        let mut renewals = 0;
        loop {
            let outcome = quota().try_charge(tenant, tokens, self.now());
            match outcome {
                ChargeOutcome::Charged => return Ok(()),
                ChargeOutcome::Denied(wait) => {
                    return Err(rate_limit_error(tenant, wait.as_millis()));
                }
                ChargeOutcome::NeedsLease { .. } if renewal_guard.is_none() => {
                    // Recheck after locking, because another request may have renewed the lease.
                    renewal_guard = Some(self.lock_renewal(tenant).await);
                }
                ChargeOutcome::NeedsLease { .. } if renewals == MAX_RENEWALS => {
                    return Err(rate_limit_error(tenant, u128::from(RETRY_AFTER_MS)));
                }
                ChargeOutcome::NeedsLease { requested, .. } => {
                    renewals += 1;
                    let lease_request = LeaseRequest {
                        requested,
                        ..quota().lease_request(tenant, per_minute, self.now())
                    };
                    self.renew(&lease_request).await;
                }
            }
        }
    }

    /// Renews the lease, falling back to the local share if the tenant's router node is
    /// unreachable.
    async fn renew(&self, request: &LeaseRequest) {
        let requested_at = self.now();
        if let Some(lease) = self.request_lease(request).await {
            let mut quota = self.quota.lock();
            quota.apply_lease(&request.tenant, lease, requested_at);
            return;
        }
        metrics::counter!(Metric::RateLimitLeases.name(), "outcome" => "local_fallback")
            .increment(1);
        let gateways = self.count_gateways();
        let mut quota = self.quota.lock();
        quota.grant_local_share(&request.tenant, request.per_minute, gateways, self.now());
    }

    fn count_gateways(&self) -> usize {
        let snapshot = self.catalog_cache.mesh().snapshot();
        snapshot.routable(InstanceKind::Gateway).count().max(1)
    }

    async fn request_lease(&self, request: &LeaseRequest) -> Option<QuotaLease> {
        let catalog = self.catalog_cache.catalog();
        let owners = rank_owners(&request.tenant, catalog.live_routers().to_vec());
        let owner = owners.first()?;
        let client = self.lease_client.clone().on_node(owner);
        let lease = client.unary(request).await;
        lease
            .inspect_err(|error| tracing::debug!(%owner, %error, "quota lease request failed"))
            .ok()
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Serializes the lease requests of one tenant.
    async fn lock_renewal(&self, tenant: &str) -> tokio::sync::MutexGuard<'_, ()> {
        let stripe = self.hasher.hash_one(tenant) as usize % RENEWAL_LOCK_STRIPES;
        self.renewal_locks[stripe].lock().await
    }
}

fn rate_limit_error(tenant: &str, wait_ms: u128) -> GenerateError {
    metrics::counter!(Metric::RateLimitRejected.name()).increment(1);
    GenerateError::TenantLimit {
        reason: format!("tenant `{tenant}` exceeded its rate limit in tokens per minute"),
        retry_after_ms: u64::try_from(wait_ms).unwrap_or(u64::MAX),
    }
}
