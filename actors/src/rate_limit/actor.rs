//! Actor that keeps tenants' token buckets and leases batches of tokens to gateways.
//!
//! - **Owns** the token buckets of the tenants that hash to this router. Gateways find the owner by
//!   rendezvous hashing; the actor does not check that it is the owner.
//! - **Message:** `Lease`, which grants quota for a gateway to spend locally.
//! - **Bound:** 4,096 queued requests. A gateway has one renewal in flight per tenant.
//! - **A restart loses** the balances, so each tenant may spend one extra burst (see
//!   [`super::quota`]). While the actor is down, the gateways split each tenant's rate evenly among
//!   themselves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::RpcError;
use starling_metrics::Metric;
use starling_protocol::endpoints;
use starling_sdk::Endpoint;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::quota::server::QuotaServer;
use super::quota::{LeaseRequest, QuotaLease};

/// Timeout of the actor call. A grant normally takes microseconds.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);

/// Mailbox bound. A request keeps its permit until it is handled, even if its caller times out.
const MAX_QUEUED_REQUESTS: usize = 4_096;

#[derive(Debug)]
pub(crate) enum QuotaMsg {
    Lease(LeaseRequest, RpcReplyPort<QuotaLease>, OwnedSemaphorePermit),
}

impl ractor::Message for QuotaMsg {}

pub(crate) struct QuotaActor;

pub(crate) struct QuotaActorState {
    server: QuotaServer,
    started_at: Instant,
}

impl Actor for QuotaActor {
    type Msg = QuotaMsg;
    type State = QuotaActorState;
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<QuotaMsg>,
        (): (),
    ) -> Result<QuotaActorState, ActorProcessingErr> {
        Ok(QuotaActorState {
            server: QuotaServer::default(),
            started_at: Instant::now(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<QuotaMsg>,
        message: QuotaMsg,
        state: &mut QuotaActorState,
    ) -> Result<(), ActorProcessingErr> {
        let QuotaMsg::Lease(request, reply, _permit) = message;
        let lease = state.server.grant(&request, state.started_at.elapsed());
        let outcome = match lease.tokens {
            0 => "empty",
            tokens if tokens < request.requested => "partial",
            _ => "granted",
        };
        metrics::counter!(Metric::RateLimitLeases.name(), "outcome" => outcome).increment(1);
        metrics::counter!(Metric::RateLimitGrantedTokens.name()).increment(lease.tokens);
        // If the caller has timed out, the granted tokens are lost. Lost tokens may throttle the
        // tenant early, but never let it exceed its limit.
        reply.send(lease).ok();
        Ok(())
    }
}

/// Registers the lease RPC handler.
pub(crate) fn serve(mesh: &Mesh, handle: &Handle<QuotaMsg>) {
    let handle = handle.clone();
    let permits = Arc::new(Semaphore::new(MAX_QUEUED_REQUESTS));
    lease_endpoint(mesh).serve_unlisted(move |request| {
        let handle = handle.clone();
        let permit = permits.clone().try_acquire_owned();
        async move {
            let permit =
                permit.map_err(|_| RpcError::overloaded("too many queued quota requests"))?;
            let lease = handle
                .call(
                    |reply| QuotaMsg::Lease(request, reply, permit),
                    GRANT_TIMEOUT,
                )
                .await;
            lease.map_err(|error| RpcError::unavailable(error.to_string()))
        }
    });
}

pub(super) fn lease_endpoint(mesh: &Mesh) -> Endpoint<LeaseRequest, QuotaLease> {
    Endpoint::new(mesh, endpoints::router_quota())
}
