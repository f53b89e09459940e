//! Tests of ejection and retries with failing workers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use starling_cluster::transport::stream::{IncomingStream, RpcError, RpcErrorKind, StreamHandler};
use starling_protocol::endpoints;
use starling_protocol::generate::WorkerRequest;
use tokio::sync::watch;

use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec,
};

/// Rejects requests while `is_failing` is set, and counts those of clients.
struct FailingHandler {
    inner: Arc<dyn StreamHandler>,
    kind: RpcErrorKind,
    is_failing: watch::Receiver<bool>,
    num_failures: watch::Sender<u32>,
}

impl StreamHandler for FailingHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        if !*self.is_failing.borrow() {
            return self.inner.open(incoming);
        }

        // The router's probes, which follow the clock, stop at EOS.
        let request: WorkerRequest = starling_codec::decode(&incoming.body).expect("decodes");
        let is_from_client = request.spec.stop.ignore_eos;
        self.num_failures
            .send_modify(|num_failures| *num_failures += u32::from(is_from_client));

        let kind = self.kind;
        async move {
            incoming
                .acceptor
                .reject(RpcError::new(kind, "injected failure"))
        }
        .boxed()
    }
}

/// Wraps worker 0's handler. Returns the failure switch and the failure count.
fn inject_failures(
    harness: &TestNode,
    kind: RpcErrorKind,
) -> (watch::Sender<bool>, watch::Receiver<u32>) {
    let (switch, is_failing) = watch::channel(true);
    let (num_failures, count) = watch::channel(0);
    let endpoint = endpoints::worker_generate(0);
    let inner = harness.mesh.endpoints().get(&endpoint).expect("a worker");
    harness.mesh.endpoints().serve(
        endpoint,
        Arc::new(FailingHandler {
            inner,
            kind,
            is_failing,
            num_failures,
        }),
    );
    (switch, count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_worker_is_ejected_and_returns_after_recovery() {
    let harness = TestNode::start_ready("ejection", TestModel::new(), 2).await;
    let (switch, num_failures) = inject_failures(&harness, RpcErrorKind::Internal);

    for seed in 0..60 {
        let stream = harness
            .generate(spec(prompt(seed * 9, 40), 2))
            .await
            .expect("the healthy worker accepts");
        assert_eq!(stream.worker.index, 1, "the failing worker must not serve");
        collect_frames(stream).await.expect("completed");
    }

    assert!(
        (1..=30).contains(&*num_failures.borrow()),
        "{} of 60 requests reached the failing worker",
        *num_failures.borrow()
    );

    // Two failed requests that the peer has served eject the worker.
    wait_for_ejections(&harness, 1).await;
    let record = route_once(&harness).await;
    assert!(
        record.ejections.iter().any(|(worker, _)| worker.index == 0),
        "{record:?}"
    );

    switch.send(false).expect("the handler is alive");
    wait_for_ejections(&harness, 0).await;
    let mut used_workers = std::collections::BTreeSet::new();
    for seed in 0..20 {
        let stream = harness
            .generate(spec(prompt(seed * 9 + 5, 40), 2))
            .await
            .expect("served");
        used_workers.insert(stream.worker.index);
        collect_frames(stream).await.expect("completed");
    }
    assert_eq!(used_workers.len(), 2, "both workers serve again");

    harness.shutdown().await;
}

/// Sends requests until the shard reports `count` ejected or recovering workers.
async fn wait_for_ejections(harness: &TestNode, count: usize) {
    let poll = async {
        let mut seed = 1_000;
        while route_once(harness).await.ejections.len() != count {
            seed += 1;
            harness
                .complete(spec(prompt(seed, 40), 1))
                .await
                .expect("served");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    crate::tests::harness::with_timeout("the ejections change", poll).await;
}

async fn route_once(harness: &TestNode) -> starling_protocol::decision::DecisionRecord {
    let call = harness.call(
        spec(prompt(rand::random::<u32>() % 4_000, 40), 1),
        HANG_TIMEOUT,
    );
    let request = call.request;
    collect_frames(harness.node.client().generate(call).await.expect("served"))
        .await
        .expect("completed");
    harness
        .node
        .explain(request)
        .await
        .pop()
        .expect("a decision record")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_errors_eject_no_worker() {
    let harness = TestNode::start_ready("ejection-client", TestModel::new(), 1).await;
    let (_switch, num_failures) = inject_failures(&harness, RpcErrorKind::Invalid);
    for seed in 0..10 {
        harness
            .generate(spec(prompt(seed, 40), 2))
            .await
            .map(drop)
            .expect_err("rejected");
    }
    assert_eq!(
        *num_failures.borrow(),
        10,
        "each request reaches the worker exactly once"
    );
    drop(harness.generate(spec(Vec::new(), 2)).await);
    _switch.send(false).expect("the handler is alive");
    assert!(route_once(&harness).await.ejections.is_empty());
    eventually("all reservations are released", || {
        harness.node.num_reservations() == 0
    })
    .await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_do_not_amplify_an_outage() {
    let harness = TestNode::start_ready("ejection-outage", TestModel::new(), 1).await;
    let (_switch, num_failures) = inject_failures(&harness, RpcErrorKind::Internal);
    // The only worker fails, so there is no retry target.
    for seed in 0..20 {
        harness
            .generate(spec(prompt(seed, 40), 2))
            .await
            .map(drop)
            .expect_err("rejected");
    }
    assert!(*num_failures.borrow() <= 20, "{}", *num_failures.borrow());
    harness.shutdown().await;
}
