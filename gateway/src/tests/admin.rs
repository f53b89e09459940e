//! Tests for access to the admin API.

use std::time::Duration;

use axum::body::Body;
use hyper::Request;

use super::harness::TestGateway;
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::metrics::Route;
use crate::{ApiKey, Caller, GatewayConfig, InProcessClient, InProcessRequest, Scope};

const PATH: &str = "/admin/weights/abort";

fn gateway_with_keys() -> TestGateway {
    let key = |key: &str, scopes: &[Scope]| ApiKey {
        key: key.to_owned(),
        caller: Caller {
            tenant: "ops".to_owned(),
            scopes: scopes.to_vec(),
            ..Caller::default()
        },
    };
    let keys = vec![
        key("admin-key", &[Scope::Admin]),
        key("other-key", &[Scope::Pin, Scope::Select, Scope::View]),
    ];
    let mut config = GatewayConfig {
        api_keys: keys.into(),
        ..GatewayConfig::default()
    };
    config.limits.max_requests = 1;
    TestGateway::with_config(&MockCluster::new(|_| MockResponse::frames(vec![])), config)
}

fn command(key: &str) -> Request<Body> {
    let request = Request::post(PATH).header("x-api-key", key);
    request.body(Body::from("{}")).unwrap()
}

#[tokio::test]
async fn command_requires_the_admin_scope() {
    let gateway = gateway_with_keys();
    for (key, status) in [("wrong-key", 401), ("other-key", 403), ("admin-key", 200)] {
        assert_eq!(gateway.send(command(key)).await.status, status, "{key}");
    }
}

#[tokio::test]
async fn gateway_without_keys_refuses_commands() {
    let gateway = TestGateway::new(&MockCluster::new(|_| MockResponse::frames(vec![])));
    assert_eq!(gateway.send(command("admin-key")).await.status, 403);
}

#[tokio::test]
async fn full_gateway_accepts_commands() {
    let gateway = gateway_with_keys();
    let request = command("admin-key");
    let caller = gateway.app.authenticate(request.headers()).unwrap();
    let mut permit = gateway.app.admission.begin_request(Route::Chat);
    gateway.app.admit(&mut permit, &caller, &request).unwrap();

    assert_eq!(gateway.send(request).await.status, 200);
}

#[tokio::test]
async fn in_process_request_does_not_get_the_admin_scope_of_its_tenant() {
    let gateway = gateway_with_keys();
    let client = InProcessClient {
        app: gateway.app.clone(),
        router: gateway.router.clone(),
    };
    let request = InProcessRequest {
        path: PATH,
        body: "{}".into(),
        tenant: "ops".to_owned(),
        priority: 0,
        session: None,
        time_left: Duration::from_secs(7),
        trace_parent: None,
        baggage: Default::default(),
    };

    let error = client.call(request).await.err();
    assert_eq!(error.map(|error| error.status.as_u16()), Some(401));
}
