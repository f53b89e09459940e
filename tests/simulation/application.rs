//! The durable actor that every worker node hosts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling::{Actor, ActorContext, Durable, KeyedHost, Mesh, RpcError, StateStore};

use crate::object_store::FaultyStore;

pub(crate) const KIND: &str = "counter";

/// What the hosts share.
#[derive(Clone, Default)]
pub(crate) struct Application {
    pub(crate) objects: Arc<FaultyStore>,
    /// The reminders that have fired. Asking an actor instead would activate it.
    pub(crate) fired: Arc<Mutex<BTreeSet<u64>>>,
}

impl Application {
    pub(crate) async fn host(self, mesh: &Mesh) -> Result<KeyedHost, Box<dyn std::error::Error>> {
        let store = loop {
            match StateStore::new(self.objects.clone()).await {
                Ok(store) => break store,
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        };

        let host = mesh.host(KIND, move |_| Counter {
            count: 0,
            fired: self.fired.clone(),
        });
        Ok(host.durable(&store).start().await?)
    }
}

/// Every request increments the count, and returns it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Increment,
    Remind { id: u64, delay: Duration },
    Fire(u64),
}

pub(crate) struct Counter {
    count: u64,
    fired: Arc<Mutex<BTreeSet<u64>>>,
}

impl Actor for Counter {
    type Request = Request;
    type Reply = u64;

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<u64, RpcError> {
        match request {
            Request::Increment => tokio::time::sleep(Duration::from_millis(100)).await,
            Request::Remind { id, delay } => {
                context.send_after(delay, Request::Fire(id))?;
            }
            Request::Fire(id) => {
                self.fired.lock().insert(id);
            }
        }

        self.count += 1;
        Ok(self.count)
    }
}

impl Durable for Counter {
    type State = u64;

    fn state(&mut self) -> &mut u64 {
        &mut self.count
    }
}
