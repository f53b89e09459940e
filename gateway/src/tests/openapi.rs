//! Checks the OpenAPI document against the router.

use std::collections::BTreeSet;

use axum::body::Body;
use hyper::Request;
use starling_protocol::sampling::FinishReason;

use super::harness::TestGateway;
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::server;

fn gateway() -> TestGateway {
    TestGateway::new(&MockCluster::new(|_| {
        MockResponse::text("x", FinishReason::Stop)
    }))
}

#[tokio::test]
async fn document_lists_exactly_the_routed_operations() {
    let gateway = gateway();
    let document = gateway.get("/openapi.json").await.json();
    let documented = document["paths"].as_object().expect("paths");

    // axum exposes a router's paths only through `Debug`.
    let router = format!(
        "{:?}",
        server::router(gateway.app.clone(), Default::default())
    );
    let routed: BTreeSet<_> = router
        .split('"')
        .filter(|text| {
            text.strip_prefix('/')
                .is_some_and(|rest| rest.starts_with(char::is_alphabetic))
        })
        .filter(|path| !path.starts_with("/ui") && *path != "/openapi.json")
        .map(|path| path.replace('*', ""))
        .collect();
    assert_eq!(
        routed,
        documented.keys().cloned().collect(),
        "update api/openapi.json"
    );

    for (path, operations) in documented {
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
            let request = Request::builder()
                .method(method)
                .uri(path.replace("{id}", "m"));
            let response = gateway
                .send(request.body(Body::empty()).expect("a valid request"))
                .await;
            let is_documented = operations.get(method.to_lowercase()).is_some();
            assert_eq!(response.status != 405, is_documented, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn references_resolve() {
    let response = gateway().get("/openapi.json").await;
    let document = response.json();
    for pointer in response
        .text()
        .split('"')
        .filter_map(|text| text.strip_prefix('#'))
    {
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}
