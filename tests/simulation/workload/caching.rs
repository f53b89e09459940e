//! Checks that a prompt is cached, but not for another tenant or cache salt.

use std::time::Duration;

use hyper::header::AUTHORIZATION;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};
use starling_fake_server::FakeServer;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::history::{self, Invariant};
use crate::http::{self, HttpError, TENANTS};
use crate::server::Server;

const SECRET_CHARS: usize = 200;
/// The prompt's full blocks.
const CACHEABLE_TOKENS: u64 = 192;
/// Time for blocks to reach the host tier and the indexes.
const PROPAGATION_DELAY: Duration = Duration::from_millis(500);

/// Sends a new prompt from one cache namespace, and then from each of the others.
pub(crate) async fn probe_isolation(cluster: &Cluster) {
    let secret = Alphanumeric.sample_string(&mut rand::rng(), SECRET_CHARS);
    let mut namespaces = vec![(TENANTS[0], None), (TENANTS[0], Some("salt"))];
    if cluster.scenario.has_tenants {
        // A client's salt must not lead into another tenant's namespace either.
        namespaces.extend([None, Some("salt"), Some(TENANTS[0])].map(|salt| (TENANTS[1], salt)));
    }

    for (tenant, salt) in namespaces {
        match count_cached_tokens(cluster, &secret, tenant, salt).await {
            Ok(0) => history::count("cache probed", 1),
            Ok(count) => {
                let detail = format!("{tenant} with salt {salt:?} found {count} tokens cached");
                history::violate(Invariant::TenantsAreIsolated, detail);
            }
            Err(error) => cluster.record_failure("cache probe", error),
        }
    }
}

/// Repeats a new prompt until it is cached, which it must be before any worker has had it twice.
/// Servers with the connector evict half of their own blocks before each repeat.
pub(crate) async fn probe_reuse(cluster: &Cluster) {
    let prompt = Alphanumeric.sample_string(&mut rand::rng(), SECRET_CHARS);
    let workers = cluster.with_role("worker");
    let num_workers: u16 = workers.iter().map(|member| member.spec.num_workers).sum();

    let has_connector = cluster.scenario.server.is_some_and(|it| it.has_connector);
    let for_each_connector = |action: fn(&FakeServer)| {
        let servers = workers.iter().filter_map(|member| member.server.as_ref());
        for (_, server) in servers
            .filter_map(Server::current)
            .filter(|_| has_connector)
        {
            action(&server);
        }
    };

    // Earlier requests would take the blocks that the prompt's write-back may pin.
    for_each_connector(FakeServer::write_back_all);
    sleep(PROPAGATION_DELAY).await;

    let mut counts = Vec::new();
    for _ in 0..=num_workers {
        match count_cached_tokens(cluster, &prompt, TENANTS[0], None).await {
            Ok(CACHEABLE_TOKENS..) => return history::count("cache reused", 1),
            Ok(count) => counts.push(count),
            Err(error) => return cluster.record_failure("cache probe", error),
        }

        // A full host tier keeps no copy of the device's blocks until they are written back.
        for_each_connector(FakeServer::write_back_all);
        sleep(PROPAGATION_DELAY).await;
        for_each_connector(FakeServer::evict_half);
    }

    let detail = format!("a repeated prompt had {counts:?} cached tokens");
    history::violate(Invariant::CachesAreUsed, detail);
}

async fn count_cached_tokens(
    cluster: &Cluster,
    prompt: &str,
    tenant: &str,
    salt: Option<&str>,
) -> Result<u64, HttpError> {
    let body = json!({"model": "simulated", "prompt": prompt, "max_tokens": 2, "cache_salt": salt});
    let mut request = http::request("POST", "/v1/completions", Some(body));
    let headers = request.headers_mut();
    headers.insert(AUTHORIZATION, http::bearer(tenant));

    let response = cluster.pick_gateway().await.http.send(request).await?;
    let document: Value = serde_json::from_str(response.body()).unwrap();
    let details = &document["usage"]["prompt_tokens_details"];
    Ok(details["cached_tokens"].as_u64().unwrap())
}
