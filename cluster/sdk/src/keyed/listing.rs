//! Lists the actors of a kind, by joining its store's contents with its hosts' activations.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;

use super::protocol::{ActorInfo, KindEndpoints, ListRequest};
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::discovery::instances;
use crate::error::CallError;

const LIST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn list_actors(
    mesh: &Mesh,
    kind: &str,
    key: Option<&str>,
) -> Result<Vec<ActorInfo>, CallError> {
    let endpoints =
        KindEndpoints::new(kind).map_err(|error| RpcError::invalid(error.to_string()))?;
    let hosts = instances::for_endpoint(&mesh.current_snapshot(), &endpoints.requests);
    let Some(first) = hosts.first() else {
        let message = format!("no node hosts the kind {kind}; see `starling instances`");
        return Err(RpcError::not_found(message).into());
    };

    let client = Client::<ListRequest, ActorInfo>::new(mesh, endpoints.list, LoadBalancer::new());
    let ask = |node: &NodeId, saved| {
        let client = client.clone().on_node(node).deadline(LIST_TIMEOUT);
        let key = key.map(str::to_owned);
        async move {
            client
                .stream(&ListRequest { key, saved })
                .await?
                .collect_all()
                .await
        }
    };
    let saved = ask(&first.id.node, true).await?;
    let active = try_join_all(hosts.iter().map(|host| ask(&host.id.node, false))).await?;

    let mut actors = BTreeMap::new();
    for mut actor in saved.into_iter().chain(active.into_iter().flatten()) {
        if let Some(ActorInfo {
            state_bytes,
            next_reminder,
            ..
        }) = actors.remove(&actor.key)
        {
            actor.state_bytes = state_bytes;
            actor.next_reminder = next_reminder;
        }
        actors.insert(actor.key.clone(), actor);
    }
    Ok(actors.into_values().collect())
}
