//! Requests and published state while engines pause or change their weights.

#![allow(
    clippy::disallowed_methods,
    reason = "the tests await the tasks that they spawn"
)]

use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use starling_cluster::discovery::Instance;
use starling_cluster::transport::stream::Context;
use starling_engine::{ConnectorLevel, ConnectorStatus, SequenceError, UnavailableError};
use starling_ids::{RequestId, TokenId};
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateError;
use starling_protocol::health::WorkerStats;
use starling_protocol::media::{Media, MediaDigest, MediaItem, Modality};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::routing::INTERRUPTED_PARAM;
use starling_protocol::status::WorkerStatus;
use tokio::task::JoinHandle;

use super::scripted_engine::{Script, ScriptedModel};
use crate::catalog::instance_registration::replace_instance;
use crate::client::{GenerateCall, GenerateStream};
use crate::router::shard::ShardQuery;
use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec, with_timeout,
};
use crate::worker::engine_handle::request::RequestOutput;
use crate::worker::state::VersionedCapabilities;

const ADAPTER: &str = "law";
const OUTPUT: [TokenId; 3] = [1, 2, 3];
const CHANGES: [fn(&mut Script); 2] = [reload_weights, replace_adapter];

fn reload_weights(script: &mut Script) {
    script.identity.weights_epoch.push('w');
}

fn replace_adapter(script: &mut Script) {
    let adapters = &mut script.identity.adapters;
    adapters.entry(ADAPTER.to_owned()).or_default().push('a');
}

fn resume(script: &mut Script) {
    script.unavailable = None;
    script.steps_left = None;
}

async fn read_tokens(stream: GenerateStream) -> Result<Vec<TokenId>, GenerateError> {
    let frames = collect_frames(stream).await?;
    Ok(frames
        .iter()
        .flat_map(|frame| &frame.tokens)
        .map(|token| token.id)
        .collect())
}

struct Fixture {
    model: Arc<ScriptedModel>,
    workers: TestNode,
    /// Has the router and the client, and learns of changes by gossip.
    gateway: TestNode,
}

impl Fixture {
    async fn start(num_workers: u16) -> Self {
        Self::with_model(TestModel::new(), num_workers).await
    }

    async fn with_model(model: TestModel, num_workers: u16) -> Self {
        let model = ScriptedModel::new(model, num_workers);
        (0..num_workers).for_each(|index| model.edit(index, replace_adapter));

        // Nodes in one process need distinct names.
        let name = |role| format!("{role}-{}", rand::random::<u32>());
        let gateway = TestNode::join(&name("gateway"), None, true, Vec::new()).await;
        let seeds = vec![gateway.mesh.address().to_string()];
        let workers =
            TestNode::join_with_model(&name("workers"), model.clone(), num_workers, seeds).await;
        gateway.wait_for_workers(num_workers).await;

        let fixture = Self {
            model,
            workers,
            gateway,
        };
        for index in 0..num_workers {
            fixture
                .wait_for_status(index, |status| {
                    status
                        .advertised_adapters()
                        .any(|found| found == ("law", "a"))
                })
                .await;
        }
        fixture
    }

    fn instance(&self, index: u16) -> Instance {
        let snapshot = self.gateway.mesh.snapshot();
        let record = &snapshot.node(self.workers.mesh.node()).unwrap().record;
        record
            .instance(&endpoints::worker_generate(index))
            .unwrap()
            .clone()
    }

    async fn wait_for_status(&self, index: u16, holds: impl Fn(WorkerStatus) -> bool) {
        let status = || WorkerStatus::decode(&self.instance(index).status);
        eventually("the worker's status", || status().is_ok_and(&holds)).await;
    }

    async fn wait_for_weights(&self, index: u16, epoch: &str) {
        self.wait_for_status(index, |status| {
            status.weights_epoch.as_deref() == Some(epoch)
        })
        .await;
    }

    async fn pause(&self, index: u16) {
        self.model.edit(index, |script| {
            script.unavailable = Some(UnavailableError::Paused)
        });
        self.wait_for_status(index, |status| status.phase == WorkerPhase::Paused)
            .await;
    }

    fn capabilities(&self) -> Arc<VersionedCapabilities> {
        self.workers.node.workers()[0]
            .state()
            .capabilities()
            .unwrap()
            .clone()
    }

