//! Composable middleware for streaming calls, in the style of tower.
//!
//! A [`Service`] is a [`Client`], a local function ([`service_fn`]) or an [`Operator`] wrapping
//! another service. The same pipeline can run in the client or, through
//! [`crate::Endpoint::serve_service`], in the server.

use std::marker::PhantomData;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::RpcError;

use crate::RequestError;
use crate::client::Client;
use crate::client::response_stream::ResponseStream;
use crate::error::CallError;

/// An asynchronous function from a request to a stream of responses.
pub trait Service: Send + Sync + 'static {
    /// The request type.
    type Request: Send + 'static;
    /// The item type of the response stream.
    type Response: Send + 'static;
    /// Resolves once the request is accepted or rejected. Dropping the stream cancels the call.
    fn call(
        &self,
        request: Self::Request,
    ) -> BoxFuture<'static, Result<ResponseStream<Self::Response>, CallError>>;
}

/// Middleware that wraps a [`Service`] and can transform its requests, responses and errors.
///
/// ```
/// use futures::StreamExt;
/// use starling_cluster::transport::stream::RpcError;
/// use starling_sdk::{CallError, InnerService, Operator, ResponseStream};
///
/// /// Rejects blank requests, handles "ping" locally and appends a period to each response.
/// struct Punctuate;
///
/// impl Operator for Punctuate {
///     type Request = String;
///     type Response = String;
///     type InnerRequest = String;
///     type InnerResponse = String;
///
///     async fn call(
///         &self,
///         request: String,
///         inner: InnerService<String, String>,
///     ) -> Result<ResponseStream<String>, CallError> {
///         let request = request.trim().to_owned();
///         match request.as_str() {
///             "" => Err(RpcError::invalid("empty request").into()),
///             "ping" => Ok(ResponseStream::once("pong.".to_owned())),
///             _ => {
///                 let responses = inner.call(request).await?;
///                 Ok(ResponseStream::new(responses.map(|response| Ok(response? + "."))))
///             }
///         }
///     }
/// }
/// ```
pub trait Operator: Send + Sync + 'static {
    /// The request type accepted from callers.
    type Request: Send + 'static;
    /// The response type returned to callers.
    type Response: Send + 'static;
    /// The inner service's request type.
    type InnerRequest: Send + 'static;
    /// The inner service's response type.
    type InnerResponse: Send + 'static;

    /// Handles a request, calling `inner` zero or more times. Returning an error rejects the
    /// request, and an error item ends the stream.
    fn call(
        &self,
        request: Self::Request,
        inner: InnerService<Self::InnerRequest, Self::InnerResponse>,
    ) -> impl Future<Output = Result<ResponseStream<Self::Response>, CallError>> + Send;

    /// Wraps `service` in this operator.
    fn layer<S>(self, service: S) -> Pipeline<Self>
    where
        Self: Sized,
        S: Service<Request = Self::InnerRequest, Response = Self::InnerResponse>,
    {
        Pipeline {
            operator: Arc::new(self),
            inner: InnerService(Arc::new(service)),
        }
    }
}

/// The service that an [`Operator`] wraps. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("InnerService")]
pub struct InnerService<Req, Resp>(Arc<dyn Service<Request = Req, Response = Resp>>);

impl<Req, Resp> Clone for InnerService<Req, Resp> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<Req: Send + 'static, Resp: Send + 'static> InnerService<Req, Resp> {
    /// Forwards a request. Resolves once it is accepted or rejected.
    pub async fn call(&self, request: Req) -> Result<ResponseStream<Resp>, CallError> {
        self.0.call(request).await
    }
}

/// An [`Operator`] combined with its inner service. Implements [`Service`], so pipelines nest.
/// Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("Pipeline")]
pub struct Pipeline<O: Operator> {
    operator: Arc<O>,
    inner: InnerService<O::InnerRequest, O::InnerResponse>,
}

impl<O: Operator> Clone for Pipeline<O> {
    fn clone(&self) -> Self {
        Self {
            operator: self.operator.clone(),
            inner: self.inner.clone(),
        }
    }
}

impl<O: Operator> Service for Pipeline<O> {
    type Request = O::Request;
    type Response = O::Response;

    fn call(
        &self,
        request: O::Request,
    ) -> BoxFuture<'static, Result<ResponseStream<O::Response>, CallError>> {
        let operator = self.operator.clone();
        let inner = self.inner.clone();
        async move { operator.call(request, inner).await }.boxed()
    }
}

impl<Req, Resp> Service for Client<Req, Resp>
where
    Req: Serialize + Send + Sync + 'static,
    Resp: DeserializeOwned + Send + 'static,
{
    type Request = Req;
    type Response = Resp;

    fn call(&self, request: Req) -> BoxFuture<'static, Result<ResponseStream<Resp>, CallError>> {
        let client = self.clone();
        async move { client.stream(&request).await }.boxed()
    }
}

/// The [`Service`] returned by [`service_fn`].
#[derive(derive_more::Debug)]
#[debug("ServiceFn")]
pub struct ServiceFn<Req, F> {
    function: F,
    _marker: PhantomData<fn(Req)>,
}

/// Creates a [`Service`] from an async function that returns a stream.
pub fn service_fn<Req, Resp, F, Fut, S>(function: F) -> ServiceFn<Req, F>
where
    F: Fn(Req) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
    S: futures::Stream<Item = Result<Resp, RpcError>> + Send + 'static,
{
    ServiceFn {
        function,
        _marker: PhantomData,
    }
}

impl<Req, Resp, F, Fut, S> Service for ServiceFn<Req, F>
where
    Req: Send + 'static,
    Resp: Send + 'static,
    F: Fn(Req) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
    S: futures::Stream<Item = Result<Resp, RpcError>> + Send + 'static,
{
    type Request = Req;
    type Response = Resp;

    fn call(&self, request: Req) -> BoxFuture<'static, Result<ResponseStream<Resp>, CallError>> {
        let responses = (self.function)(request);
        async move {
            let failed = |error| CallError::Request(RequestError::Failed(error));
            Ok(ResponseStream::new(responses.await?.map_err(failed)))
        }
        .boxed()
    }
}
