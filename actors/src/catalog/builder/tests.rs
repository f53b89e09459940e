use std::sync::Arc;

use starling_cluster::discovery::{Lifecycle, NodeRecord, NodeState};
use starling_ids::{Incarnation, ModelId, NodeId};
use starling_kv::hash::HashSeed;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::model::{EngineLimits, ModelCard};
use starling_protocol::weights::{UpdateStage, WeightsTag};

use super::*;
use crate::tests::harness::{NEW_WEIGHTS, rolling_update};

fn capabilities(model: &str, block_size: u32) -> Capabilities {
    Capabilities {
        card: ModelCard {
            id: ModelId::new(model).expect("name"),
            architecture: "test".to_owned(),
            checkpoint: String::new(),
            context_length: 1_024,
            vocab_size: 256,
            block_size,
            bundle_digest: "d".to_owned(),
            eos_ids: vec![0],
            hash_seed: HashSeed(1),
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        },
        layout_digest: Some(1),
        limits: EngineLimits {
            max_num_seqs: 8,
            max_waiting: 8,
            max_num_batched_tokens: 64,
            kv_blocks: 64,
        },
    }
}

fn serving_status() -> WorkerStatus {
    WorkerStatus {
        phase: WorkerPhase::Serving,
        ..WorkerStatus::default()
    }
}

fn with_adapters(names: &[&str]) -> WorkerStatus {
    let adapters = names.iter().map(|&name| (name.into(), "digest".into()));
    WorkerStatus {
        adapters: adapters.collect(),
        ..serving_status()
    }
}

fn worker(index: u16, lifecycle: Lifecycle, capabilities: &Capabilities) -> Instance {
    Instance {
        model: Some(capabilities.card.id.clone()),
        card: Some(digest(capabilities)),
        status: serving_status().encode(),
        ..Instance::new(
            endpoints::worker_generate(index),
            InstanceKind::Worker,
            lifecycle,
        )
    }
}

fn router() -> Instance {
    Instance::new(
        endpoints::router_route(),
        InstanceKind::Router,
        Lifecycle::Serving,
    )
}

fn digest(capabilities: &Capabilities) -> BlobDigest {
    BlobDigest::compute(&rmp_serde::to_vec(capabilities).expect("encodes"))
}

fn catalog_with_cards(nodes: Vec<NodeView>, cards: &[&Capabilities]) -> Catalog {
    build_catalog(
        &Snapshot { nodes },
        Default::default(),
        &Catalog::default(),
        |requested| match cards.iter().find(|card| digest(card) == requested) {
            Some(card) => CardState::Loaded(Arc::new((*card).clone())),
            None if requested == BlobDigest([9; 32]) => CardState::Unreadable,
            None => CardState::Missing,
        },
    )
}

fn node(name: &str, state: NodeState, instances: Vec<Instance>) -> NodeView {
    let node = NodeId::new(name).expect("name");
    let address = ([127, 0, 0, 1], 7).into();
    let record = NodeRecord {
        version: 1,
        instances,
        ..NodeRecord::new(node, Incarnation(3), address)
    };
    NodeView {
        record: Arc::new(record),
        state,
    }
}

#[test]
fn model_is_listed_only_with_a_routable_worker() {
    let caps = capabilities("m", 16);
    for lifecycle in [
        Lifecycle::Joining,
        Lifecycle::Warming,
        Lifecycle::Draining,
        Lifecycle::Drained,
        Lifecycle::Gone,
    ] {
        let nodes = vec![node(
            "a",
            NodeState::Alive,
            vec![worker(0, lifecycle, &caps)],
        )];
        let catalog = catalog_with_cards(nodes, &[&caps]);
        assert!(catalog.models.is_empty(), "{lifecycle:?}");
        assert!(
            catalog.announced.contains(&caps.card.id),
            "announced but not routable"
        );
    }

    let unreachable = node(
        "a",
        NodeState::Unreachable,
        vec![worker(0, Lifecycle::Serving, &caps)],
    );
    assert!(
        catalog_with_cards(vec![unreachable], &[&caps])
            .models
            .is_empty()
    );

    let serving = node(
        "a",
        NodeState::Alive,
        vec![worker(0, Lifecycle::Serving, &caps)],
    );
    let catalog = catalog_with_cards(vec![serving], &[&caps]);
    let model = &catalog.models[&VersionedModel::from_card(&caps.card)];
    assert_eq!(model.workers[0].id.to_string(), "a/0");
    assert_eq!(model.workers[0].incarnation, Incarnation(3));
}

