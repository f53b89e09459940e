//! Runs the [`AdminCommand`]s of the CLI and the HTTP API.

pub(super) mod alias_rows;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use serde_json::{Value, json};
use starling_actors::catalog::cache::CatalogCache;
use starling_actors::reconciler::operator::{self, UpdateOptions, WeightUpdater};
use starling_actors::reconciler::writer;
use starling_actors::supervision_tree::Node;
use starling_actors::worker::adapters::files::AdapterCache;
use starling_cluster::mesh::Mesh;
use starling_protocol::endpoints;
use starling_sdk::{Endpoint, RpcError};
use tokio::sync::Semaphore;

use super::command::{
    AdaptersCommand, AdminCommand, AliasesCommand, WeightsCommand, WriterCommand,
};
use super::responses::{AdapterRow, WriterStatus, adapter_rows};

/// Limits an admin command, which may download an adapter or hash a checkpoint.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);
const MAX_CONCURRENT_COMMANDS: usize = 16;

#[derive(Debug)]
pub(crate) struct CommandDispatcher {
    catalog: Arc<CatalogCache>,
    adapter_cache: Arc<AdapterCache>,
    permits: Semaphore,
}

impl CommandDispatcher {
    /// Creates the dispatcher and serves it to the CLI.
    pub(crate) fn serve(mesh: &Mesh, node: &Node, adapter_cache: Arc<AdapterCache>) -> Arc<Self> {
        let dispatcher = Arc::new(Self {
            catalog: node.client().catalog_cache().clone(),
            adapter_cache,
            permits: Semaphore::new(MAX_CONCURRENT_COMMANDS),
        });

        let served = dispatcher.clone();
        let endpoint = Endpoint::<AdminCommand, Value>::new(mesh, endpoints::admin_command());
        endpoint
            .serve_unlisted(move |command| served.clone().run("cluster key".to_owned(), command));
        dispatcher
    }

    /// `caller` is for the audit log.
    pub(crate) async fn run(
        self: Arc<Self>,
        caller: String,
        command: AdminCommand,
    ) -> Result<Value, RpcError> {
        let is_abort = matches!(command, AdminCommand::Weights(WeightsCommand::Abort(_)));
        let is_query = matches!(
            command,
            AdminCommand::Adapters(AdaptersCommand::List {})
                | AdminCommand::Aliases(AliasesCommand::List {})
                | AdminCommand::Weights(WeightsCommand::Status(_))
                | AdminCommand::Writer(WriterCommand::Status {})
        );

        let permit = (!is_query && !is_abort).then(|| self.permits.try_acquire());
        let busy = |_| RpcError::overloaded("too many admin commands are running; retry");
        let _permit = permit.transpose().map_err(busy)?;
        if !is_query {
            tracing::info!(%caller, ?command, "admin command");
        }

        let running = match command {
            AdminCommand::Adapters(command) => self.run_adapters(command).boxed(),
            AdminCommand::Aliases(command) => self.run_aliases(command).boxed(),
            AdminCommand::Weights(command) => self.run_weights(command).boxed(),
            AdminCommand::Writer(command) => self.run_writer(command).boxed(),
        };
        let result = tokio::time::timeout(COMMAND_TIMEOUT, running).await;
        result.map_err(|_| RpcError::deadline_exceeded("the command did not end within an hour"))?
    }

    async fn run_adapters(&self, command: AdaptersCommand) -> Result<Value, RpcError> {
        match command {
            AdaptersCommand::List {} => Ok(json!(adapter_rows(&self.catalog.catalog()))),
            AdaptersCommand::Add {
                name,
                source,
                model,
                tenants,
            } => {
                let mut adapter = Box::pin(self.adapter_cache.import(model, &source)).await?;
                adapter.tenants = tenants.into_iter().collect();
                let register = operator::register_adapter(&self.catalog, &name, adapter);
                let adapter = Box::pin(register).await?;
                let catalog = self.catalog.catalog();
                Ok(json!(AdapterRow::new(&name, &adapter, &catalog)))
            }
            AdaptersCommand::Remove { name } => {
                operator::remove_adapter(&self.catalog, &name).await?;
                Ok(json!({}))
            }
        }
    }

    async fn run_aliases(&self, command: AliasesCommand) -> Result<Value, RpcError> {
        match command {
            AliasesCommand::List {} => return Ok(json!(alias_rows::list(&self.catalog))),
            AliasesCommand::Set { name, model } => {
                operator::set_alias(&self.catalog, &name, model).await?
            }
            AliasesCommand::Remove { name } => operator::remove_alias(&self.catalog, &name).await?,
        }
        Ok(json!({}))
    }

    async fn run_writer(&self, command: WriterCommand) -> Result<Value, RpcError> {
        let mesh = self.catalog.mesh();
        if let WriterCommand::Promote { node } = command {
            writer::promote(mesh, &node).await?;
        }

        let state = self.catalog.catalog().desired.clone();
        Ok(json!(WriterStatus {
            node: state.writer.clone(),
            term: state.revision.term,
            changes: state.revision.counter,
            problem: writer::find_problem(&state, &mesh.snapshot()),
        }))
    }

    async fn run_weights(&self, command: WeightsCommand) -> Result<Value, RpcError> {
        let updater = WeightUpdater::new(self.catalog.clone(), command.model().clone());
        let mut options = UpdateOptions::default();

        let id = match command {
            WeightsCommand::Status(update) => update.id,
            WeightsCommand::Update {
                checkpoint,
                all_at_once,
                version,
                timeout_secs,
                ..
            } => {
                options.all_at_once = all_at_once;
                options.version = version;
                options.timeout_secs = timeout_secs;
                Some(updater.update(Some(checkpoint), &options).await?)
            }
            WeightsCommand::Reset { .. } => Some(updater.update(None, &options).await?),
            WeightsCommand::Abort(update) => Some(updater.abort(update.id).await?),
        };

        let mut status = updater.status();
        if status.update.is_none() && status.workers.is_empty() {
            return Err(RpcError::not_found("the model has no workers or updates"));
        }
        let latest_id = status.update.as_ref().map(|update| update.id);
        if id.is_some() && latest_id > id {
            return Err(RpcError::not_found("another update has replaced this one"));
        }
        // Behind a load balancer, this node may not have heard of the update yet.
        status.is_settled &= latest_id >= id;
        Ok(json!(status))
    }
}