    fn call(&self) -> GenerateCall {
        let mut spec = spec(prompt(rand::random_range(0..100), 40), 3);
        spec.adapter = Some(ADAPTER.to_owned());
        self.gateway.call(spec, HANG_TIMEOUT)
    }

    fn pinned_call(&self) -> GenerateCall {
        let mut call = self.call();
        call.constraints.worker = Some(self.workers.node.workers()[0].id().clone());
        call
    }

    fn send(&self, call: GenerateCall) -> JoinHandle<Result<Vec<TokenId>, GenerateError>> {
        let client = self.gateway.node.client().clone();
        tokio::spawn(async move { read_tokens(client.generate(call).await?).await })
    }

    /// Returns a stream whose first token has been read, and whose engine holds back the rest.
    async fn start_stream(&self, call: GenerateCall) -> GenerateStream {
        for worker in self.workers.node.workers() {
            self.model
                .edit(worker.id().index, |script| script.steps_left = Some(1));
        }

        let mut stream = self.gateway.node.client().generate(call).await.unwrap();
        with_timeout("the first token", stream.next())
            .await
            .unwrap()
            .unwrap();
        stream
    }

    async fn count_attempts(&self, request: RequestId) -> usize {
        let mesh = &self.gateway.mesh;
        let query = |reply| ShardQuery::Explain(request, reply);
        let records = mesh.call(mesh.node(), query, HANG_TIMEOUT).await;
        records.unwrap().len()
    }

