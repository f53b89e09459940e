//! Tests for fetching media URLs, and for large requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Redirect;
use axum::routing::get;
use futures::StreamExt;
use serde_json::{Value, json};
use starling_protocol::model::ModelCard;
use starling_protocol::pass_through::ProcessingMode;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::{GatewayConfig, Limits};

const URL_PARAM: &str = "messages[0].content[0].image_url.url";

/// A media server on the allowed host 127.0.0.1, and a gateway whose backend only records requests.
struct Fixture {
    cluster: Arc<MockCluster>,
    gateway: TestGateway,
    port: u16,
    /// Requests for `/image`, whose content is the number of earlier ones.
    num_fetches: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

impl Fixture {
    async fn start(processing: ProcessingMode, limits: Limits) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let num_fetches = Arc::new(AtomicUsize::new(0));
        let router = media_routes(port, num_fetches.clone());
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });

        let card = ModelCard {
            processing,
            ..card("m", 4096)
        };
        let cluster = MockCluster::with_models(vec![card], |_| MockResponse::frames(Vec::new()));
        let config = GatewayConfig {
            allowed_media_hosts: vec!["127.0.0.1".to_owned().try_into().unwrap()],
            limits,
            ..GatewayConfig::default()
        };
        Self {
            gateway: TestGateway::with_config(&cluster, config),
            cluster,
            port,
            num_fetches,
            _server: server,
        }
    }

    fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port)
    }

    /// Sends `url` to each API that takes images, and returns the URLs that reached the backend.
    async fn send_to_every_api(&self, url: &str) -> Vec<String> {
        let anthropic = with_part(json!({"type": "image", "source": {"type": "url", "url": url}}));
        let input = with_part(json!({"type": "input_image", "image_url": url}));
        let responses = json!({"model": "m", "input": input["messages"]});
        for (path, body) in [
            ("/v1/chat/completions", chat_body(with_image(url))),
            ("/v1/embeddings", chat_body(with_image(url))),
            ("/tokenize", chat_body(with_image(url))),
            ("/v1/messages", chat_body(anthropic.clone())),
            ("/v1/messages/count_tokens", chat_body(anthropic)),
            ("/v1/responses", responses.to_string()),
        ] {
            self.gateway.post(path, body).await;
        }

        let mut urls = Vec::new();
        for call in self.cluster.calls() {
            let body: Value =
                serde_json::from_slice(&call.spec.codec.pass_through().unwrap().body).unwrap();
            let url = &body["messages"][0]["content"][0]["image_url"]["url"];
            urls.push(url.as_str().unwrap().to_owned());
        }
        urls
    }
}

fn media_routes(port: u16, num_fetches: Arc<AtomicUsize>) -> Router {
    let image = move || {
        let count = num_fetches.fetch_add(1, Ordering::Relaxed);
        std::future::ready(([("content-type", "image/png; a=b")], count.to_string()))
    };
    let endless = || async {
        let chunk = || Ok::<_, std::io::Error>(vec![0_u8; 4096]);
        Body::from_stream(futures::stream::repeat_with(chunk))
    };
    let redirect = |host: &str, path: &str| {
        let response = Redirect::temporary(&format!("http://{host}:{port}{path}"));
        get(move || std::future::ready(response.clone()))
    };
    Router::new()
        .route("/image", get(image))
        .route("/endless", get(endless))
        .route("/moved", redirect("127.0.0.1", "/image"))
        .route("/loop", redirect("127.0.0.1", "/loop"))
        .route("/to-name", redirect("localhost", "/image"))
        .route("/to-address", redirect("[::ffff:7f00:1]", "/image"))
}

fn with_part(part: Value) -> Value {
    json!({"messages": [{"role": "user", "content": [part]}]})
}

fn with_image(url: &str) -> Value {
    with_part(json!({"type": "image_url", "image_url": {"url": url}}))
}

