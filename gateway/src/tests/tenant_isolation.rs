//! Tests that per-client resource use is bounded and that one tenant cannot starve another.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use starling_protocol::sampling::FinishReason;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use super::harness::{FrozenClock, TestGateway, TestServer, chat_body, read_to_end, read_until};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::{byte_token, frame};
use crate::limits::tenant_capacity::Tenant;
use crate::{ApiKey, Caller, GatewayConfig, Limits, RequestLimits};

const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
const NOISY: &str = "noisy-tenant";
const QUIET: &str = "quiet-tenant";

/// Generates `max_tokens` tokens; with seed 1 it then hangs instead of finishing.
fn cluster() -> Arc<MockCluster> {
    MockCluster::with_models(vec![card("m", 1 << 20)], |call| {
        let tokens = vec![byte_token(b'a'); call.spec.stop.max_tokens as usize];
        let mut frames: Vec<_> = tokens.chunks(100).map(|ids| frame(0, ids, None)).collect();
        if call.spec.sampling.seed == 1 {
            return MockResponse::hang(frames);
        }
        frames.push(frame(0, &[], Some(FinishReason::Length)));
        MockResponse::frames(frames)
    })
}

/// Each tenant's API key is its name.
fn config(tenants: &[&str], limits: Limits) -> GatewayConfig {
    let key = |name: &&str| ApiKey {
        key: (*name).into(),
        caller: Caller {
            tenant: (*name).into(),
            ..Caller::default()
        },
    };
    GatewayConfig {
        limits,
        api_keys: tenants.iter().map(key).collect::<Vec<_>>().into(),
        ..GatewayConfig::default()
    }
}

fn request(tenant: &str, body: impl Into<Body>) -> Request<Body> {
    let request = Request::post("http://localhost/v1/chat/completions");
    request
        .header("authorization", format!("Bearer {tenant}"))
        .body(body.into())
        .unwrap()
}

fn padded_body(bytes: usize) -> String {
    chat_body(json!({"max_tokens": 1, "user": "u".repeat(bytes)}))
}

fn unfinished_body(bytes: usize) -> Body {
    Body::from_stream(
        stream::iter([std::io::Result::Ok(Bytes::from(vec![b' '; bytes]))])
            .chain(stream::pending()),
    )
}

async fn write_request(socket: &mut TcpStream, tenant: &str, length: usize, body: &str) {
    let head = "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost";
    let text = format!(
        "{head}\r\nauthorization: Bearer {tenant}\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    socket.write_all(text.as_bytes()).await.unwrap();
}

async fn eventually<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .expect("timed out waiting for the condition")
}

async fn wait_for_free_permit(server: &TestServer) {
    eventually(async {
        while !read_to_end(server.send_chat(json!({"max_tokens": 1})).await)
            .await
            .starts_with("HTTP/1.1 200")
        {
            tokio::time::sleep(SHORT_TIMEOUT / 10).await;
        }
    })
    .await;
}

async fn connect_http2(
    server: &TestServer,
    tasks: &mut JoinSet<hyper::Result<()>>,
) -> http2::SendRequest<Body> {
    let io = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (sender, connection) = builder
        .initial_stream_window_size(4096)
        .handshake(io)
        .await
        .unwrap();
    tasks.spawn(connection);
    sender
}

#[tokio::test]
async fn tenant_share_of_permits_applies_only_with_several_tenants() {
    for (tenants, admitted, status) in [(&[NOISY][..], 8, 503), (&[NOISY, QUIET], 4, 429)] {
        let gateway = TestGateway::with_config(
            &cluster(),
            config(
                tenants,
                Limits {
                    max_requests: 8,
                    ..Limits::default()
                },
            ),
        );

        let mut held: Vec<_> = (0..admitted)
            .map(|_| Box::pin(gateway.send(request(NOISY, unfinished_body(1)))))
            .collect();
        assert!(
            held.iter_mut()
                .all(|response| response.now_or_never().is_none())
        );

        let rejected = gateway.send(request(NOISY, padded_body(0))).await;
        assert_eq!(rejected.status, status);
        assert!(
            rejected.headers.contains_key("retry-after")
                && rejected.text().contains("--max-concurrent-requests")
        );

        if tenants.contains(&QUIET) {
            assert_eq!(
                gateway.send(request(QUIET, padded_body(0))).await.status,
                200
            );
        }
    }
}

