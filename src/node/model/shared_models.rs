//! Queries listed servers, and loads a model's files once for all the servers that report it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use starling_actors::worker::config::EngineOptions;
use starling_backend_remote::{
    DiscoveryError, RemoteModel, ServerMetadata, ServerOptions, ServerUrl, query_server,
};
use starling_platform::thread::spawn_blocking;
use tokio::sync::OnceCell;

use super::loader::{self, ModelError};
use crate::config::Config;

/// Why a listed server has no model on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error(transparent)]
    Query(#[from] DiscoveryError),
    #[error(transparent)]
    Load(#[from] Arc<ModelError>),
}

/// The models of a node's listed servers. Each stays loaded while a [`ServerModel`] refers to it.
pub(crate) struct SharedModels {
    config: Arc<Config>,
    data_dir: PathBuf,
    /// By what the servers report, without their ranks.
    slots: Mutex<Vec<(ServerMetadata, Weak<Slot>)>>,
}

/// Servers that report a model while it loads wait for that load, and share its failure.
type Slot = OnceCell<Result<SharedModel, Arc<ModelError>>>;

struct SharedModel {
    remote: RemoteModel,
    engine_options: EngineOptions,
}

/// The model of one server.
pub(crate) struct ServerModel {
    pub(crate) remote: Arc<RemoteModel>,
    pub(crate) engine_options: EngineOptions,
    reported: ServerMetadata,
    slot: Arc<Slot>,
}

impl ServerModel {
    pub(crate) fn num_ranks(&self) -> u16 {
        self.reported.ranks.len() as u16
    }
}

impl SharedModels {
    pub(crate) fn new(config: Arc<Config>, data_dir: &Path) -> Self {
        Self {
            config,
            data_dir: data_dir.to_owned(),
            slots: Mutex::default(),
        }
    }

    /// Asks the server what it serves, and loads that model if no other server has it.
    pub(crate) async fn connect(&self, url: &ServerUrl) -> Result<ServerModel, ConnectError> {
        let reported = self.query(url).await?;
        let model = self.find_or_load(url, &reported).await?;
        if self.discard_if_outdated(&model).await {
            return Ok(self.find_or_load(url, &reported).await?);
        }
        Ok(model)
    }

    /// Returns whether the server responds, and no longer matches `model`.
    pub(crate) async fn has_changed(&self, model: &ServerModel) -> bool {
        match self.query(&model.remote.options().url).await {
            Ok(reported) => reported != model.reported || self.discard_if_outdated(model).await,
            Err(_) => false,
        }
    }

    /// Waits until a worker finds that its server needs other files or settings than `model` has.
    pub(crate) async fn wait_for_replacement(&self, model: &ServerModel) {
        let mut replaced = model.remote.options().replaced.subscribe();
        // The model holds the sender, so waiting cannot fail.
        replaced.wait_for(Option::is_some).await.ok();

        // If the server reports the same as before, then the model has a new commit on the hub.
        if !self.has_changed(model).await {
            self.discard(model);
        }
    }

    async fn query(&self, url: &ServerUrl) -> Result<ServerMetadata, DiscoveryError> {
        let server = self.config.remote_engine.clone();
        let server = ServerOptions {
            url: url.clone(),
            ..server.expect("a node that lists servers has a remote engine")
        };
        query_server(&server, self.config.engine.server_kind()).await
    }

    async fn find_or_load(
        &self,
        url: &ServerUrl,
        reported: &ServerMetadata,
    ) -> Result<ServerModel, Arc<ModelError>> {
        let load = async || {
            let mut config = Config::clone(&self.config);
            let loading = loader::load_remote(&mut config, reported, &self.data_dir);
            Ok(SharedModel {
                remote: Box::pin(loading).await?,
                engine_options: config.engine_options,
            })
        };
        let slot = self.find_slot(reported);
        let shared = slot.get_or_init(load).await.as_ref().map_err(Arc::clone)?;

        let remote = shared.remote.for_server(url.clone(), reported);
        Ok(ServerModel {
            remote: Arc::new(remote.map_err(ModelError::Load)?),
            engine_options: shared.engine_options.clone(),
            reported: reported.clone(),
            slot,
        })
    }

    fn find_slot(&self, reported: &ServerMetadata) -> Arc<Slot> {
        let key = ServerMetadata {
            ranks: Vec::new(),
            ..reported.clone()
        };
        let mut slots = self.slots.lock();
        slots.retain(|(_, slot)| slot.strong_count() > 0);

        let mut matching = slots.iter().filter(|(known, _)| *known == key);
        let found = matching.find_map(|(_, slot)| slot.upgrade());
        found.unwrap_or_else(|| {
            let slot = Arc::default();
            slots.push((key, Arc::downgrade(&slot)));
            slot
        })
    }

    async fn discard_if_outdated(&self, model: &ServerModel) -> bool {
        let remote = model.remote.clone();
        let check = spawn_blocking(move || remote.has_outdated_files());
        let is_outdated = check.await.unwrap_or(true);
        if is_outdated {
            self.discard(model);
        }
        is_outdated
    }

    /// Makes the next server that reports this model load it again.
    fn discard(&self, model: &ServerModel) {
        let discarded = Arc::downgrade(&model.slot);
        let mut slots = self.slots.lock();
        slots.retain(|(_, slot)| !slot.ptr_eq(&discarded));
    }
}
