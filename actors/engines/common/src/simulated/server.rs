//! Simulates the control API of a server whose data-parallel ranks are a node's simulated engines.
//!
//! Like a real server, it lets a caller change the weights or adapter of a running request.

use std::collections::BTreeMap;
use std::mem::take;
use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_protocol::adapters::split_versioned;
use starling_protocol::model::{LoraAdapters, hash_fields};
use starling_protocol::weights::WeightsTag;

use super::timing::TimingModel;
use crate::interface::control::ControlError::{self, Rejected};
use crate::interface::control::{EngineAction, EngineControl};
use crate::interface::{EngineIdentity, Waker};

/// What a restart loses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerState {
    pub(super) adapters: BTreeMap<String, u32>,
    /// Replaces the weights of the engines' start.
    pub(super) weights: Option<u32>,
    pub(super) tag: WeightsTag,
    pub(super) is_paused: bool,
    pub(super) is_asleep: bool,
}

/// The [`EngineControl`] of one node's simulated engines.
#[derive(derive_more::Debug, Default)]
#[debug("SimulatedServer")]
pub struct SimulatedServer {
    timing: TimingModel,
    static_adapters: LoraAdapters,
    pub(super) state: Mutex<ServerState>,
    pub(super) ranks: Mutex<BTreeMap<u16, Waker>>,
}

impl SimulatedServer {
    /// `static_adapters` take no slot and change no output.
    pub fn new(timing: TimingModel, static_adapters: LoraAdapters) -> Self {
        Self {
            timing,
            static_adapters,
            ..Self::default()
        }
    }

    /// A rank's second engine restarts the server, unless there is no state to lose.
    pub(super) fn add_rank(&self, rank: u16, waker: Waker) {
        let mut state = self.state.lock();
        let mut ranks = self.ranks.lock();
        if ranks.contains_key(&rank) && take(&mut *state) != ServerState::default() {
            take(&mut *ranks).values().for_each(|wake| wake());
        }
        ranks.insert(rank, waker);
    }

    pub(super) fn identity(&self, state: &ServerState) -> EngineIdentity {
        let mut adapters = self.static_adapters.clone();
        for name in state.adapters.keys() {
            let (_, digest) = split_versioned(name).unwrap_or_default();
            adapters.insert(name.clone(), digest.to_owned());
        }
        EngineIdentity {
            adapters,
            num_adapter_slots: self.timing.adapter_slots,
            ..EngineIdentity::default()
        }
    }

    fn apply(&self, state: &mut ServerState, action: EngineAction) -> Result<String, ControlError> {
        match action {
            EngineAction::LoadAdapter { name, path } => {
                let is_full = state.adapters.len() >= self.timing.adapter_slots as usize;
                if is_full && !state.adapters.contains_key(&name) {
                    return Err(Rejected("all adapter slots are in use".to_owned()));
                }
                state.adapters.insert(name, load(&path, "adapter_")?);
            }
            EngineAction::UnloadAdapter(name) => state.adapters.retain(|other, _| *other != name),
            EngineAction::CheckWeights(None) => {}
            EngineAction::CheckWeights(Some(path)) => {
                return Ok(format!("{:032x}", hash_fields(read_files(&path, "")?)));
            }
            EngineAction::Pause => state.is_paused = true,
            EngineAction::Resume => state.is_paused = false,
            EngineAction::Sleep => state.is_asleep = true,
            EngineAction::Wake => state.is_asleep = false,
            _ if !state.is_paused => return Err(Rejected("the engine is not paused".to_owned())),
            EngineAction::LoadWeights(path) => {
                // A failed load leaves neither the old weights nor the new.
                state.weights = Some(u32::MAX);
                state.weights = path.map(|path| load(&path, "")).transpose()?;
            }
            EngineAction::DeclareWeights(tag) => state.tag = tag,
        }
        Ok(String::new())
    }
}

impl EngineControl for SimulatedServer {
    fn perform(&self, action: EngineAction) -> BoxFuture<'_, Result<String, ControlError>> {
        let duration = Duration::from_millis(match action {
            EngineAction::LoadWeights(_) => 200,
            EngineAction::Sleep | EngineAction::Wake => 100,
            EngineAction::LoadAdapter { .. } => 50,
            _ => 1,
        });
        Box::pin(async move {
            tokio::time::sleep(duration.div_f64(self.timing.speedup)).await;
            let result = self.apply(&mut self.state.lock(), action);
            self.ranks.lock().values().for_each(|wake| wake());
            result
        })
    }
}

/// Blocks, since simulated weights are a few bytes.
fn read_files(directory: &Path, prefix: &str) -> Result<[Vec<u8>; 2], ControlError> {
    let read = |name: &str| {
        std::fs::read(directory.join(format!("{prefix}{name}")))
            .map_err(|error| Rejected(format!("failed to read {prefix}{name}: {error}")))
    };
    Ok([read("config.json")?, read("model.safetensors")?])
}

fn load(directory: &Path, prefix: &str) -> Result<u32, ControlError> {
    let [config, weights] = read_files(directory, prefix)?;
    if weights.starts_with(b"broken") {
        return Err(Rejected(format!("{prefix}model.safetensors is broken")));
    }
    Ok(hash_fields([config, weights]) as u32)
}