#[test]
fn workers_with_different_cards_serve_as_separate_versions() {
    let base = capabilities("m", 16);
    let edits: [fn(&mut ModelCard); 6] = [
        |card| card.block_size = 64,
        |card| card.context_length = 128,
        |card| card.bundle_digest.push('x'),
        |card| card.checkpoint.push('x'),
        |card| card.eos_ids.push(9),
        |card| card.hash_seed = HashSeed(2),
    ];
    for edit in edits {
        let mut edited = base.clone();
        edit(&mut edited.card);
        let nodes = vec![
            node(
                "a",
                NodeState::Alive,
                vec![worker(0, Lifecycle::Serving, &edited)],
            ),
            node(
                "m",
                NodeState::Alive,
                (0..3)
                    .map(|index| worker(index, Lifecycle::Serving, &base))
                    .collect(),
            ),
        ];
        let catalog = catalog_with_cards(nodes, &[&base, &edited]);
        let mut versions = catalog.eligible_versions(&base.card.id, &RoutingConstraints::default());
        versions.sort_by_key(|served| served.capacity);
        let found: Vec<_> = versions
            .iter()
            .map(|served| (&served.card, served.capacity))
            .collect();
        assert_eq!(found, [(&edited.card, 8), (&base.card, 24)]);

        let worker = Some(WorkerId {
            node: NodeId::new("a").expect("name"),
            index: 0,
        });
        let pinned = catalog.eligible_versions(
            &base.card.id,
            &RoutingConstraints {
                worker,
                ..RoutingConstraints::default()
            },
        );
        assert_eq!(pinned, versions[..1]);
    }
}

#[test]
fn suspect_workers_are_flagged_and_suspect_routers_listed_separately() {
    let caps = capabilities("m", 16);
    let nodes = vec![
        node(
            "a",
            NodeState::Suspect,
            vec![router(), worker(0, Lifecycle::Serving, &caps)],
        ),
        node(
            "b",
            NodeState::Alive,
            vec![router(), worker(0, Lifecycle::Serving, &caps)],
        ),
        node("c", NodeState::Unreachable, vec![router()]),
    ];

    let catalog = catalog_with_cards(nodes, &[&caps]);
    let names = |nodes: &[NodeId]| {
        nodes
            .iter()
            .map(|node| node.as_str().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&catalog.routers), ["b"]);
    assert_eq!(names(&catalog.suspect_routers), ["a"]);

    let suspects: Vec<_> = catalog.models[&VersionedModel::from_card(&caps.card)]
        .workers
        .iter()
        .map(|worker| worker.suspect)
        .collect();
    assert_eq!(suspects, [true, false]);
}

#[test]
fn worker_with_unreadable_card_is_rejected() {
    let mut instance = worker(0, Lifecycle::Serving, &capabilities("m", 16));
    instance.card = Some(BlobDigest([9; 32]));
    let catalog = catalog_with_cards(vec![node("a", NodeState::Alive, vec![instance])], &[]);
    assert!(catalog.models.is_empty());
    assert_eq!(catalog.rejected.len(), 1);
}

#[test]
fn worker_with_unfetched_card_is_pending() {
    let caps = capabilities("m", 16);
    let serving = || {
        node(
            "a",
            NodeState::Alive,
            vec![worker(0, Lifecycle::Serving, &caps)],
        )
    };

    let catalog = catalog_with_cards(vec![serving()], &[]);
    assert!(catalog.models.is_empty() && catalog.rejected.is_empty());
    assert_eq!(
        catalog.missing_cards.into_iter().collect::<Vec<_>>(),
        [digest(&caps).0]
    );

    let mut partial = NodeRecord::clone(&serving().record);
    partial.partial = true;
    partial.instances[0].card = None;
    partial.instances[0].status.clear();
    let view = NodeView {
        record: Arc::new(partial),
        state: NodeState::Alive,
    };
    let catalog = catalog_with_cards(vec![view], &[&caps]);
    assert!(
        catalog.models.is_empty()
            && catalog.rejected.is_empty()
            && catalog.missing_cards.is_empty()
    );
    assert!(
        catalog.announced.contains(&caps.card.id),
        "the model is known already"
    );
}

#[test]
fn model_of_a_server_with_a_live_standby_is_pending() {
    let model = capabilities("m", 16).card.id;
    let status = starling_protocol::status::NodeStatus {
        standby_models: [model.clone()].into(),
        ..Default::default()
    };
    for state in [NodeState::Alive, NodeState::Suspect] {
        let mut standby = node("a", state, Vec::new());
        Arc::make_mut(&mut standby.record).status = status.encode();
        let is_pending = catalog_with_cards(vec![standby], &[]).is_pending(&model);
        assert_eq!(is_pending, state == NodeState::Alive);
    }
}