#[tokio::test]
async fn unfinished_bodies_exhaust_only_their_tenants_memory() {
    let limits = Limits {
        request_memory: 1 << 20,
        ..Limits::default()
    };
    let gateway = TestGateway::with_config(&cluster(), config(&[NOISY, QUIET], limits));

    let mut held = Box::pin(gateway.send(request(NOISY, unfinished_body(512 << 10))));
    assert!(held.as_mut().now_or_never().is_none());

    assert_eq!(
        gateway
            .send(request(NOISY, padded_body(100_000)))
            .await
            .status,
        429
    );
    assert_eq!(
        gateway.send(request(NOISY, padded_body(0))).await.status,
        200,
        "small requests are not counted"
    );
    assert_eq!(
        gateway
            .send(request(QUIET, padded_body(100_000)))
            .await
            .status,
        200
    );

    drop(held);
    assert_eq!(gateway.app.admission.available_memory(), 1 << 20);
}

#[tokio::test]
async fn buffered_responses_count_against_the_memory_budget() {
    let cluster = cluster();
    let gateway = TestGateway::with_config(
        &cluster,
        config(
            &[],
            Limits {
                request_memory: 1 << 20,
                ..Limits::default()
            },
        ),
    );

    let mut logprobs = json!({"prompt": ["a", "b"], "max_tokens": 5_000, "logprobs": 1});
    let echo = json!({"prompt": "a ".repeat(20_000), "max_tokens": 1, "n": 16, "echo": true});
    for body in [logprobs.clone(), echo] {
        let response = gateway.completions(body).await;
        assert!(
            response.status == 413 && response.text().contains("--request-memory"),
            "{}",
            response.status
        );
        cluster.wait_for_running(0).await;
    }

    logprobs["stream"] = true.into();
    assert!(
        gateway
            .completions(logprobs)
            .await
            .text()
            .ends_with("[DONE]\n\n")
    );
    assert_eq!(gateway.app.admission.available_memory(), 1 << 20);
}

#[tokio::test]
async fn json_values_are_limited_in_every_field_except_prompt_token_ids() {
    let request = RequestLimits {
        max_json_values: 100,
        ..RequestLimits::default()
    };
    let gateway = TestGateway::with_config(
        &cluster(),
        config(
            &[],
            Limits {
                request,
                ..Limits::default()
            },
        ),
    );

    for field in [
        "tools",
        "messages",
        "chat_template_kwargs",
        "metadata",
        "guided_json",
        "prompt",
        "unknown",
    ] {
        let response = gateway
            .chat(json!({field: vec![json!({"a": 1}); 100]}))
            .await;
        assert_eq!(response.json()["error"]["code"], "too_many_values");
        assert_eq!(response.error_param().as_deref(), Some(field));
    }

    let call =
        json!({"function": {"name": "f", "arguments": json!({"a": vec![0; 60]}).to_string()}});
    let response = gateway
        .chat(json!({"messages": [{"role": "assistant", "tool_calls": [call, call]}]}))
        .await;
    assert_eq!(
        response.error_param().as_deref(),
        Some("messages[0].tool_calls[1].function.arguments")
    );

    let response = gateway
        .chat(json!({"guided_json": json!({"enum": vec![0; 40_000]}).to_string()}))
        .await;
    assert!(response.text().contains("JSON values"));

    for prompt in [json!(vec![7; 1_000]), json!(vec![vec![7; 500]; 2])] {
        let response = gateway
            .completions(json!({"prompt": prompt, "max_tokens": 1}))
            .await;
        assert_eq!(response.json()["usage"]["prompt_tokens"], 1_000);
    }
}

