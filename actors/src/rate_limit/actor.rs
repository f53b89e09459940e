//! Grants leases on the budgets of the tenants that this node owns.
//!
//! Parent: `router` supervisor. Children: none.
//! Mailbox: one question a tenant and client at a time; a busy client asks about once a second.
//! Owns: the buckets of [`super::quota::server`]. Never: decides whose node owns a tenant; clients do, by rendezvous.
//! If it dies: the next life begins with full buckets, which is one life of an owner more in the bound of
//! [`super::quota`]; clients that ask meanwhile take their own part.

use std::time::Duration;
use std::time::Instant;

use ractor::Actor;
use ractor::ActorProcessingErr;
use ractor::ActorRef;
use ractor::RpcReplyPort;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_metrics::Metric;

use super::quota::Lease;
use super::quota::LeaseAsk;
use super::quota::server::Owner;
use starling_protocol::endpoints;
use starling_sdk::Endpoint;

/// Longest wait for the actor; a grant takes microseconds.
const GRANT_MAX: Duration = Duration::from_secs(1);

/// What it is asked.
#[derive(Debug)]
pub(crate) enum BudgetMsg {
    /// For a lease.
    Lease(LeaseAsk, RpcReplyPort<Lease>),
}

impl ractor::Message for BudgetMsg {}

/// The actor.
pub(crate) struct BudgetOwner;

/// What one life owns.
pub(crate) struct BudgetState {
    owner: Owner,
    began: Instant,
}

impl Actor for BudgetOwner {
    type Msg = BudgetMsg;
    type State = BudgetState;
    type Arguments = ();

    async fn pre_start(&self, _myself: ActorRef<BudgetMsg>, (): ()) -> Result<BudgetState, ActorProcessingErr> {
        Ok(BudgetState { owner: Owner::default(), began: Instant::now() })
    }

    async fn handle(
        &self,
        _myself: ActorRef<BudgetMsg>,
        message: BudgetMsg,
        state: &mut BudgetState,
    ) -> Result<(), ActorProcessingErr> {
        let BudgetMsg::Lease(ask, reply) = message;
        let lease = state.owner.grant(&ask, state.began.elapsed());
        let outcome = match lease.tokens {
            0 => "empty",
            tokens if tokens < ask.want => "partial",
            _ => "granted",
        };
        metrics::counter!(Metric::BudgetLeases.name(), "outcome" => outcome).increment(1);
        metrics::counter!(Metric::BudgetTokens.name()).increment(lease.tokens);
        // An asker that has gone loses what was granted: too little is better than too much.
        reply.send(lease).ok();
        Ok(())
    }
}

/// Answers the questions of other nodes and of this one.
pub(crate) fn serve(mesh: &Mesh, handle: &Handle<BudgetMsg>) {
    let handle = handle.clone();
    lease_endpoint(mesh).serve_unlisted(move |request| {
        let handle = handle.clone();
        async move {
            let lease = handle.call(|reply| BudgetMsg::Lease(request, reply), GRANT_MAX).await;
            lease.map_err(|error| Fault::new(FaultKind::Unavailable, error.to_string()))
        }
    });
}

pub(super) fn lease_endpoint(mesh: &Mesh) -> Endpoint<LeaseAsk, Lease> {
    Endpoint::new(mesh, endpoints::router_quota())
}