/// Regression test: requests were rejected immediately while model cards were still being fetched.
#[test]
fn temporarily_unreachable_model_is_pending() {
    let caps = capabilities("m", 16);
    let model = &caps.card.id;
    let serving = |state| node("a", state, vec![worker(0, Lifecycle::Serving, &caps)]);
    assert!(
        catalog_with_cards(vec![serving(NodeState::Alive)], &[]).is_pending(model),
        "the card is being fetched"
    );
    assert!(
        catalog_with_cards(vec![serving(NodeState::Unreachable)], &[&caps]).is_pending(model),
        "the link is reconnecting"
    );
    let mut partial = NodeRecord::clone(&serving(NodeState::Alive).record);
    partial.partial = true;
    partial.instances[0].card = None;
    partial.instances[0].status.clear();
    let partial = NodeView {
        record: Arc::new(partial),
        state: NodeState::Alive,
    };
    assert!(
        catalog_with_cards(vec![partial], &[&caps]).is_pending(model),
        "the node record is partial"
    );
    let unsynced = NodeRecord {
        version: 0,
        ..NodeRecord::clone(&node("b", NodeState::Alive, Vec::new()).record)
    };
    let unsynced = NodeView {
        record: Arc::new(unsynced),
        state: NodeState::Alive,
    };
    assert!(
        catalog_with_cards(vec![unsynced.clone()], &[]).is_pending(model),
        "no node record has arrived"
    );

    assert!(
        !catalog_with_cards(vec![serving(NodeState::Alive)], &[&caps]).is_pending(model),
        "the model is already routable"
    );
    let other = ModelId::new("other").expect("name");
    assert!(
        !catalog_with_cards(vec![serving(NodeState::Alive), unsynced], &[&caps]).is_pending(&other),
        "no worker announces the model"
    );
    for lifecycle in [Lifecycle::Warming, Lifecycle::Draining, Lifecycle::Drained] {
        let catalog = catalog_with_cards(
            vec![node(
                "a",
                NodeState::Unreachable,
                vec![worker(0, lifecycle, &caps)],
            )],
            &[&caps],
        );
        assert!(!catalog.is_pending(model), "{lifecycle:?} may take minutes");
    }
}

#[test]
fn engine_is_down_only_if_a_reachable_node_says_so() {
    let caps = capabilities("m", 16);
    for (state, phase, expected) in [
        (NodeState::Alive, WorkerPhase::Down, Some((2, true))),
        (NodeState::Alive, WorkerPhase::Paused, Some((2, false))),
        (NodeState::Alive, WorkerPhase::Draining, Some((2, false))),
        (NodeState::Suspect, WorkerPhase::Down, Some((2, true))),
        (NodeState::Unreachable, WorkerPhase::Down, None),
    ] {
        let mut instance = worker(0, Lifecycle::Warming, &caps);
        instance.status = WorkerStatus {
            phase,
            epoch: 2,
            ..serving_status()
        }
        .encode();

        let catalog = catalog_with_cards(vec![node("a", state, vec![instance])], &[&caps]);

        let engine = catalog.engines.values().next();
        assert_eq!(
            engine.map(|engine| (engine.epoch, engine.is_down)),
            expected
        );
    }
}

#[test]
fn update_and_adapter_leave_an_engine_that_started_from_another_checkpoint_alone() {
    for (base, applies) in [("first-run", false), ("next-run", true)] {
        let caps = capabilities("m", 16);
        let model = &caps.card.id;
        let mut update = rolling_update(UpdateStage::Complete);
        update.base = Some(base.to_owned());
        let mut desired = DesiredState::default();
        desired.weights.insert(model.clone(), update);

        let mut instance = worker(0, Lifecycle::Serving, &caps);
        let mut status = WorkerStatus::decode(&instance.status).unwrap();
        status.startup_weights = Some("next-run".to_owned());
        status.num_adapter_slots = 1;
        instance.status = status.encode();
        let nodes = vec![node("a", NodeState::Alive, vec![instance])];
        let catalog = build_catalog(
            &Snapshot { nodes },
            Arc::new(desired),
            &Catalog::default(),
            |_| CardState::Loaded(Arc::new(caps.clone())),
        );

        assert_eq!(catalog.weight_update(model).is_some(), applies);
        assert_eq!(catalog.serves(model), !applies);
        let constraints = starling_protocol::constraints::RoutingConstraints {
            adapter: Some("law@0123456789abcdef".to_owned()),
            adapter_base: Some(base.to_owned()),
            ..Default::default()
        };
        assert_eq!(constraints.matches_adapter(&status), applies);
    }
}

