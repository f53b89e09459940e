//! Divides a node's room and GPUs among its workers.

use std::collections::BTreeMap;

use starling_ids::NodeId;
use starling_sdk::{LaunchedWorker, ProfileStatus, RpcError, WorkerState};
use tokio::sync::watch;

use super::profiles::{WorkerProfile, WorkerProfiles};

/// A slot's number is part of its worker's node name and data directory.
#[derive(Debug, Clone)]
pub(super) struct Slot {
    pub(super) number: usize,
    pub(super) gpus: Vec<String>,
    pub(super) worker: LaunchedWorker,
    /// Tells the process to stop. Closed once it has exited.
    pub(super) stop_signal: watch::Sender<bool>,
}

#[derive(Debug)]
pub(super) struct Slots {
    launcher: NodeId,
    pub(super) config: WorkerProfiles,
    occupied: BTreeMap<usize, Slot>,
    /// The latest failure of each profile, until one of its workers is ready.
    failed: BTreeMap<String, LaunchedWorker>,
}

impl Slots {
    pub(super) fn new(launcher: NodeId, config: WorkerProfiles) -> Self {
        Self {
            launcher,
            config,
            occupied: BTreeMap::new(),
            failed: BTreeMap::new(),
        }
    }

    pub(super) fn allocate(
        &mut self,
        name: &str,
        id: u64,
    ) -> Result<(Slot, WorkerProfile), RpcError> {
        let unknown = || RpcError::not_found(format!("{} has no profile {name:?}", self.launcher));
        let profile = self.config.profiles.get(name).ok_or_else(unknown)?;
        let number =
            (0..self.config.max_workers).find(|number| !self.occupied.contains_key(number));
        let Some(number) = number.filter(|_| self.available(profile) > 0) else {
            return Err(RpcError::overloaded(format!(
                "{} has no room for {name:?}",
                self.launcher
            )));
        };

        let slot = Slot {
            number,
            gpus: self
                .free_gpus(profile)
                .take(profile.num_gpus)
                .cloned()
                .collect(),
            worker: LaunchedWorker {
                id,
                node: worker_name(&self.launcher, number)?,
                launcher: self.launcher.clone(),
                profile: name.to_owned(),
                state: WorkerState::Starting,
            },
            stop_signal: watch::Sender::new(false),
        };
        self.occupied.insert(number, slot.clone());
        Ok((slot, profile.clone()))
    }

    /// `Stopping` is final.
    pub(super) fn set_state(&mut self, number: usize, state: WorkerState) {
        if let Some(slot) = self.occupied.get_mut(&number)
            && slot.worker.state != WorkerState::Stopping
        {
            if state == WorkerState::Ready {
                self.failed.remove(&slot.worker.profile);
            }
            slot.worker.state = state;
        }
    }

    pub(super) fn release(&mut self, number: usize) {
        let released = self.occupied.remove(&number).map(|slot| slot.worker);
        if let Some(
            worker @ LaunchedWorker {
                state: WorkerState::Failed(_),
                ..
            },
        ) = released
        {
            self.failed.insert(worker.profile.clone(), worker);
        }
    }

    pub(super) fn occupied(&self) -> impl Iterator<Item = &Slot> {
        self.occupied.values()
    }

    pub(super) fn workers(&self) -> Vec<LaunchedWorker> {
        let running = self.occupied().map(|slot| &slot.worker);
        running.chain(self.failed.values()).cloned().collect()
    }

    pub(super) fn profiles(&self) -> Vec<ProfileStatus> {
        let status = |(name, profile): (&String, &WorkerProfile)| ProfileStatus {
            name: name.clone(),
            model: profile.model.to_string(),
            role: profile.role.to_string(),
            available: self.available(profile),
        };
        self.config.profiles.iter().map(status).collect()
    }

    fn available(&self, profile: &WorkerProfile) -> usize {
        let free_slots = self.config.max_workers - self.occupied.len();
        let by_gpus = self
            .free_gpus(profile)
            .count()
            .checked_div(profile.num_gpus);
        by_gpus.map_or(free_slots, |count| count.min(free_slots))
    }

    /// Lists the GPUs with room for `profile`, least shared first.
    fn free_gpus(&self, profile: &WorkerProfile) -> impl Iterator<Item = &String> {
        // Two replicas of a model gain nothing from taking turns.
        let can_share = |slot: &&Slot| {
            let other = &self.config.profiles[&slot.worker.profile];
            profile.min_stay.is_some() && other.min_stay.is_some() && other.model != profile.model
        };

        let mut free = Vec::new();
        for gpu in &self.config.gpus {
            let users = self.occupied().filter(|slot| slot.gpus.contains(gpu));
            let users: Vec<_> = users.collect();
            if users.iter().all(can_share) {
                free.push((users.len(), gpu));
            }
        }
        free.sort_by_key(|(num_users, _)| *num_users);
        free.into_iter().map(|(_, gpu)| gpu)
    }
}

/// Shortens a long name at its start, because generated names differ at their end.
fn worker_name(launcher: &NodeId, number: usize) -> Result<NodeId, RpcError> {
    let name = format!("{launcher}-w{number}");
    let shortened = (0..name.len()).find_map(|start| NodeId::new(&name[start..]).ok());
    shortened.ok_or_else(|| RpcError::internal(format!("{name} is not a valid node name")))
}

#[cfg(test)]
mod tests {
    use starling_ids::ModelId;
    use starling_sdk::RpcErrorKind;

    use super::*;

    fn slots() -> Slots {
        let profile = |num_gpus| WorkerProfile {
            model: ModelId::new("m").unwrap(),
            role: Default::default(),
            num_gpus,
            min_stay: None,
            start_timeout: Default::default(),
            drain_timeout: Default::default(),
            settings: BTreeMap::new(),
            env: BTreeMap::new(),
            command: Vec::new(),
        };
        let config = WorkerProfiles {
            gpus: ["0", "1", "2"].map(String::from).into(),
            max_workers: 3,
            profiles: [("small".into(), profile(1)), ("large".into(), profile(2))].into(),
        };
        Slots::new(NodeId::new(&"n".repeat(48)).unwrap(), config)
    }

    #[test]
    fn sharing_profiles_spread_and_share_only_with_other_sharing_models() {
        let mut slots = slots();
        slots.config.max_workers = 9;
        for name in ["a", "b"] {
            let profile = WorkerProfile {
                model: ModelId::new(name).unwrap(),
                min_stay: Some(Default::default()),
                ..slots.config.profiles["small"].clone()
            };
            slots.config.profiles.insert(name.to_owned(), profile);
        }

        let gpus = ["small", "a", "b", "small", "a", "a", "b"].map(|name| {
            let allocated = slots.allocate(name, 0);
            allocated
                .map(|(slot, _)| slot.gpus.join(","))
                .unwrap_or_default()
        });
        assert_eq!(gpus, ["0", "1", "2", "", "2", "", "1"]);
    }

    #[test]
    fn workers_never_share_a_gpu() {
        let mut slots = slots();
        let mut allocate = |name| slots.allocate(name, 0).map(|(slot, _)| slot.gpus.join(","));

        assert_eq!(allocate("small").unwrap(), "0");
        assert_eq!(allocate("large").unwrap(), "1,2");
        assert_eq!(
            allocate("small").unwrap_err().kind,
            RpcErrorKind::Overloaded
        );
        assert_eq!(allocate("other").unwrap_err().kind, RpcErrorKind::NotFound);

        slots.release(0);
        assert!(slots.allocate("large", 0).is_err());
        assert_eq!(slots.allocate("small", 0).unwrap().0.gpus, ["0"]);
    }
}
