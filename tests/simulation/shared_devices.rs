//! Four models take turns on two devices, first undisturbed and then with crashes and freezes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use serde_json::{Value, json};
use starling::config::{Config, Key};
use starling_engine::interface::control::{ControlError, EngineAction, EngineControl};
use starling_engine::simulated::SimulatedModel;
use starling_engine::simulated::faults::{FaultSwitch, FaultyEngine};
use starling_engine::simulated::server::SimulatedServer;
use starling_engine::{Engine, LoadedModel};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::time::sleep;

use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};
use crate::run::simulate_with;
use crate::runner::{env, run_test_in_child};
use crate::scenario::{NodeSpec, Scenario, random_ms};

const TEST: &str = "shared_devices::at_most_one_engine_is_awake_on_a_device";
const SEED_VARIABLE: &str = "STARLING_SHARED_DEVICES_SEED";
const NUM_SEEDS: u64 = 3;
const NUM_ROUNDS: usize = 6;

thread_local! {
    /// The models whose engines use their devices, from the start of a load or wake.
    static AWAKE: RefCell<BTreeSet<String>> = RefCell::default();
}

/// Each worker node serves a model of its own name.
fn devices_of(node: &str) -> &'static [&'static str] {
    match node {
        "n1" => &[],
        "n2" => &["gpu0"],
        "n3" => &["gpu1"],
        "n4" => &["gpu0", "gpu1"],
        _ => &["gpu1", "gpu0"],
    }
}

fn record_awake(model: &str) {
    history::record("engine awake", model);
    AWAKE.with_borrow_mut(|awake| {
        for other in awake.iter().filter(|other| *other != model) {
            if devices_of(other)
                .iter()
                .any(|device| devices_of(model).contains(device))
            {
                history::violate(
                    Invariant::DevicesAreExclusive,
                    format!("{model} and {other}"),
                );
            }
        }
        awake.insert(model.to_owned());
    });
}

fn record_freed(model: &str) {
    AWAKE.with_borrow_mut(|awake| awake.remove(model));
}

/// Observes the engine itself, because the node's account of it is under test.
#[derive(Clone)]
struct ObservedModel {
    model: SimulatedModel,
    server: Arc<SimulatedServer>,
}

impl ObservedModel {
    fn wrap(model: SimulatedModel) -> Arc<dyn LoadedModel> {
        record_awake(model.card().id.as_str());
        Arc::new(Self {
            model,
            server: Arc::default(),
        })
    }
}

impl LoadedModel for ObservedModel {
    fn card(&self) -> &ModelCard {
        self.model.card()
    }

    fn bundle(&self) -> &TokenizerBundle {
        self.model.bundle()
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        let switch = FaultSwitch::default();
        switch.attach(self.server.clone(), 0);
        Box::new(FaultyEngine::new(self.model.create_engine(), switch))
    }

    fn control(&self) -> Option<Arc<dyn EngineControl>> {
        Some(Arc::new(self.clone()))
    }
}

impl EngineControl for ObservedModel {
    fn perform(&self, action: EngineAction) -> BoxFuture<'_, Result<String, ControlError>> {
        Box::pin(async move {
            let model = self.card().id.as_str();
            if action == EngineAction::Wake {
                record_awake(model);
            }

            sleep(random_ms(100..600)).await;
            if action == EngineAction::Sleep && rand::random_bool(0.1) {
                return Err(ControlError::Unavailable("injected".to_owned()));
            }

            let result = self.server.perform(action.clone()).await?;
            if action == EngineAction::Sleep {
                record_freed(model);
            }
            Ok(result)
        })
    }
}

