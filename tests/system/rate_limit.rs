//! A tenant's token rate limit across two gateways.

use std::time::Instant;

use serde_json::Value;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, chat_request, client, wait_until};

/// 10 tokens per second with a burst of 150.
const TOKENS_PER_MINUTE: f64 = 600.0;

/// Validates the rate-limit headers and returns the remaining tokens.
fn remaining_tokens(reply: &reqwest::Response) -> f64 {
    let header = |name: &str| reply.headers()[name].to_str().unwrap().to_owned();
    assert_eq!(header("x-ratelimit-limit-tokens"), "600");
    assert!(header("x-ratelimit-reset-tokens").ends_with('s'));
    let remaining: f64 = header("x-ratelimit-remaining-tokens").parse().unwrap();
    assert!(
        (0.0..=TOKENS_PER_MINUTE / 4.0).contains(&remaining),
        "{remaining}"
    );
    remaining
}

/// Sends requests until one is rejected. Returns the tokens used and the rejection.
async fn exhaust_quota(gateway: &Node, model: &str, key: &str) -> (f64, reqwest::Response) {
    let mut tokens = 0.0;
    loop {
        let request = client()
            .post(gateway.url("/v1/chat/completions"))
            .bearer_auth(key);
        let reply = request
            .json(&chat_request(model, "hello", 5))
            .send()
            .await
            .unwrap();
        let remaining = remaining_tokens(&reply);
        if reply.status() != 200 {
            assert!(
                remaining <= 20.0,
                "rejected with {remaining} tokens remaining"
            );
            return (tokens, reply);
        }
        let body: Value = reply.json().await.unwrap();
        tokens += body["usage"]["total_tokens"].as_f64().unwrap();
        assert!(tokens < 5_000.0, "the rate limit was not enforced");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_is_shared_across_gateways() {
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("api-keys");
    let lines =
        "key-of-search tenant=search budget=600\nkey-of-ads tenant=ads budget=600\nkey-unlimited\n";
    std::fs::write(&keys, lines).unwrap();

    let args = ["--api-keys-file", keys.to_str().unwrap()];
    let one = cluster.up("one", &args).await;
    let gateway_args = [&["--role", "gateway", "--http", "127.0.0.1:0"], &args[..]].concat();
    let two = cluster.join("two", &[&one.address], &gateway_args).await;
    wait_until("the second gateway is ready", WAIT_TIMEOUT, async || {
        client()
            .get(two.url("/health"))
            .send()
            .await
            .is_ok_and(|reply| reply.status() == 200)
    })
    .await;

    let started = Instant::now();
    let (first, rejection) = exhaust_quota(&one, &one.model, "key-of-search").await;
    let (second, _) = exhaust_quota(&two, &one.model, "key-of-search").await;
    // Allow the refill and burst of two token buckets, in case the gateways do not yet share one.
    // Each gateway may also overshoot by one request (200 tokens).
    let bound = 2.0
        * (TOKENS_PER_MINUTE / 60.0 * started.elapsed().as_secs_f64() + TOKENS_PER_MINUTE / 4.0)
        + 2.0 * 200.0;
    assert!(
        first > 0.0 && first + second <= bound,
        "{first} and {second} tokens, bound {bound}"
    );

    assert_eq!(rejection.status(), 429);
    let retry_after: u64 = rejection.headers()["retry-after"]
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!((1..=600).contains(&retry_after), "{retry_after}");
    let body: Value = rejection.json().await.unwrap();
    assert_eq!(
        (&body["error"]["type"], &body["error"]["code"]),
        (&"rate_limit_error".into(), &"rate_limit_exceeded".into())
    );
    assert!(
        body["error"]["message"]
            .as_str()
            .unwrap()
            .contains("search"),
        "{body}"
    );

    assert!(
        one.metric("starling_rate_limit_granted_tokens_total", "")
            .await
            > 0.0
    );
    assert!(one.metric("starling_rate_limit_rejected_total", "").await > 0.0);

    // Other tenants and unlimited keys are unaffected.
    assert!(exhaust_quota(&two, &one.model, "key-of-ads").await.0 > 0.0);
    for _ in 0..20 {
        let request = client()
            .post(two.url("/v1/chat/completions"))
            .bearer_auth("key-unlimited");
        let reply = request
            .json(&chat_request(&one.model, "hello", 5))
            .send()
            .await
            .unwrap();
        assert_eq!(reply.status(), 200);
        assert!(
            !reply.headers().contains_key("x-ratelimit-limit-tokens"),
            "an unlimited key should get no rate-limit headers"
        );
    }
}
