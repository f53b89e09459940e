//! Typed send and receive halves of a stream.

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::{RpcError, StreamRx, StreamTx};
use tokio::sync::oneshot;

use crate::call::codec::{decode, encode};
use crate::error::CallError;

/// The send half of a typed stream.
///
/// In a client, dropping it without calling [`Self::end`] aborts this direction. In a handler, the
/// handler's result determines how the stream ends.
#[derive(Debug)]
pub struct Sender<T> {
    tx: Option<StreamTx>,
    /// Channel that hands `tx` back to the server when this sender is dropped. `None` on the client
    /// side.
    return_to: Option<oneshot::Sender<StreamTx>>,
    _marker: PhantomData<fn(T)>,
}

impl<T: Serialize> Sender<T> {
    pub(crate) fn new(tx: StreamTx) -> Self {
        Self {
            tx: Some(tx),
            return_to: None,
            _marker: PhantomData,
        }
    }

    /// Creates a sender that returns `tx` on drop, so that the handler's result can end the stream.
    pub(crate) fn with_return_channel(tx: StreamTx) -> (Self, oneshot::Receiver<StreamTx>) {
        let (return_to, returned_tx) = oneshot::channel();
        let mut sender = Self::new(tx);
        sender.return_to = Some(return_to);
        (sender, returned_tx)
    }

    /// Sends a value, waiting under backpressure.
    pub async fn send(&self, value: &T) -> Result<(), CallError> {
        let frame = encode(value)?;
        match &self.tx {
            Some(tx) => Ok(tx.send(frame).await?),
            None => Err(crate::RequestError::Cancelled.into()),
        }
    }

    /// Closes this direction successfully.
    pub fn end(mut self) {
        if let Some(tx) = self.tx.take() {
            tx.end();
        }
    }

    /// Closes this direction with an error, which the peer receives.
    pub fn fail(mut self, error: RpcError) {
        if let Some(tx) = self.tx.take() {
            tx.fail(error);
        }
    }

    /// Waits until the peer stops reading.
    pub async fn closed(&self) {
        if let Some(tx) = &self.tx {
            tx.cancelled().await;
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if let (Some(tx), Some(return_to)) = (self.tx.take(), self.return_to.take()) {
            // If the handler was canceled, this drops `tx` and aborts the stream.
            return_to.send(tx).ok();
        }
    }
}

/// The receive half of a typed stream.
#[derive(Debug)]
pub struct Receiver<T> {
    rx: StreamRx,
    _marker: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Receiver<T> {
    pub(crate) fn new(rx: StreamRx) -> Self {
        Self {
            rx,
            _marker: PhantomData,
        }
    }

    /// Returns the next value, or `None` at the end of the stream. Stream errors are final.
    pub async fn next(&mut self) -> Option<Result<T, CallError>> {
        let frame = self.rx.recv().await?.map_err(CallError::from);
        Some(frame.and_then(|frame| Ok(decode(&frame)?)))
    }
}
