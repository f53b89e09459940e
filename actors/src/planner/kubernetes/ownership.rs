//! Leaves a workload's replica count without a field manager.
//!
//! Server-side apply resets a field that its only manager omits, and refuses to change a field that
//! another manager owns. Without a manager, the count can be omitted or set by the next apply.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use thiserror::Error;
use tokio::time::{sleep, timeout};

use super::scaler::workload_api;
use super::target::WorkloadKind;

const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The field managers of a workload could not be changed.
#[derive(Debug, Error)]
pub enum DisownError {
    /// There are no credentials, or a request failed.
    #[error("{0}; check that the service account may get and patch the workload")]
    Client(#[from] kube::Error),
    /// The API server was slow, or the workload kept changing.
    #[error("the API server did not accept the change within {TIMEOUT:?}")]
    Timeout,
}

/// Removes every manager's claim to `spec.replicas`, and keeps the count. A workload that does not
/// exist needs no change.
pub async fn disown_replicas(kind: WorkloadKind, name: &str) -> Result<(), DisownError> {
    let api = workload_api(Client::try_default().await?, kind);

    let retrying = async {
        loop {
            match patch_managers(&api, name).await {
                Err(kube::Error::Api(status)) if status.is_conflict() => sleep(RETRY_DELAY).await,
                Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(()),
                result => return Ok(result?),
            }
        }
    };
    let result = timeout(TIMEOUT, Box::pin(retrying)).await;
    result.unwrap_or(Err(DisownError::Timeout))
}

async fn patch_managers(api: &Api<DynamicObject>, name: &str) -> Result<(), kube::Error> {
    let metadata = api.get(name).await?.metadata;
    let mut managers = metadata.managed_fields.unwrap_or_default();
    managers.iter_mut().for_each(remove_replicas);

    // The resource version turns a concurrent write into a conflict.
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": metadata.resource_version, "managedFields": managers}
    }));
    api.patch(name, &PatchParams::default(), &patch).await?;
    Ok(())
}

fn remove_replicas(manager: &mut ManagedFieldsEntry) {
    let fields = manager.fields_v1.as_mut().map(|fields| &mut fields.0);
    let Some(Value::Object(fields)) = fields else {
        return;
    };

    // An empty object would claim `spec` itself.
    if let Some(Value::Object(spec)) = fields.get_mut("f:spec")
        && spec.remove("f:replicas").is_some()
        && spec.is_empty()
    {
        fields.remove("f:spec");
    }
}
