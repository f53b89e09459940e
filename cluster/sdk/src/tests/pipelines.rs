//! Tests for client-side and server-side pipelines.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{Stream, StreamExt};

use super::*;

/// Lowercases the request and numbers the responses.
struct Enumerate;

impl Operator for Enumerate {
    type Request = String;
    type Response = (usize, String);
    type InnerRequest = String;
    type InnerResponse = String;

    async fn call(
        &self,
        request: String,
        inner: InnerService<String, String>,
    ) -> Result<ResponseStream<(usize, String)>, CallError> {
        if request.is_empty() {
            return Err(RpcError::invalid("empty request").into());
        }
        let responses = inner.call(request.to_lowercase()).await?;
        Ok(ResponseStream::new(
            responses
                .enumerate()
                .map(|(index, word)| Ok((index + 1, word?))),
        ))
    }
}

/// Responds to "ping" without calling the inner service.
struct PingResponder;

impl Operator for PingResponder {
    type Request = String;
    type Response = String;
    type InnerRequest = String;
    type InnerResponse = String;

    async fn call(
        &self,
        request: String,
        inner: InnerService<String, String>,
    ) -> Result<ResponseStream<String>, CallError> {
        match request.strip_prefix("ping") {
            Some(_) => Ok(ResponseStream::once("pong".to_owned())),
            None => inner.call(request).await,
        }
    }
}

/// Converts `Invalid` errors into responses, both before and during the stream.
struct RecoverInvalid;

impl Operator for RecoverInvalid {
    type Request = String;
    type Response = String;
    type InnerRequest = String;
    type InnerResponse = String;

    async fn call(
        &self,
        request: String,
        inner: InnerService<String, String>,
    ) -> Result<ResponseStream<String>, CallError> {
        let recover = |error: CallError| match error.rpc_error() {
            Some(rpc_error) if rpc_error.kind == RpcErrorKind::Invalid => {
                Ok(format!("({})", rpc_error.message))
            }
            _ => Err(error),
        };
        match inner.call(request).await {
            Ok(responses) => Ok(ResponseStream::new(
                responses.map(move |response| response.or_else(recover)),
            )),
            Err(error) => recover(error).map(ResponseStream::once),
        }
    }
}

/// Splits text at spaces. Rejects the request "no", and fails mid-stream at any other "no".
async fn split_words(
    text: String,
) -> Result<impl Stream<Item = Result<String, RpcError>> + Send + 'static, RpcError> {
    let invalid = || RpcError::invalid("not that");
    if text == "no" {
        return Err(invalid());
    }
    let words: Vec<_> = text
        .split(' ')
        .map(|word| {
            if word == "no" {
                Err(invalid())
            } else {
                Ok(word.to_owned())
            }
        })
        .collect();
    Ok(futures::stream::iter(words))
}

async fn collect_responses<Resp: Send + 'static>(
    service: &impl Service<Request = String, Response = Resp>,
    text: &str,
) -> Result<Vec<Resp>, CallError> {
    service.call(text.to_owned()).await?.collect_all().await
}

fn numbered(words: &[&str]) -> Vec<(usize, String)> {
    words
        .iter()
        .enumerate()
        .map(|(index, word)| (index + 1, (*word).to_owned()))
        .collect()
}