#[tokio::test]
async fn each_request_fetches_its_media_once_on_every_api() {
    let fixture = Fixture::start(ProcessingMode::Engine, Limits::default()).await;

    let urls = fixture.send_to_every_api(&fixture.url("/moved")).await;

    let digits = ["MA==", "MQ==", "Mg==", "Mw==", "NA==", "NQ=="];
    assert_eq!(
        urls,
        digits.map(|data| format!("data:image/png;base64,{data}"))
    );
}

#[tokio::test]
async fn nothing_is_fetched_for_a_model_without_media() {
    let fixture = Fixture::start(ProcessingMode::Gateway, Limits::default()).await;

    let urls = fixture.send_to_every_api(&fixture.url("/image")).await;

    assert!(urls.is_empty());
    assert_eq!(fixture.num_fetches.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn failed_fetch_names_the_field_and_the_reason() {
    let limits = Limits {
        max_body_size: 1 << 20,
        ..Limits::default()
    };
    let fixture = Fixture::start(ProcessingMode::Engine, limits).await;

    for (path, reason) in [
        ("/to-name", "--allowed-media-hosts"),
        ("/to-address", "--allowed-media-hosts"),
        ("/loop", "too many redirects"),
        ("/missing", "404"),
        ("/endless", "--max-body-size"),
    ] {
        let response = fixture.gateway.chat(with_image(&fixture.url(path))).await;
        assert_eq!(response.status, 400, "{path}");
        assert_eq!(response.error_param().unwrap(), URL_PARAM);
        assert!(response.text().contains(reason), "{}", response.text());
    }
    assert_eq!(fixture.num_fetches.load(Ordering::Relaxed), 0);
    assert!(fixture.cluster.calls().is_empty());
}

#[tokio::test]
async fn fetched_media_counts_toward_the_memory_budget() {
    let limits = Limits {
        request_memory: 1 << 20,
        ..Limits::default()
    };
    let fixture = Fixture::start(ProcessingMode::Engine, limits).await;

    let response = fixture
        .gateway
        .chat(with_image(&fixture.url("/endless")))
        .await;

    assert_eq!(response.status, 413);
    assert_eq!(fixture.gateway.app.admission.available_memory(), 1 << 20);
}

#[tokio::test]
#[ignore = "slow; `make test-all` runs it"]
async fn default_limits_admit_32_mib_of_media_on_every_api() {
    let fixture = Fixture::start(ProcessingMode::Engine, Limits::default()).await;
    let url = format!("data:image/png;base64,{}", "A".repeat(32 << 20));

    let urls = fixture.send_to_every_api(&url).await;

    assert_eq!(urls.iter().filter(|sent| **sent == url).count(), 6);
}

#[tokio::test]
async fn text_of_the_size_of_media_reaches_no_engine() {
    for (mode, bytes) in [
        (ProcessingMode::Engine, 9 << 20),
        (ProcessingMode::Gateway, 9 << 20),
        // More than a chat template may write.
        (ProcessingMode::Gateway, 18 << 20),
    ] {
        let fixture = Fixture::start(mode, Limits::default()).await;
        let text = json!({"type": "text", "text": "a".repeat(bytes)});

        let response = fixture.gateway.chat(with_part(text)).await;

        assert_eq!(response.status, 400);
        assert_eq!(response.json()["error"]["code"], "context_length_exceeded");
        assert!(response.text().contains("too long"), "{}", response.text());
        assert!(fixture.cluster.calls().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn each_mib_received_extends_the_body_timeout() {
    let limits = Limits {
        body_timeout: Duration::from_millis(100),
        ..Limits::default()
    };
    let fixture = Fixture::start(ProcessingMode::Engine, limits).await;
    let chunks = futures::stream::iter([Ok::<_, std::io::Error>(vec![b' '; 1 << 20])]);
    let body = Body::from_stream(chunks.chain(futures::stream::pending()));
    let started_at = tokio::time::Instant::now();

    let response = fixture.gateway.post("/v1/chat/completions", body).await;

    assert_eq!(response.status, 408);
    assert!(started_at.elapsed() >= Duration::from_millis(1_100));
}
