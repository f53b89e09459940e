//! Checks that a prompt leaves no trace that another tenant or cache salt can see.

use hyper::header::AUTHORIZATION;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::history::{self, Invariant};
use crate::http::{self, HttpError, TENANTS};

const SECRET_CHARS: usize = 200;

/// Sends a new prompt from one cache namespace, and then from each of the others.
pub(crate) async fn probe_caches(cluster: &Cluster) {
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
