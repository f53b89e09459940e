//! Tenants' token rate limits.

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::client::{Response, chat_request, fixed_length_request};
use super::harness::{MODEL, Node, simulate};

async fn send(gateway: &Node, key: &str, body: &Value) -> Response {
    let request = gateway.post("/v1/chat/completions", body);
    request.bearer_auth(key).send().await
}

async fn tokens_used(response: Response) -> f64 {
    assert!(matches!(response.status, 200 | 429), "{}", response.status);
    let body = response.json().await;
    body["usage"]["total_tokens"].as_f64().unwrap_or_default()
}

/// Sends requests until one is rejected by a limit of 600 tokens per minute, whose burst is 150.
/// Returns the tokens that each request used, and the rejection.
async fn exhaust_quota(gateway: &Node, key: &str) -> (Vec<f64>, Response) {
    let mut tokens = Vec::new();
    loop {
        let response = send(gateway, key, &fixed_length_request(MODEL, "hello", 5)).await;
        let header = |name| response.header(name).unwrap();
        assert_eq!(header("x-ratelimit-limit-tokens"), "600");
        assert!(header("x-ratelimit-reset-tokens").ends_with('s'));
        let remaining: u32 = header("x-ratelimit-remaining-tokens").parse().unwrap();
        assert!(remaining <= 150, "{remaining}");

        if response.status != 200 {
            assert!(remaining <= 20, "rejected with {remaining} tokens left");
            return (tokens, response);
        }
        tokens.push(tokens_used(response).await);
        assert!(tokens.len() < 50, "the rate limit was not enforced");
    }
}

#[test]
fn rate_limit_is_shared_across_gateways() {
    simulate(async |cluster| {
        let keys = "key-of-search tenant=search budget=600\n\
                    key-of-ads tenant=ads budget=600\nkey-unlimited\n";
        let keys = cluster.write_file("api-keys", keys);
        let one = cluster.up("one", &["--api-keys-file", &keys]).await;
        let args = ["--role", "gateway", "--api-keys-file", &keys];
        let two = cluster.join("two", &[&one.address], &args).await;
        two.wait_for_workers("one", 2).await;

        let started = Instant::now();
        let (first, rejection) = exhaust_quota(&one, "key-of-search").await;
        let (second, _) = exhaust_quota(&two, "key-of-search").await;
        // One burst and its refill. Each gateway may overshoot by one request.
        let bound = 150.0 + 10.0 * started.elapsed().as_secs_f64() + 2.0 * first[0];
        let total: f64 = first.iter().chain(&second).sum();
        assert!(total <= bound, "{first:?} and {second:?}, bound {bound}");

        assert_eq!(rejection.status, 429);
        let retry_after: u64 = rejection.header("retry-after").unwrap().parse().unwrap();
        assert!((1..=600).contains(&retry_after), "{retry_after}");
        let error = &rejection.json().await["error"];
        assert_eq!(error["type"], "rate_limit_error");
        assert_eq!(error["code"], "rate_limit_exceeded");
        assert!(error["message"].to_string().contains("search"), "{error}");
        assert!(one.metric("starling_rate_limit_granted_tokens_total", "") > 0.0);
        assert!(one.metric("starling_rate_limit_rejected_total", "") > 0.0);

        // Other tenants and unlimited keys are unaffected.
        assert!(!exhaust_quota(&two, "key-of-ads").await.0.is_empty());
        for _ in 0..20 {
            let response = send(&two, "key-unlimited", &chat_request(MODEL, "hello", 5)).await;
            assert_eq!(response.status, 200);
            assert_eq!(response.header("x-ratelimit-limit-tokens"), None);
        }
    });
}

#[test]
fn rate_limit_holds_under_parallel_requests_with_and_without_max_tokens() {
    simulate(async |cluster| {
        // 20 tokens per second, with a burst of 300.
        let keys = ["within-burst", "above-burst", "unbounded"];
        let lines = keys.map(|key| format!("{key} tenant={key} budget=1200\n"));
        let file = cluster.write_file("api-keys", &lines.concat());
        let timing = cluster.write_file("timing.toml", "speedup = 10.0\n");
        let args = ["--api-keys-file", &file, "--timing", &timing];
        let node = cluster.up("node", &args).await;
        node.wait_for_workers("node", 2).await;

        for (key, max_tokens) in keys.into_iter().zip([Some(250), Some(1_000), None]) {
            let mut body = fixed_length_request(MODEL, "a", 1);
            body["max_tokens"] = json!(max_tokens);

            let started = Instant::now();
            let requests = (0..16).map(async |_| tokens_used(send(&node, key, &body).await).await);
            let tokens = join_all(requests).await;

            // One minute's quota and its refill, and a burst for the requests that overshoot.
            let bound = 1_200.0 + 20.0 * started.elapsed().as_secs_f64() + 300.0;
            let total: f64 = tokens.iter().sum();
            assert!(total > 0.0 && total <= bound, "{key}: {tokens:?}");
        }
    });
}