    async fn assert_no_errors_counted(&self) {
        self.gateway.wait_until_idle().await;
        let mesh = &self.gateway.mesh;
        let reply = mesh.call(mesh.node(), ShardQuery::WorkerStats, HANG_TIMEOUT);
        let stats: Vec<WorkerStats> = reply.await.unwrap();

        assert!(!stats.is_empty());
        assert!(
            stats
                .iter()
                .all(|row| row.errors == 0 && row.ejection.is_none()),
            "{stats:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_layout_and_connector_status_are_published_and_withdrawn() {
    let fixture = Fixture::start(1).await;

    for (layout, status) in [
        (Some(7), ConnectorStatus::CHECKING),
        (
            None,
            ConnectorStatus::stepped_down(ConnectorLevel::NoConnector, "why"),
        ),
    ] {
        fixture
            .model
            .edit(0, |script| script.layout_digest = layout);
        eventually("the layout", || fixture.instance(0).layout == layout).await;
        assert_eq!(fixture.gateway.node.client().catalog().workers().count(), 1);

        fixture
            .model
            .edit(0, |script| script.connector = Some(status.clone()));
        fixture
            .wait_for_status(0, |found| found.kv_connector == Some(status.to_string()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn next_request_follows_a_change_with_its_new_hash_seed() {
    for num_workers in [1, 2] {
        let fixture = Fixture::start(num_workers).await;
        for (change, is_noticed_late) in itertools::iproduct!(CHANGES, [false, true]) {
            match is_noticed_late {
                true => fixture
                    .model
                    .edit(0, |script| script.on_submit = Some(change)),
                false => fixture.model.edit(0, change),
            }

            let mut call = fixture.pinned_call();
            assert_eq!(fixture.send(call.clone()).await.unwrap().unwrap(), OUTPUT);

            let current = fixture.capabilities();
            let weights = call.origin.weights().unwrap();
            assert_eq!(weights.version, current.version);
            fixture.model.edit(0, |script| {
                call.spec.adapter_digest = script.identity.adapters.get(ADAPTER).cloned();
                assert_eq!(weights.adapter_digest, call.spec.adapter_digest);
                assert_eq!(
                    script.submitted_seeds.pop(),
                    Some(call.spec.hash_seed(current.card.hash_seed))
                );
            });
        }
        fixture.assert_no_errors_counted().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn router_predicts_hits_only_for_the_current_weights() {
    let fixture = Fixture::start(1).await;
    let hit_blocks = async || {
        let stream = fixture
            .gateway
            .generate(spec(prompt(1, 40), 1))
            .await
            .unwrap();
        let hit_blocks = stream.hit_blocks;
        read_tokens(stream).await.unwrap();
        fixture.gateway.wait_until_idle().await;
        hit_blocks
    };

    for epoch in ["w", "ww"] {
        fixture.model.edit(0, reload_weights);
        fixture.wait_for_weights(0, epoch).await;

        assert_eq!(hit_blocks().await, 0);
        with_timeout("a predicted hit", async { while hit_blocks().await < 2 {} }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_thread_refuses_a_request_validated_before_a_change() {
    let fixture = Fixture::start(1).await;
    let worker = &fixture.workers.node.workers()[0];
    let engine = worker.engine_handle.get().unwrap();

    for change in CHANGES {
        let mut spec = fixture.call().spec;
        spec.version = worker.state().version();
        spec.adapter_digest = Some("a".to_owned());
        let seed = spec.hash_seed(
            worker
                .state()
                .capabilities_for(&spec)
                .unwrap()
                .card
                .hash_seed,
        );

        fixture.model.edit(0, change);
        eventually("the change", || {
            worker.state().capabilities_for(&spec).is_none()
        })
        .await;

        let context = Context::new(RequestId(1), HANG_TIMEOUT);
        let (request, mut outputs) = engine.new_request(spec, seed, context);
        engine.submit(request, Vec::new()).unwrap();

        let output = with_timeout("admission", outputs.recv()).await;
        let Some(RequestOutput::Fail(error)) = output else {
            panic!("the request is not refused: {output:?}");
        };
        assert_eq!(error.param.as_deref(), Some(INTERRUPTED_PARAM));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_with_output_never_continues_on_other_weights() {
    let fixture = Fixture::start(1).await;
    for change in CHANGES {
        let stream = fixture.start_stream(fixture.call()).await;

        fixture.model.edit(0, |script| {
            change(script);
            resume(script);
            script.submitted_seeds.clear();
        });

        let error = GenerateError::Unavailable("scripted; retry".to_owned());
        assert_eq!(read_tokens(stream).await, Err(error));
        assert!(
            fixture
                .model
                .edit(0, |script| script.submitted_seeds.is_empty())
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_that_allows_changes_continues_under_the_new_hash_seed() {
    let fixture = Fixture::start(1).await;
    for change in CHANGES {
        let call = fixture.call();
        call.origin.enable_changes(&fixture.capabilities().card);
        let stream = fixture.start_stream(call).await;

        let old_seed = fixture.model.edit(0, |script| {
            change(script);
            resume(script);
            script.submitted_seeds.pop().unwrap()
        });

        assert_eq!(read_tokens(stream).await.unwrap(), OUTPUT[1..]);
        let new_seed = fixture.model.edit(0, |script| script.submitted_seeds.pop());
        assert_ne!(new_seed.unwrap(), old_seed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_with_output_resumes_on_an_unchanged_peer() {
    let fixture = Fixture::start(2).await;
    let stream = fixture.start_stream(fixture.call()).await;

    fixture.model.edit(1 - stream.worker.index, resume);
    fixture.model.edit(stream.worker.index, reload_weights);

    assert_eq!(read_tokens(stream).await.unwrap(), OUTPUT[1..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sub_requests_of_one_response_share_their_weights() {
    let fixture = Fixture::start(1).await;
    for change in CHANGES {
        let call = fixture.call();
        fixture.send(call.clone()).await.unwrap().unwrap();

        fixture
            .model
            .edit(0, |script| script.on_submit = Some(change));

        let result = fixture.send(call).await.unwrap();
        assert!(
            matches!(result, Err(GenerateError::Unavailable(_))),
            "{result:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_and_new_requests_outlast_a_pause_of_the_only_worker() {
    let fixture = Fixture::start(1).await;
    for aborts in [false, true] {
        let stream = tokio::spawn(read_tokens(fixture.start_stream(fixture.call()).await));
        fixture.pause(0).await;
        fixture
            .model
            .edit(0, |script| script.should_interrupt = aborts);

        let call = fixture.call();
        let waiting = fixture.send(call.clone());
        eventually("the request waits", || call.origin.take_pause()).await;
        let client = fixture.gateway.node.client();
        assert!(client.is_ready() && client.models().len() == 1);
        let held = client.model_activator().activate(call.spec.model).await;

        fixture.model.edit(0, resume);
        with_timeout("the end of the gateway's wait", held.unwrap()).await;
        assert_eq!(stream.await.unwrap().unwrap(), OUTPUT[1..]);
        assert_eq!(waiting.await.unwrap().unwrap(), OUTPUT);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_pinned_requests_wait_for_a_paused_worker_and_only_until_it_is_down() {
    let fixture = Fixture::start(2).await;
    fixture.pause(0).await;

    let call = fixture.pinned_call();
    let pinned = fixture.send(call.clone());
    for output in join_all((0..8).map(|_| fixture.send(fixture.call()))).await {
        assert_eq!(output.unwrap().unwrap(), OUTPUT);
    }
    eventually("the request waits", || call.origin.take_pause()).await;

    let expired = UnavailableError::Unhealthy("paused for too long".to_owned());
    fixture
        .model
        .edit(0, |script| script.unavailable = Some(expired));
    assert!(matches!(
        pinned.await.unwrap(),
        Err(GenerateError::Unavailable(_))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_requests_follow_a_replaced_adapter() {
    let fixture = Fixture::with_model(
        TestModel {
            max_num_seqs: 1,
            max_waiting: 1,
            ..TestModel::new()
        },
        1,
    )
    .await;
    fixture.model.edit(0, |script| script.steps_left = Some(0));
    let requests: Vec<_> = (0..6).map(|_| fixture.send(fixture.call())).collect();
    eventually("a queue", || fixture.gateway.node.num_queued() >= 3).await;

    fixture.model.edit(0, |script| {
        replace_adapter(script);
        resume(script);
    });

    for output in join_all(requests).await {
        assert_eq!(output.unwrap().unwrap(), OUTPUT);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_mass_interruptions_use_no_retries_and_blame_nothing() {
    // In all, several times the retry budget's burst and the limit on failovers.
    const NUM_REQUESTS: usize = 60;
    let fixture = Fixture::with_model(
        TestModel {
            max_num_seqs: 256,
            max_waiting: 256,
            ..TestModel::new()
        },
        2,
    )
    .await;
    let wait_for_all_on = async |index| {
        let num_submitted = || {
            fixture
                .model
                .edit(index, |script| script.submitted_seeds.len())
        };
        eventually("all requests are on one worker", || {
            num_submitted() == NUM_REQUESTS
        })
        .await;
    };

    fixture.model.edit(0, |script| script.steps_left = Some(0));
    fixture.model.edit(1, |script| {
        script.steps_left = Some(0);
        script.should_refuse = true;
    });
    let send = |_| {
        let mut call = fixture.call();
        call.spec.prompt.truncate(1);
        fixture.send(call)
    };
    let requests: Vec<_> = (0..NUM_REQUESTS).map(send).collect();

    for index in [0, 1, 0, 1] {
        wait_for_all_on(index).await;
        fixture
            .model
            .edit(1 - index, |script| script.should_refuse = false);
        fixture.model.edit(index, |script| {
            script.submitted_seeds.clear();
            script.should_refuse = true;
            script.should_interrupt = true;
        });
    }

    fixture.model.edit(0, resume);
    for output in join_all(requests).await {
        assert_eq!(output.unwrap().unwrap(), OUTPUT);
    }
    fixture.assert_no_errors_counted().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_request_restarts_only_if_it_cannot_resume() {
    let fixture = Fixture::start(1).await;
    for cannot_resume in [false, true] {
        let mut call = fixture.call();
        call.part.is_buffered = true;
        let stream = fixture.start_stream(call).await;

        fixture.model.edit(0, |script| {
            script.cannot_resume = cannot_resume;
            script.should_interrupt = true;
            resume(script);
        });

        let frames = collect_frames(stream).await.unwrap();
        assert_eq!(frames[0].discarded_tokens, cannot_resume.then_some(1));
        assert_eq!(frames[0].tokens[0].id, OUTPUT[usize::from(!cannot_resume)]);
        let charged: i32 = frames.iter().map(|frame| frame.num_new_tokens()).sum();
        assert_eq!(charged, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_request_with_penalties_keeps_its_output_on_an_in_process_engine() {
    for (architecture, discarded_tokens) in [("simulated", None), ("sglang", Some(1))] {
        let mut model = TestModel::new();
        architecture.clone_into(&mut model.card.architecture);
        let fixture = Fixture::with_model(model, 1).await;

        let mut call = fixture.call();
        call.part.is_buffered = true;
        call.spec.sampling.presence_penalty = 0.5;
        let stream = fixture.start_stream(call).await;

        fixture.model.edit(0, |script| {
            script.should_interrupt = true;
            resume(script);
        });

        let frames = collect_frames(stream).await.unwrap();
        assert_eq!(frames[0].discarded_tokens, discarded_tokens);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_rejected_by_a_draining_worker_waits_for_the_catalog_to_show_its_successor() {
    let fixture = Fixture::start(2).await;
    let workers = fixture.workers.node.workers();
    workers[1].set_suspended(true);
    fixture.model.edit(1, reload_weights);
    fixture.wait_for_weights(1, "w").await;

    // The old worker rejects requests as draining, while its record says that it serves.
    let mut stale = fixture.instance(0);
    stale.labels.insert("record".to_owned(), "stale".to_owned());
    workers[0].set_suspended(true);
    replace_instance(&fixture.workers.mesh, stale);
    eventually("the stale record", || {
        fixture.instance(0).labels.contains_key("record")
    })
    .await;

    let call = fixture.call();
    let waiting = fixture.send(call.clone());
    with_timeout("several rejections", async {
        while !waiting.is_finished() && fixture.count_attempts(call.request).await < 4 {}
    })
    .await;
    workers[1].set_suspended(false);
    workers[0].drain();

    assert_eq!(waiting.await.unwrap().unwrap(), OUTPUT);
    let version = call.origin.weights().map(|weights| weights.version);
    assert_eq!(version, workers[1].state().version());
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_with_output_moves_on_from_an_engine_that_refuses_its_media() {
    let fixture = Fixture::start(2).await;
    let stream = fixture.start_stream(fixture.call()).await;

    for index in 0..2 {
        fixture.model.edit(index, |script| {
            script.error = Some(SequenceError::Media("scripted".to_owned()));
            script.should_interrupt = script.steps_left == Some(0);
            resume(script);
        });
    }

    assert_eq!(read_tokens(stream).await.unwrap(), OUTPUT[1..]);
    fixture.assert_no_errors_counted().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn media_avoids_a_worker_without_the_token_endpoint() {
    let fixture = Fixture::start(2).await;
    fixture.model.edit(0, |script| {
        script.identity.lacks_token_media = true;
        script.error = Some(SequenceError::Media("scripted".to_owned()));
    });
    fixture
        .wait_for_status(0, |status| status.lacks_token_media)
        .await;

    let send_image = |mut call: GenerateCall| {
        call.spec.media = vec![MediaItem {
            media: Media {
                modality: Modality::Image,
                url: "data:,a".into(),
                digest: MediaDigest(0),
            },
            placeholder: 9,
            span: 2..10,
        }];
        fixture.send(call)
    };
    for tokens in join_all((0..8).map(|_| send_image(fixture.call()))).await {
        assert_eq!(tokens.unwrap().unwrap(), OUTPUT);
    }

    let pinned = send_image(fixture.pinned_call()).await.unwrap();
    assert!(
        matches!(pinned, Err(GenerateError::Invalid { param: None, .. })),
        "{pinned:?}"
    );
}

fn update_weights(script: &mut Script) {
    reload_weights(script);
    script.weights_version += 1;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_follows_an_update_only_until_it_has_named_its_weights() {
    let fixture = Fixture::start(1).await;
    for is_announced in [false, true] {
        fixture
            .model
            .edit(0, |script| script.on_submit = Some(update_weights));
        let call = fixture.call();
        let origin = call.origin.clone();
        let stream = fixture.gateway.node.client().generate(call).await.unwrap();

        if is_announced {
            assert_eq!(origin.announce(), Some(1));
            let result = read_tokens(stream).await;
            assert!(
                matches!(result, Err(GenerateError::Unavailable(_))),
                "{result:?}"
            );
        } else {
            assert_eq!(read_tokens(stream).await.unwrap(), OUTPUT);
            assert_eq!(origin.announce(), Some(1));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_waits_for_a_paused_worker_rather_than_use_older_weights() {
    let fixture = Fixture::start(2).await;
    fixture.model.edit(1, update_weights);
    let client = fixture.gateway.node.client();
    eventually("both versions", || client.catalog().models.len() == 2).await;
    fixture.pause(1).await;

    let mut call = fixture.call();
    call.constraints.min_weights_version = 1;
    let waiting = fixture.send(call.clone());
    eventually("the request waits", || call.origin.take_pause()).await;
    fixture.model.edit(1, resume);

    assert_eq!(waiting.await.unwrap().unwrap(), OUTPUT);
    assert_eq!(call.origin.announce(), Some(1));
}
