//! The receiver's connection to one sender, over one transport.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use starling_kv_direct::{ConnectionId, DirectError, SliceClient, TcpOffer};
use starling_kv_transport::TransportKind;

use crate::BoxError;
use crate::peer::Peer;
use crate::pool::{ServedPool, Transfer};

/// A sender's window for a cache with one rank.
const SLICES_IN_FLIGHT: usize = 2;
const CONNECTION: ConnectionId = ConnectionId(0);

pub(crate) struct Session {
    local: ServedPool,
    peer: Peer,
    /// `None` if the device thread fetches.
    client: Option<SliceClient>,
}

impl Session {
    /// Starts a sender and connects to it.
    pub(crate) async fn open(kind: TransportKind) -> Result<Self, BoxError> {
        let local = ServedPool::start().await?;
        let peer = Peer::start()?;
        let offers = &peer.offers;

        let connect = async |offer: &TcpOffer| -> Result<_, BoxError> {
            Ok(SliceClient::connect(offer.clone(), offers.handshake()?).await?)
        };
        let client = match kind {
            TransportKind::Tcp => Some(connect(&offers.tcp).await?),
            TransportKind::TcpPlaintext => Some(connect(&offers.tcp_plaintext).await?),
            _ => {
                let offer = offers.rank.clone();
                let connected = local.run(move |worker| worker.connect_ipc(CONNECTION, 0, &offer));
                connected.await?;
                None
            }
        };
        Ok(Self {
            local,
            peer,
            client,
        })
    }

    /// Returns the time that it takes to fetch and verify all slices.
    pub(crate) async fn time_transfer(
        &mut self,
        mut transfer: Transfer,
    ) -> Result<Duration, BoxError> {
        if self.client.is_some() {
            self.peer.publish(&mut transfer)?;
        }
        let transfer = Arc::new(transfer);

        let start = Instant::now();
        stream::iter(0..transfer.slices.len())
            .map(|index| self.fetch(transfer.clone(), index))
            .buffer_unordered(SLICES_IN_FLIGHT)
            .try_collect::<()>()
            .await?;
        Ok(start.elapsed())
    }

    async fn fetch(&self, transfer: Arc<Transfer>, index: usize) -> Result<(), DirectError> {
        if let Some(client) = &self.client {
            let ready = &transfer.slices[index];
            let received = client.receive(
                &self.local.pool,
                &transfer.plan,
                ready,
                &transfer.destination,
            );
            return received.await.map(drop);
        }

        let received = self.local.run(move |worker| {
            let ready = &transfer.slices[index];
            worker.receive(CONNECTION, &transfer.plan, ready, &transfer.destination)
        });
        received.await
    }
}