#[tokio::test]
async fn overdrawn_tenant_is_refused_before_its_body_is_read() {
    let mut key = ApiKey::from(NOISY);
    key.caller.tenant = NOISY.into();
    key.caller.tokens_per_minute = Some(1);
    let config = GatewayConfig {
        api_keys: vec![key].into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cluster(), config);

    for path in [
        "/v1/chat/completions",
        "/v1/completions",
        "/v1/responses",
        "/v1/messages",
        "/v1/messages/count_tokens",
        "/v1/embeddings",
        "/v1/audio/transcriptions",
        "/tokenize",
        "/detokenize",
        "/invocations",
    ] {
        let mut request = request(NOISY, "not JSON");
        *request.uri_mut() = path.parse().unwrap();
        let response = gateway.send(request).await;
        assert_eq!(response.status, 429, "{path}");
        assert_eq!(response.headers["retry-after"], "5");
    }
}

#[tokio::test]
async fn tokenizers_working_memory_counts_against_the_memory_budget() {
    let limits = Limits {
        request_memory: 1 << 20,
        ..Limits::default()
    };
    let gateway = TestGateway::with_config(&cluster(), config(&[], limits));
    let word = "a".repeat(30_000);
    let messages = json!([{"role": "user", "content": word}]);

    for (path, body) in [
        ("/tokenize", json!({"model": "m", "prompt": word})),
        (
            "/v1/completions",
            json!({"model": "m", "prompt": word, "max_tokens": 1}),
        ),
        (
            "/v1/messages/count_tokens",
            json!({"model": "m", "messages": messages}),
        ),
    ] {
        let response = gateway.post(path, body.to_string()).await;
        assert_eq!(response.status, 413, "{path}");
        assert!(response.text().contains("--request-memory"));
    }
    assert_eq!(gateway.app.admission.available_memory(), 1 << 20);
}

#[tokio::test]
async fn small_requests_wait_for_their_tenants_share_of_the_threads() {
    let limits = Limits {
        tokenizer_threads: 2,
        ..Limits::default()
    };
    let gateway = TestGateway::with_config(&cluster(), config(&[NOISY, QUIET], limits));
    let send = |tenant| gateway.send(request(tenant, padded_body(0)));
    assert_eq!(send(NOISY).await.status, 200);

    let noisy = Tenant {
        name: NOISY.into(),
        share_percent: 50,
    };
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    let (started, has_started) = tokio::sync::oneshot::channel();
    let job = move || (started.send(()), blocked.recv());
    tokio::select! {
        _ = gateway.app.pool.run(Some(&noisy), usize::MAX, job) => panic!("the job ended"),
        _ = has_started => {}
    }

    let mut waiting = Box::pin(send(NOISY));
    assert!(futures::poll!(&mut waiting).is_pending());
    assert_eq!(send(QUIET).await.status, 200);
    assert!(futures::poll!(&mut waiting).is_pending());

    drop(release);
    assert_eq!(waiting.await.status, 200);
}

#[tokio::test]
async fn runaway_templates_stop_at_the_fuel_or_output_limit() {
    let looping = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}";
    let doubling = "{% set ns = namespace(s='a') %}{% for a in range(60) %}{% set ns.s = ns.s ~ ns.s %}{% endfor %}";

    for (template, limit) in [
        (looping, "fuel limit"),
        (doubling, "fuel limit"),
        ("{{ 'a' * 1200000 }}", "output limit"),
    ] {
        let cluster =
            MockCluster::with_template(template, |_| MockResponse::text("x", FinishReason::Stop));
        let limits = Limits {
            template_fuel: 100_000,
            max_body_size: 1024,
            ..Limits::default()
        };

        let response = TestGateway::with_config(&cluster, config(&[], limits))
            .chat(json!({}))
            .await;
        assert!(
            response.status == 400 && response.text().contains(limit),
            "{}",
            response.text()
        );
    }
}

