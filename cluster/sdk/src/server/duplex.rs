//! Accepts or rejects incoming bidirectional calls.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::{Acceptor, RpcError, StreamTx};
use tokio::sync::oneshot;

use crate::call::typed_stream::{Receiver, Sender};

/// A bidirectional call that has not been accepted yet. The handler rejects it by returning an
/// error.
///
/// No data flows before [`Self::accept`]. The caller waits up to 30 s, or until its deadline.
#[derive(Debug)]
pub struct IncomingDuplex<Req, Resp> {
    completion: DuplexCompletion,
    _marker: PhantomData<fn(Req) -> Resp>,
}

/// Completes a call after its handler returns.
#[derive(Debug, Clone)]
pub(crate) struct DuplexCompletion(Arc<Mutex<DuplexState>>);

#[derive(Debug)]
enum DuplexState {
    Pending(Acceptor),
    /// The channel returns the send half when the handler drops its [`Sender`].
    Accepted(oneshot::Receiver<StreamTx>),
    Finished,
}

impl<Req: DeserializeOwned, Resp: Serialize> IncomingDuplex<Req, Resp> {
    pub(crate) fn new(acceptor: Acceptor) -> (Self, DuplexCompletion) {
        let completion = DuplexCompletion(Arc::new(Mutex::new(DuplexState::Pending(acceptor))));
        let incoming = Self {
            completion: completion.clone(),
            _marker: PhantomData,
        };
        (incoming, completion)
    }

    /// Accepts the call. Fails if the caller has stopped waiting.
    pub fn accept(self) -> Result<(Receiver<Req>, Sender<Resp>), RpcError> {
        let caller_disconnected = || RpcError::unavailable("caller disconnected");
        let mut state = self.completion.0.lock();
        let DuplexState::Pending(acceptor) = std::mem::replace(&mut *state, DuplexState::Finished)
        else {
            return Err(caller_disconnected());
        };
        let (tx, rx) = acceptor
            .accept(Bytes::new())
            .ok_or_else(caller_disconnected)?;
        let (sender, returned_tx) = Sender::with_return_channel(tx);
        *state = DuplexState::Accepted(returned_tx);
        Ok((Receiver::new(rx), sender))
    }
}

impl DuplexCompletion {
    /// Rejects the call or ends the response stream, according to the handler's result.
    pub(crate) async fn finish(self, outcome: Result<(), RpcError>) {
        let state = std::mem::replace(&mut *self.0.lock(), DuplexState::Finished);
        let tx = match state {
            DuplexState::Pending(acceptor) => match outcome {
                Err(error) => return acceptor.reject(error),
                // Success without an explicit accept yields an empty stream.
                Ok(()) => acceptor.accept(Bytes::new()).map(|(tx, _rx)| tx),
            },
            // `None` if the handler closed the stream itself.
            DuplexState::Accepted(returned_tx) => returned_tx.await.ok(),
            DuplexState::Finished => None,
        };
        match (tx, outcome) {
            (Some(tx), Ok(())) => tx.end(),
            (Some(tx), Err(error)) => tx.fail(error),
            (None, _) => {}
        }
    }
}