#[test]
fn serving_worker_with_outdated_weights_is_not_routable() {
    for (stage, tag, is_routable) in [
        (UpdateStage::Loading, WeightsTag::default(), true),
        (UpdateStage::Loading, NEW_WEIGHTS, true),
        (UpdateStage::Failed, WeightsTag::UNKNOWN, false),
        (UpdateStage::Complete, WeightsTag::default(), false),
        (UpdateStage::Complete, NEW_WEIGHTS, true),
    ] {
        let mut caps = capabilities("m", 16);
        caps.card.weights = tag;
        let mut desired = DesiredState::default();
        desired
            .weights
            .insert(caps.card.id.clone(), rolling_update(stage));

        let instances = vec![worker(0, Lifecycle::Serving, &caps)];
        let nodes = vec![node("a", NodeState::Alive, instances)];
        let catalog = build_catalog(
            &Snapshot { nodes },
            Arc::new(desired),
            &Catalog::default(),
            |_| CardState::Loaded(Arc::new(caps.clone())),
        );

        assert_eq!(catalog.serves(&caps.card.id), is_routable, "{stage} {tag}");
        assert_eq!(catalog.paused.is_empty(), is_routable, "{stage} {tag}");
    }
}

#[test]
fn finishing_worker_is_both_paused_and_draining() {
    let caps = capabilities("m", 16);
    let mut instance = worker(0, Lifecycle::Warming, &caps);
    let status = WorkerStatus {
        phase: WorkerPhase::Updating,
        is_finishing: true,
        ..serving_status()
    };
    instance.status = status.encode();

    let catalog = catalog_with_cards(vec![node("a", NodeState::Alive, vec![instance])], &[&caps]);
    assert!(catalog.models.is_empty());
    assert_eq!((catalog.paused.len(), catalog.draining.len()), (1, 1));
}

#[test]
fn loaded_adapter_is_not_listed_under_its_digest() {
    let caps = capabilities("m", 16);
    let mut instance = worker(0, Lifecycle::Serving, &caps);
    instance.status = with_adapters(&["art", "law@0123456789abcdef"]).encode();

    let catalog = catalog_with_cards(vec![node("a", NodeState::Alive, vec![instance])], &[&caps]);
    assert_eq!(Vec::from_iter(catalog.adapters(&caps.card.id, "")), ["art"]);
    assert_eq!(catalog.adapter_parents.len(), 1);
}

#[test]
fn peer_that_lacks_an_adapter_does_not_replace_a_worker() {
    let caps = capabilities("m", 16);
    let nodes = [("a", with_adapters(&["sql"])), ("b", serving_status())].map(|(name, status)| {
        let mut instance = worker(0, Lifecycle::Serving, &caps);
        instance.status = status.encode();
        node(name, NodeState::Alive, vec![instance])
    });

    let catalog = catalog_with_cards(nodes.into(), &[&caps]);

    let workers = catalog.workers();
    let replaceable = workers.map(|(_, worker)| catalog.has_replacement(&worker.id));
    assert_eq!(Vec::from_iter(replaceable), [false, true]);
}

#[test]
fn labels_named_like_the_status_are_selectable_and_change_nothing_else() {
    let caps = capabilities("m", 16);
    let instances = vec![worker(0, Lifecycle::Serving, &caps)];
    let mut view = node("a", NodeState::Alive, instances);
    let labels = [
        ("phase", "canary"),
        ("model-version", "v2"),
        ("role", "batch"),
        ("zone", "a"),
        ("single-phase", "yes"),
        ("adapter.sql", "1"),
    ];
    Arc::make_mut(&mut view.record).labels =
        labels.map(|(key, value)| (key.into(), value.into())).into();

    let catalog = catalog_with_cards(vec![view], &[&caps]);

    let model = &catalog.models[&VersionedModel::from_card(&caps.card)];
    let selects = |selector| {
        model.has_eligible_worker(&RoutingConstraints {
            selector,
            ..RoutingConstraints::default()
        })
    };
    for (key, value) in labels {
        assert!(selects(format!("{key}={value}")), "{key}");
        assert!(!selects(format!("{key}!={value}")), "{key}");
    }
    assert!(!selects("phase=serving".to_owned()));
    assert_eq!(*model.workers[0].status(), serving_status());
    assert!(model.can_serve() && model.adapters().is_empty());
}

#[test]
fn worker_with_unreadable_status_is_rejected() {
    let caps = capabilities("m", 16);
    let truncated = serving_status().encode().slice(..8);
    for status in [Default::default(), truncated] {
        let mut instance = worker(0, Lifecycle::Serving, &caps);
        instance.status = status;

        let nodes = vec![node("a", NodeState::Alive, vec![instance])];
        let catalog = catalog_with_cards(nodes, &[&caps]);

        assert!(catalog.models.is_empty() && catalog.paused.is_empty());
        assert!(catalog.rejected[0].1.contains("unreadable status"));
    }
}