fn load_config(join: bool, common: &[(Key, String)]) -> Config {
    let value = |wanted: Key| {
        common
            .iter()
            .find(|(key, _)| *key == wanted)
            .unwrap()
            .1
            .clone()
    };
    let name = value(Key::name);
    let data_dir = value(Key::data_dir);
    let dirs: Vec<_> = devices_of(&name)
        .iter()
        .map(|device| {
            Path::new(&data_dir)
                .with_file_name(device)
                .display()
                .to_string()
        })
        .collect();

    let mut flags = common.to_vec();
    if !dirs.is_empty() {
        flags.push((Key::shared_devices, dirs.join(",") + ",min-stay-secs=2"));
        flags.push((Key::served_model_name, name));
    }

    let mut config = Config::from_flags(join, &flags).unwrap();
    config.wrap_simulated_model = ObservedModel::wrap;
    config
}

fn scenario() -> Scenario {
    let node = |roles| NodeSpec {
        roles,
        num_workers: 1,
        worker_role: WorkerRole::Both,
    };
    Scenario {
        nodes: ["gateway,router", "worker", "worker", "worker", "worker"]
            .map(node)
            .into(),
        ..Scenario::default()
    }
}

async fn complete(cluster: &Cluster, worker: &Member) -> Result<Value, HttpError> {
    let model = &worker.machine.name;
    let body = json!({"model": model, "prompt": "Hi", "max_tokens": 40, "temperature": 0});
    let request = http::request("POST", "/v1/completions", Some(body));
    let response = cluster.members[0].http.send(request).await?;

    let body: Value = serde_json::from_str(response.body()).unwrap();
    Ok(body["choices"][0]["text"].clone())
}

async fn run_client(cluster: &Cluster, worker: &Member) {
    let mut first = None;
    for _ in 0..NUM_ROUNDS {
        match complete(cluster, worker).await {
            Ok(text) => {
                if *first.get_or_insert_with(|| text.clone()) != text {
                    history::violate(Invariant::AnswersMatch, text);
                }
            }
            Err(error) => cluster.record_failure("completion", error),
        }
        sleep(random_ms(0..4_000)).await;
    }
}

async fn disturb(workers: &[Member]) {
    for _ in 0..NUM_ROUNDS {
        let worker = &workers[rand::random_range(0..workers.len())];
        if rand::random_bool(0.5) {
            record_freed(&worker.machine.name);
            worker.crash(random_ms(500..5_000)).await;
        } else if let Some(process) = worker.process() {
            process.freeze(random_ms(500..10_000)).await;
        }
        sleep(random_ms(0..5_000)).await;
    }
}

async fn wait_for_service(cluster: &Cluster) {
    for worker in &cluster.members[1..] {
        eventually(Invariant::ServiceReturns, async || {
            complete(cluster, worker).await.map(drop)
        })
        .await;
    }
}

async fn exercise(cluster: &Cluster) {
    cluster.load_config.set(load_config);
    join_all(cluster.members.iter().map(Member::start)).await;
    wait_for_service(cluster).await;

    let workers = &cluster.members[1..];
    let run_clients = || join_all(workers.iter().map(|worker| run_client(cluster, worker)));
    run_clients().await;

    cluster.is_faulty.set(true);
    tokio::join!(run_clients(), disturb(workers));
    wait_for_service(cluster).await;
}

#[tokio::main(flavor = "current_thread")]
async fn find_violation(bug: Option<&str>) -> Option<String> {
    for seed in 0..NUM_SEEDS {
        let seed = seed.to_string();
        let variables = itertools::chain([(SEED_VARIABLE, seed.as_str())], bug.zip(Some("1")));
        if let Some(violation) = run_test_in_child(TEST, variables).await.violation {
            return Some(format!("{violation} ({SEED_VARIABLE}={seed})"));
        }
    }
    None
}

#[test]
fn at_most_one_engine_is_awake_on_a_device() {
    match env(SEED_VARIABLE) {
        Some(seed) => simulate_with(seed, scenario, exercise),
        None => assert_eq!(find_violation(None), None),
    }
}

mod planted_bugs {
    #[test]
    #[ignore = "needs the patch; run `make simulate-bugs`"]
    fn release_before_the_sleep_is_detected() {
        let violation = super::find_violation(Some("PLANTED_DEVICES_RELEASED_EARLY")).unwrap();
        assert!(violation.starts_with("DevicesAreExclusive"), "{violation}");
    }
}