#[tokio::test]
async fn early_rejection_leaves_the_connection_usable() {
    let server = TestServer::new(
        &cluster(),
        config(
            &[QUIET],
            Limits {
                max_body_size: 30_000,
                ..Limits::default()
            },
        ),
    )
    .await;
    let mut socket = TcpStream::connect(server.address).await.unwrap();

    for (tenant, bytes, status) in [
        ("unknown", 60_000, "401"),
        (QUIET, 60_000, "413"),
        (QUIET, 0, "200"),
    ] {
        let body = padded_body(bytes);
        write_request(&mut socket, tenant, body.len(), &body).await;
        let response = read_until(&mut socket, "}}").await;
        assert!(
            response[9..].starts_with(status) && !response.contains("connection: close"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn rejecting_a_stalled_body_sends_connection_close() {
    let server = TestServer::new(
        &cluster(),
        config(
            &[QUIET],
            Limits {
                body_timeout: SHORT_TIMEOUT,
                ..Limits::default()
            },
        ),
    )
    .await;
    for (tenant, status) in [("unknown", "401"), (QUIET, "408")] {
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        write_request(&mut socket, tenant, 100, "{").await;
        let response = eventually(read_to_end(socket)).await;
        assert!(
            response[9..].starts_with(status) && response.contains("connection: close"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn unauthenticated_connections_are_evicted_before_authenticated_ones() {
    let server = TestServer::new(
        &cluster(),
        config(
            &[QUIET],
            Limits {
                max_connections: 4,
                ..Limits::default()
            },
        ),
    )
    .await;
    let mut authenticated = TcpStream::connect(server.address).await.unwrap();
    let body = padded_body(0);

    for sent in [
        "",
        "POST /v1",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "GET /live HTTP/1.1\r\nhost: localhost\r\n\r\n",
    ] {
        write_request(&mut authenticated, QUIET, body.len(), &body).await;
        assert!(
            read_until(&mut authenticated, "}}}")
                .await
                .starts_with("HTTP/1.1 200")
        );

        let mut flood = Vec::new();
        for _ in 0..40 {
            let mut socket = TcpStream::connect(server.address).await.unwrap();
            socket.write_all(sent.as_bytes()).await.unwrap();
            flood.push(socket);
        }

        assert!(
            eventually(server.get("/live"))
                .await
                .starts_with("HTTP/1.1 200")
        );
        let _closed_or_reset = eventually(flood[0].read_to_end(&mut Vec::new())).await;
    }
}

#[tokio::test]
async fn idle_http2_connection_is_closed_after_its_last_request() {
    let limits = Limits {
        connection_idle_timeout: SHORT_TIMEOUT,
        ..Limits::default()
    };
    let server = TestServer::new(&cluster(), config(&[], limits)).await;
    let mut tasks = JoinSet::new();

    let clock = FrozenClock::new();
    let mut sender = connect_http2(&server, &mut tasks).await;
    sender
        .send_request(request(QUIET, padded_body(0)))
        .await
        .unwrap()
        .collect()
        .await
        .unwrap();
    drop(clock);

    eventually(tasks.join_next()).await;
}

#[tokio::test]
async fn write_timeout_releases_the_permit_of_an_unread_http1_stream() {
    let cluster = cluster();
    let limits = Limits {
        max_requests: 1,
        write_timeout: SHORT_TIMEOUT,
        ..Limits::default()
    };
    let server = TestServer::new(&cluster, config(&[], limits)).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut socket = socket.connect(server.address).await.unwrap();
    let body =
        chat_body(json!({"stream": true, "logprobs": true, "max_tokens": 100_000, "seed": 1}));
    write_request(&mut socket, NOISY, body.len(), &body).await;
    read_until(&mut socket, "200 OK").await;
    wait_for_free_permit(&server).await;
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn write_timeout_resets_only_the_stalled_http2_stream() {
    let cluster = cluster();
    let limits = Limits {
        max_requests: 2,
        write_timeout: SHORT_TIMEOUT,
        ..Limits::default()
    };
    let server = TestServer::new(&cluster, config(&[], limits)).await;
    let mut tasks = JoinSet::new();
    let mut sender = connect_http2(&server, &mut tasks).await;
    // This stream has nothing to write, so it must outlive the write timeout.
    let silent = chat_body(json!({"stream": true, "max_tokens": 1, "seed": 1}));
    let _silent = sender.send_request(request(QUIET, silent)).await.unwrap();
    for stream in [true, false] {
        let body = chat_body(json!({"stream": stream, "logprobs": true, "max_tokens": 5_000}));
        let stalled = sender.send_request(request(NOISY, body)).await.unwrap();
        assert_eq!(stalled.status(), 200);
        wait_for_free_permit(&server).await;
        assert!(eventually(stalled.collect()).await.is_err());
    }
    cluster.wait_for_running(1).await;
}