/// Checks the pipeline `Enumerate`, `RecoverInvalid`, `PingResponder`, `split_words`.
async fn assert_pipeline_behavior(
    service: &impl Service<Request = String, Response = (usize, String)>,
) {
    assert_eq!(
        collect_responses(service, "To BE").await.unwrap(),
        numbered(&["to", "be"])
    );
    assert_eq!(
        collect_responses(service, "ping").await.unwrap(),
        numbered(&["pong"])
    );
    assert_eq!(
        collect_responses(service, "no").await.unwrap(),
        numbered(&["(not that)"])
    );
    assert_eq!(
        collect_responses(service, "oh no oh").await.unwrap(),
        numbered(&["oh", "(not that)"])
    );

    let rejection = service.call(String::new()).await.unwrap_err();
    assert!(
        matches!(&rejection, CallError::Request(RequestError::Rejected(_))),
        "expected a rejection: {rejection}"
    );
    assert_eq!(rejection.rpc_error().unwrap().message, "empty request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_behaves_the_same_locally_and_remotely() {
    let cluster = TestCluster::new(2).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let _words = endpoint::<String, String>(cluster.b(), "words").serve_stream(move |text| {
        counter.fetch_add(1, Ordering::SeqCst);
        split_words(text)
    });
    let client = endpoint::<String, String>(cluster.a(), "words").client();
    wait_for_instances(&client, 1).await;

    assert_pipeline_behavior(
        &Enumerate.layer(RecoverInvalid.layer(PingResponder.layer(service_fn(split_words)))),
    )
    .await;
    assert_eq!(calls.load(Ordering::SeqCst), 0);

    let remote = Enumerate.layer(RecoverInvalid.layer(PingResponder.layer(client.clone())));
    assert_pipeline_behavior(&remote).await;
    assert_eq!(
        calls.load(Ordering::SeqCst),
        3,
        "short-circuited requests do not reach the server"
    );

    // Two operators run in the server on node `a`, and one in the client on node `b`.
    let server_side = endpoint::<String, String>(cluster.a(), "behind")
        .serve_service(RecoverInvalid.layer(PingResponder.layer(client)));
    let _server_side = server_side.unwrap();
    let server_side = endpoint::<String, String>(cluster.b(), "behind").client();
    wait_for_instances(&server_side, 1).await;
    assert_pipeline_behavior(&Enumerate.layer(server_side)).await;

    // All operators run in the server.
    let _remote = endpoint::<String, (usize, String)>(cluster.a(), "far")
        .serve_service(remote)
        .unwrap();
    let remote = endpoint::<String, (usize, String)>(cluster.b(), "far").client();
    wait_for_instances(&remote, 1).await;
    assert_pipeline_behavior(&remote).await;

    cluster.leave().await;
}

/// Retries until the call succeeds or fails permanently.
struct RetryForever;

impl Operator for RetryForever {
    type Request = u32;
    type Response = u32;
    type InnerRequest = u32;
    type InnerResponse = u32;

    async fn call(
        &self,
        request: u32,
        inner: InnerService<u32, u32>,
    ) -> Result<ResponseStream<u32>, CallError> {
        loop {
            match inner.call(request).await {
                Err(error) if error.retry_advice() != RetryAdvice::DoNotRetry => {}
                outcome => return outcome,
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_can_retry_and_preserves_backpressure() {
    let cluster = TestCluster::new(1).await;
    let attempts = Arc::new(AtomicUsize::new(0));
    let produced = Arc::new(AtomicUsize::new(0));
    let attempt_counter = attempts.clone();
    let total_produced = produced.clone();

    let endless = service_fn(move |from: u32| {
        let overloaded = attempt_counter.fetch_add(1, Ordering::SeqCst) < 3;
        let produced = produced.clone();
        async move {
            if overloaded {
                return Err(RpcError::overloaded("not yet"));
            }
            Ok(futures::stream::iter(from..).map(move |n| {
                produced.fetch_add(1, Ordering::SeqCst);
                Ok(n)
            }))
        }
    });
    let _endless = endpoint::<u32, u32>(cluster.a(), "endless")
        .serve_service(RetryForever.layer(endless))
        .unwrap();

    let mut responses = endpoint::<u32, u32>(cluster.a(), "endless")
        .client()
        .stream(&7)
        .await
        .unwrap();
    for n in 7..17 {
        assert_eq!(responses.next().await, Some(Ok(n)));
    }
    assert_eq!(attempts.load(Ordering::SeqCst), 4);

    drop(responses);
    wait_until("no request is in flight", || {
        crate::server::drain::DrainState::from_mesh(cluster.a()).in_flight() == 0
    })
    .await;
    assert!(
        total_produced.load(Ordering::SeqCst)
            <= 17 + starling_cluster::transport::stream::STREAM_WINDOW_FRAMES + 2
    );

    cluster.leave().await;
}
