//! What a host adds to the [`ActorSpec`](crate::actor::spec::ActorSpec) of its kind.

use super::persistence::KindStorage;
use crate::actor::definition::Actor;

/// Selects requests. Implemented for closures, so that [`HostOptions`] needs no bound on its actor.
pub(super) trait RequestFilter<A>: Send + Sync {
    fn matches(&self, request: &A::Request) -> bool
    where
        A: Actor;
}

impl<A: Actor, F: Fn(&A::Request) -> bool + Send + Sync> RequestFilter<A> for F {
    fn matches(&self, request: &A::Request) -> bool {
        self(request)
    }
}

pub(super) struct HostOptions<A> {
    pub(super) storage: Option<Box<dyn KindStorage<A>>>,
    /// Identifies the store of a durable kind.
    pub(super) store_id: Option<String>,
    pub(super) read_only: Option<Box<dyn RequestFilter<A>>>,
    pub(super) max_activations: usize,
}
