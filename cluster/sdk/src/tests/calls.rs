//! Tests for unary, streaming and duplex calls, both local and remote.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use starling_cluster::supervision::{Handle, child};

use super::*;

fn serve_echo(mesh: &Mesh) -> ServedEndpoint {
    let echo = endpoint::<String, String>(mesh, "echo").serve(|text: String| async move {
        if text.is_empty() {
            return Err(RpcError::invalid("empty request"));
        }
        Ok(text)
    });
    echo.unwrap()
}

fn serve_count(mesh: &Mesh) -> ServedEndpoint {
    let served = endpoint::<u32, u32>(mesh, "count").serve_stream(|count: u32| async move {
        if count > 1_000 {
            return Err(RpcError::invalid("count too large"));
        }
        Ok(emit(move |out| async move {
            for n in 0..count {
                out.send(n).await?;
            }
            if count == 13 {
                Err(RpcError::internal("injected failure"))
            } else {
                Ok(())
            }
        }))
    });
    served.unwrap()
}

fn serve_sum(mesh: &Mesh) -> ServedEndpoint {
    let sum = |mut numbers: Receiver<i64>, sums: Sender<i64>| async move {
        let mut sum = 0;
        while let Some(number) = numbers.next().await {
            sum += number?;
            sums.send(&sum).await?;
        }
        Ok(())
    };
    endpoint::<i64, i64>(mesh, "sum").serve_duplex(sum).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_call_works_locally_and_remotely() {
    let cluster = TestCluster::new(2).await;
    let _echo = serve_echo(cluster.b());
    let echo: Endpoint<String, String> = endpoint(cluster.b(), "echo");
    assert_eq!(
        echo.client().unary(&"at once".to_owned()).await.unwrap(),
        "at once",
        "local endpoints are callable immediately"
    );
    assert_eq!(
        echo.serve(|text| async move { Ok(text) }).unwrap_err(),
        ServeError::AlreadyRegistered(echo.name().clone())
    );
    for mesh in &cluster.nodes {
        let client = endpoint::<String, String>(mesh, "echo").client();
        wait_for_instances(&client, 1).await;
        assert_eq!(client.unary(&"hello".to_owned()).await.unwrap(), "hello");
        let rejection = client.unary(&String::new()).await.unwrap_err();
        assert_eq!(rejection.rpc_error().unwrap().message, "empty request");
        assert_eq!(rejection.retry_advice(), RetryAdvice::DoNotRetry);
    }
    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streaming_call_works_locally_and_remotely() {
    let cluster = TestCluster::new(2).await;
    let _count = serve_count(cluster.b());

    for mesh in &cluster.nodes {
        let client = endpoint::<u32, u32>(mesh, "count").client();
        wait_for_instances(&client, 1).await;
        let responses = client
            .stream(&500)
            .await
            .unwrap()
            .collect_all()
            .await
            .unwrap();
        assert_eq!(responses, (0..500).collect::<Vec<_>>());

        assert!(matches!(
            client.stream(&2_000).await.unwrap_err(),
            CallError::Request(RequestError::Rejected(error)) if error.kind == RpcErrorKind::Invalid
        ));

        let items: Vec<_> = client.stream(&13).await.unwrap().collect::<Vec<_>>().await;
        assert_eq!(items.len(), 14);
        assert!(matches!(
            items.last(),
            Some(Err(CallError::Request(RequestError::Failed(_))))
        ));

        assert!(
            client
                .unary(&5)
                .await
                .unwrap_err()
                .to_string()
                .contains("more than one value")
        );
        assert_eq!(client.unary(&1).await.unwrap(), 0);
    }

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplex_call_works_locally_and_remotely() {
    let cluster = TestCluster::new(2).await;
    let _sum = serve_sum(cluster.b());
    for mesh in &cluster.nodes {
        let client = endpoint::<i64, i64>(mesh, "sum").client();
        wait_for_instances(&client, 1).await;
        let mut call = client.duplex().await.unwrap();
        for (number, sum) in [(1, 1), (2, 3), (-5, -2)] {
            call.send(&number).await.unwrap();
            assert_eq!(call.next().await.unwrap().unwrap(), sum);
        }
        call.send(&10).await.unwrap();
        assert_eq!(call.end().collect_all().await.unwrap(), [8]);
    }
    cluster.leave().await;
}

/// Accepts calls from the tenant `friend` and rejects all others with `kind`.
fn serve_restricted(mesh: &Mesh, kind: RpcErrorKind) -> ServedEndpoint {
    let node = mesh.node().to_string();
    let handler = move |incoming: IncomingDuplex<String, String>| {
        let node = node.clone();
        async move {
            let call = current_call().unwrap();
            if call.context.tenant != "friend" {
                return Err(
                    RpcError::new(kind, format!("{node}: unknown tenant")).retry_after_ms(7)
                );
            }
            let (mut requests, responses) = incoming.accept()?;
            while let Some(request) = requests.next().await {
                responses
                    .send(&format!("{node} received {}", request?))
                    .await?;
            }
            Ok(())
        }
    };
    endpoint::<String, String>(mesh, "restricted")
        .serve_incoming(handler)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplex_call_can_be_rejected_before_accept() {
    let cluster = TestCluster::new(2).await;
    let _served = serve_restricted(cluster.b(), RpcErrorKind::Invalid);

    for mesh in &cluster.nodes {
        let client = endpoint::<String, String>(mesh, "restricted").client();
        wait_for_instances(&client, 1).await;
        let rejection = client.duplex().await.unwrap_err();
        assert_eq!(rejection.retry_advice(), RetryAdvice::DoNotRetry);
        let CallError::Request(RequestError::Rejected(error)) = rejection else {
            panic!("{rejection}")
        };
        assert_eq!(
            (error.message.as_str(), error.retry_after_ms),
            ("b: unknown tenant", Some(7))
        );

        let mut call = client
            .context(|context| context.tenant = "friend".into())
            .duplex()
            .await
            .unwrap();
        call.send(&"hi".to_owned()).await.unwrap();
        assert_eq!(call.next().await.unwrap().unwrap(), "b received hi");
        assert_eq!(
            call.end().collect_all().await.unwrap(),
            Vec::<String>::new()
        );
    }

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_duplex_call_is_retried_on_another_instance() {
    let cluster = TestCluster::new(2).await;
    let _overloaded = serve_restricted(cluster.b(), RpcErrorKind::Overloaded);
    let handler = |incoming: IncomingDuplex<String, String>| async move {
        let (_requests, responses) = incoming.accept()?;
        let attempt = current_call().unwrap().context.attempt;
        responses.send(&format!("a, attempt {attempt}")).await?;
        Ok(())
    };
    let _available = endpoint::<String, String>(cluster.a(), "restricted")
        .serve_incoming(handler)
        .unwrap();

    let client = endpoint::<String, String>(cluster.a(), "restricted").client();
    wait_for_instances(&client, 2).await;

    let mut responses = Vec::new();
    for _ in 0..4 {
        responses.extend(
            client
                .duplex()
                .await
                .unwrap()
                .end()
                .collect_all()
                .await
                .unwrap(),
        );
    }

    responses.sort();
    assert_eq!(
        responses,
        [
            "a, attempt 0",
            "a, attempt 0",
            "a, attempt 1",
            "a, attempt 1"
        ]
    );

    cluster.leave().await;
}

#[tokio::test]
async fn handlers_are_dropped_at_the_deadline() {
    let cluster = TestCluster::new(2).await;
    let drop_tracker = Arc::new(());
    let handler_drop_tracker = drop_tracker.clone();
    let _never = endpoint::<u32, u32>(cluster.b(), "never").serve_duplex(
        move |_numbers, _responses: Sender<u32>| {
            let drop_tracker = handler_drop_tracker.clone();
            async move {
                std::future::pending::<()>().await;
                drop(drop_tracker);
                Ok(())
            }
        },
    );

    let handler_drop_tracker = drop_tracker.clone();
    let undecided = endpoint::<u32, u32>(cluster.b(), "undecided").serve_stream(move |_: u32| {
        let drop_tracker = handler_drop_tracker.clone();
        async move {
            std::future::pending::<()>().await;
            drop(drop_tracker);
            Ok(futures::stream::empty())
        }
    });
    let _undecided = undecided.unwrap();

    let timeout = Duration::from_millis(500);
    let client = endpoint::<u32, u32>(cluster.a(), "never")
        .client()
        .deadline(timeout);
    wait_for_instances(&client, 1).await;
    let mut call = client.duplex().await.unwrap();
    assert_eq!(
        call.next().await,
        Some(Err(CallError::Request(RequestError::Deadline)))
    );

    let client = endpoint::<u32, u32>(cluster.a(), "undecided")
        .client()
        .deadline(timeout);
    wait_for_instances(&client, 1).await;
    assert_eq!(
        client.stream(&1).await.unwrap_err(),
        CallError::Request(RequestError::Deadline)
    );

    wait_until("both handlers are dropped", || {
        Arc::strong_count(&drop_tracker) == 3
    })
    .await;

    cluster.leave().await;
}

#[tokio::test]
async fn slow_unary_handler_runs_until_the_deadline() {
    let cluster = TestCluster::new(2).await;
    let drop_tracker = Arc::new(());
    let handler_drop_tracker = drop_tracker.clone();
    let slow: Endpoint<u64, u64> = endpoint(cluster.b(), "slow");
    let _served = slow
        .serve(move |ms: u64| {
            let drop_tracker = handler_drop_tracker.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                drop(drop_tracker);
                Ok(ms)
            }
        })
        .unwrap();

    let client = endpoint::<u64, u64>(cluster.a(), "slow").client();
    wait_for_instances(&client, 1).await;
    // The handler takes longer than `INLINE_RESPONSE_TIMEOUT`, so the response arrives in a data
    // frame.
    assert_eq!(client.unary(&1_300).await.unwrap(), 1_300);

    let error = client
        .clone()
        .deadline(Duration::from_millis(1_500))
        .unary(&600_000)
        .await
        .unwrap_err();
    assert_eq!(error, CallError::Request(RequestError::Deadline));
    wait_until("handler is dropped", || {
        Arc::strong_count(&drop_tracker) == 2
    })
    .await;

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_name_errors_suggest_alternatives() {
    let cluster = TestCluster::new(2).await;
    let _echo = serve_echo(cluster.b());
    wait_for_instances(&endpoint::<String, String>(cluster.a(), "echo").client(), 1).await;
    let call_error = |name: &str| {
        let client = endpoint::<String, String>(cluster.a(), name).client();
        async move { client.unary(&"x".to_owned()).await.unwrap_err() }
    };

    let typo_error = call_error("ecko").await;
    assert_eq!(
        typo_error.to_string(),
        "no instances found for endpoint test/t/ecko; did you mean \"test/t/echo\"?"
    );
    assert!(matches!(
        typo_error,
        CallError::Directory(DirectoryError::UnknownEndpoint { .. })
    ));
    assert!(
        call_error("nothing-alike")
            .await
            .to_string()
            .ends_with("; available: \"test/t/echo\"")
    );

    let id = InstanceId {
        endpoint: endpoint::<(), ()>(cluster.a(), "ecko").name().clone(),
        node: cluster.b().node().clone(),
        incarnation: cluster.b().incarnation(),
    };
    let direct_error = endpoint::<(), ()>(cluster.a(), "ecko")
        .client()
        .direct(&id)
        .unary(&())
        .await
        .unwrap_err();
    let expected = "no endpoint test/t/ecko on this node; did you mean \"test/t/echo\"?";
    assert_eq!(direct_error.rpc_error().unwrap().message, expected);

    let factory_error = cluster
        .a()
        .spawn_on::<Counter>(cluster.b().node(), "countr", &())
        .await
        .unwrap_err();
    assert!(
        factory_error
            .to_string()
            .contains("no factories are registered"),
        "{factory_error}"
    );

    cluster
        .b()
        .register_factory("counter", |sum: i64| Ok(Counter { sum }));
    let factory_error = cluster
        .a()
        .spawn_on::<Counter>(cluster.b().node(), "countr", &())
        .await
        .unwrap_err();
    assert!(
        factory_error
            .to_string()
            .ends_with("on this node; did you mean \"counter\"?"),
        "{factory_error}"
    );

    let name_error = cluster
        .a()
        .spawn("Bad name", Restart::Permanent, || Counter { sum: 0 })
        .await
        .unwrap_err();
    assert!(
        name_error
            .to_string()
            .starts_with("actor name: \"Bad name\" is invalid: must be 1 to 48 characters from"),
        "{name_error}"
    );

    cluster.leave().await;
}

/// A plain ractor actor that doubles numbers and panics on 13.
struct Doubler;

enum DoublerMsg {
    Double(u32, ractor::RpcReplyPort<Result<u32, RpcError>>),
}

impl ractor::Message for DoublerMsg {}

impl ractor::Actor for Doubler {
    type Msg = DoublerMsg;
    type State = ();
    type Arguments = Arc<AtomicUsize>;

    async fn pre_start(
        &self,
        _: ractor::ActorRef<DoublerMsg>,
        starts: Arc<AtomicUsize>,
    ) -> Result<(), ractor::ActorProcessingErr> {
        starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn handle(
        &self,
        _: ractor::ActorRef<DoublerMsg>,
        DoublerMsg::Double(number, reply): DoublerMsg,
        (): &mut (),
    ) -> Result<(), ractor::ActorProcessingErr> {
        assert!(number != 13, "injected panic");
        let response = number
            .checked_mul(2)
            .ok_or_else(|| RpcError::invalid("too large"));
        Ok(reply.send(response)?)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_crashes_an_actor_is_retried_only_if_idempotent() {
    let cluster = TestCluster::new(2).await;
    let mut served = Vec::new();
    let mut starts = Vec::new();
    let mut handles = Vec::new();
    for mesh in &cluster.nodes {
        let handle = Handle::new();
        let started = Arc::new(AtomicUsize::new(0));
        let counter = started.clone();
        let factory = move || (Doubler, counter.clone());
        mesh.supervisor()
            .add(child(
                "plain",
                "plain",
                Restart::Permanent,
                &handle,
                factory,
            ))
            .await
            .unwrap();

        let double = endpoint::<u32, u32>(mesh, "double").serve_actor(
            &handle,
            TEST_TIMEOUT,
            DoublerMsg::Double,
        );
        served.push(double.unwrap());
        starts.push(started);
        handles.push(handle);
    }

    let double = endpoint::<u32, u32>(cluster.a(), "double").client();
    wait_for_instances(&double, 2).await;
    assert_eq!(double.unary(&21).await.unwrap(), 42);
    assert_eq!(
        double
            .unary(&u32::MAX)
            .await
            .unwrap_err()
            .rpc_error()
            .unwrap()
            .kind,
        RpcErrorKind::Invalid
    );

    let error = double.unary(&13).await.unwrap_err();
    assert!(error.may_have_executed(), "{error}");
    let total_starts = || {
        starts
            .iter()
            .map(|starts| starts.load(Ordering::SeqCst))
            .sum::<usize>()
    };
    wait_until("crashed actor restarts", || {
        total_starts() == 3 && handles.iter().all(Handle::is_running)
    })
    .await;

    // An idempotent request is retried and crashes both actors.
    double
        .clone()
        .idempotent()
        .max_attempts(2)
        .unary(&13)
        .await
        .unwrap_err();
    wait_until("both actors restart", || total_starts() == 5).await;

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_panic_fails_only_its_request() {
    let cluster = TestCluster::new(2).await;
    let calls = Arc::new(Mutex::new(0));
    let counter = calls.clone();
    let handler = move |succeed: bool| {
        let counter = counter.clone();
        async move {
            *counter.lock().unwrap() += 1;
            assert!(succeed, "injected panic");
            Ok(())
        }
    };
    let _served = endpoint::<bool, ()>(cluster.b(), "flaky")
        .serve(handler)
        .unwrap();
    let client = endpoint::<bool, ()>(cluster.a(), "flaky").client();
    wait_for_instances(&client, 1).await;
    let error = client.unary(&false).await.unwrap_err();
    assert_eq!(error.rpc_error().unwrap().kind, RpcErrorKind::Internal);
    client.unary(&true).await.unwrap();
    assert_eq!(*calls.lock().unwrap(), 2);
    cluster.leave().await;
}
