//! The receiver's connection to one sender, over one transport.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use starling_kv_direct::{ConnectionId, DirectError, SliceClient};
use starling_kv_transport::TransportKind;

use crate::error::BoxError;
use crate::peer::Peer;
use crate::pool::{ServedPool, Transfer};

/// A sender's window for a cache with one rank.
const SLICES_IN_FLIGHT: usize = 2;
/// A pool has one session at a time.
const CONNECTION: ConnectionId = ConnectionId(0);

pub(crate) struct Session<'a> {
    local: &'a ServedPool,
    /// `None` for `mem`.
    peer: Option<Peer>,
    /// The sender for `mem`. Unmapping it earlier would disturb the measurement.
    _second_pool: Option<ServedPool>,
    /// `None` if the device thread fetches.
    client: Option<SliceClient>,
}

impl<'a> Session<'a> {
    /// Starts a sender and connects to it.
    pub(crate) async fn open(local: &'a ServedPool, kind: TransportKind) -> Result<Self, BoxError> {
        if kind == TransportKind::Mem {
            let sender = ServedPool::start().await?;
            let offer = sender.offer.clone();
            local
                .run(move |worker| worker.connect_ipc(CONNECTION, 0, &offer))
                .await?;
            return Ok(Self {
                local,
                peer: None,
                _second_pool: Some(sender),
                client: None,
            });
        }

        let peer = Peer::start()?;
        let offers = &peer.offers;
        let client = match kind {
            TransportKind::Tcp => Some(SliceClient::connect(offers.tcp.clone()).await?),
            TransportKind::TcpPlaintext => {
                Some(SliceClient::connect(offers.tcp_plaintext.clone()).await?)
            }
            _ => {
                let offer = offers.rank.clone();
                let connected = local.run(move |worker| match kind {
                    TransportKind::Ucx => worker.connect_ucx(CONNECTION, 0, &offer),
                    _ => worker.connect_ipc(CONNECTION, 0, &offer),
                });
                connected.await?;
                None
            }
        };
        Ok(Self {
            local,
            peer: Some(peer),
            _second_pool: None,
            client,
        })
    }

    pub(crate) fn peer(&self) -> Result<&Peer, BoxError> {
        Ok(self.peer.as_ref().ok_or("mem has no peer process")?)
    }

    /// Makes the slices of `transfer` available.
    pub(crate) fn announce(&mut self, mut transfer: Transfer) -> Result<Arc<Transfer>, BoxError> {
        if let (Some(peer), Some(_)) = (&mut self.peer, &self.client) {
            peer.publish(&mut transfer)?;
        }
        Ok(Arc::new(transfer))
    }

    /// Returns the time that it takes to fetch and verify all slices.
    pub(crate) async fn time_transfer(&mut self, transfer: Transfer) -> Result<Duration, BoxError> {
        let transfer = self.announce(transfer)?;

        let start = Instant::now();
        self.fetch_slices(&transfer).try_collect::<()>().await?;
        Ok(start.elapsed())
    }

    /// Yields the result of each slice.
    pub(crate) fn fetch_slices(
        &self,
        transfer: &Arc<Transfer>,
    ) -> impl Stream<Item = Result<(), DirectError>> {
        stream::iter(0..transfer.slices.len())
            .map(|index| self.fetch(transfer.clone(), index))
            .buffer_unordered(SLICES_IN_FLIGHT)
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

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.local
            .thread
            .submit(|worker| worker.disconnect(CONNECTION));
    }
}
