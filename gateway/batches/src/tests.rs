//! Runs of a batch against a store in memory, with a scripted gateway and a paused clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_sdk::StateStore;
use starling_sdk::object_store::memory::InMemory;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::*;
use crate::batch::{ResultFiles, is_behind_schedule};
use crate::content::{CHUNK_BYTES, Content, ContentWriter};
use crate::host::Host;
use crate::run::{Checkpoint, Control, Run};

pub(crate) fn new_id() -> Id {
    Id::new("1".parse().unwrap())
}

/// Decides the outcome from a line's prompt and the number of the attempt, counted over all lines.
type Script = dyn Fn(&str, usize) -> Scripted + Send + Sync;

enum Scripted {
    After(Duration),
    Invalid,
    NoWorker,
    WorkerLost,
}

struct Gateway {
    script: Box<Script>,
    num_attempts: AtomicUsize,
}

impl LineExecutor for Gateway {
    fn may_serve(&self, _: &Submitter, model: &str) -> bool {
        model == "m"
    }

    fn execute(&self, request: LineRequest) -> BoxFuture<'static, LineResponse> {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let attempt = self.num_attempts.fetch_add(1, Ordering::SeqCst);
        let scripted = (self.script)(body["prompt"].as_str().unwrap(), attempt);

        Box::pin(async move {
            if !matches!(scripted, Scripted::NoWorker) {
                request.until_routed.release();
            }
            let status = match scripted {
                Scripted::After(delay) => {
                    sleep(delay).await;
                    200
                }
                Scripted::Invalid => 400,
                Scripted::NoWorker => 503,
                Scripted::WorkerLost => 502,
            };
            let document = json!({"echo": body["prompt"], "usage": {"prompt_tokens": 2, "completion_tokens": 3}});
            LineResponse {
                status,
                request_id: "r".to_owned(),
                body: format!("{document:#}").into(),
                transient_error: (status >= 500).then(|| "no worker".to_owned()),
            }
        })
    }
}

struct Fixture {
    store: StateStore,
    host: Arc<Host>,
    gateway: Arc<Gateway>,
    batch: Arc<Mutex<Batch>>,
    _executor: ExecutorGuard,
}

impl Fixture {
    /// Line `n` has `n` as its ID and its prompt.
    async fn new(
        model: &str,
        num_lines: usize,
        script: impl Fn(&str, usize) -> Scripted + Send + Sync + 'static,
    ) -> Self {
        let store = StateStore::new(Arc::new(InMemory::new())).await.unwrap();
        let mut input = ContentWriter::new(store.clone(), Content::empty("input".to_owned()));
        for n in (0..num_lines).map(|n| n.to_string()) {
            let body = json!({"model": model, "prompt": n});
            let line =
                json!({"custom_id": n, "method": "POST", "url": "/v1/completions", "body": body});
            input.push(format!("{line}\n").as_bytes());
        }

        let host = Host::new(Limits {
            tenant_bytes: u64::MAX,
            max_running_lines: 50,
            bytes_per_running_line: 1 << 10,
            max_line_bytes: 1 << 10,
        });
        let gateway = Arc::new(Gateway {
            script: Box::new(script),
            num_attempts: AtomicUsize::new(0),
        });
        let spec = BatchSpec {
            id: new_id(),
            submitter: Submitter::default(),
            endpoint: Endpoint::Completions,
            input_file: new_id(),
            metadata: None,
            output_lifetime_secs: 0,
            input: input.flush().await.unwrap(),
        };
        Self {
            _executor: host.set_executor(gateway.clone()),
            batch: Arc::new(Mutex::new(Batch::new(spec))),
            store,
            host,
            gateway,
        }
    }

    /// Runs from the last checkpoint. The new checkpoints count only if `is_current`.
    fn run(
        &self,
        stop: watch::Receiver<Control>,
        is_current: bool,
    ) -> impl Future<Output = ()> + use<> {
        let batch = self.batch.clone();
        let save = move |checkpoint: Checkpoint| {
            let mut batch = batch.lock();
            if is_current {
                batch.record(checkpoint.progress, 0);
            }
            if is_current && checkpoint.is_last {
                let [output, errors] = [new_id(), new_id()];
                batch.finalize(ResultFiles { output, errors }, 0);
                batch.end(0);
            }
            Ok(())
        };
        let batch = self.batch.lock();
        Run::new(
            self.host.clone(),
            self.store.clone(),
            &batch,
            Box::new(save),
        )
        .complete(stop)
    }

    /// Runs for `time`, and is then cut off as by a crash.
    async fn run_for(&self, time: Duration) {
        timeout(time, self.run(never_stopped(), true)).await.ok();
    }

    /// Returns the lines of the output file and of the error file.
    async fn results(&self) -> [Vec<Value>; 2] {
        let progress = self.batch.lock().progress.clone();
        let mut files = [Vec::new(), Vec::new()];
        for (lines, content) in files.iter_mut().zip([progress.output, progress.errors]) {
            let text = String::from_utf8(read(&self.store, &content).await).unwrap();
            lines.extend(
                text.lines()
                    .map(|line| serde_json::from_str::<Value>(line).unwrap()),
            );
        }
        files
    }

    fn status(&self) -> Status {
        self.batch.lock().status
    }
}

fn never_stopped() -> watch::Receiver<Control> {
    watch::channel(Control::default()).1
}

async fn read(store: &StateStore, content: &Content) -> Vec<u8> {
    let mut bytes = Vec::new();
    for index in 0..content.num_chunks() {
        bytes.extend(content.read(store, index).await.unwrap());
    }
    assert_eq!(bytes.len() as u64, content.num_bytes);
    bytes
}

fn sorted_ids<'a>(lines: impl IntoIterator<Item = &'a Value>) -> Vec<usize> {
    let ids = lines
        .into_iter()
        .map(|line| line["custom_id"].as_str().unwrap().parse().unwrap());
    let mut ids = Vec::from_iter(ids);
    ids.sort_unstable();
    ids
}

const fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

#[tokio::test(start_paused = true)]
async fn each_line_has_one_result_after_crashes_and_beside_a_replaced_run() {
    let fixture = Fixture::new("m", 1_000, |prompt, attempt| match prompt.ends_with('7') {
        true => Scripted::Invalid,
        false => Scripted::After(ms(100 + attempt as u64 * 37 % 900)),
    })
    .await;

    let mut num_crashes = 0;
    while !fixture.status().has_ended() {
        let mut replaced = JoinSet::new();
        replaced.spawn(fixture.run(never_stopped(), false));
        fixture.run_for(ms(1_300 + num_crashes * 311 % 2_000)).await;
        num_crashes += 1;
    }

    let [output, errors] = fixture.results().await;
    assert!(num_crashes > 3, "{num_crashes}");
    assert_eq!(sorted_ids(&errors), Vec::from_iter((7..1_000).step_by(10)));
    assert_eq!(
        sorted_ids(output.iter().chain(&errors)),
        Vec::from_iter(0..1_000)
    );
    assert!(
        output
            .iter()
            .all(|line| line["response"]["body"]["echo"] == line["custom_id"])
    );

    let batch = fixture.batch.lock();
    let Progress {
        completed,
        failed,
        usage,
        ..
    } = batch.progress;
    assert_eq!(
        (batch.status, completed, failed),
        (Status::Completed, 900, 100)
    );
    assert_eq!((usage.input_tokens, usage.output_tokens), (1_800, 2_700));
}

#[tokio::test(start_paused = true)]
async fn outage_fails_no_line_and_retries_only_a_few() {
    let fixture = Fixture::new("m", 1_000, |prompt, attempt| match attempt < 3_000 {
        true => {
            assert!(prompt.parse::<usize>().unwrap() < 32);
            Scripted::NoWorker
        }
        false => Scripted::After(ms(1)),
    })
    .await;

    fixture.run_for(ms(60_000)).await;
    assert_eq!(
        fixture.batch.lock().progress.delay.as_deref(),
        Some("no worker")
    );

    fixture.run(never_stopped(), true).await;
    let progress = fixture.batch.lock().progress.clone();
    assert_eq!(
        (progress.completed, progress.failed, progress.delay),
        (1_000, 0, None)
    );
}

#[tokio::test(start_paused = true)]
async fn line_that_keeps_losing_its_worker_fails_after_five_attempts() {
    let fixture = Fixture::new("m", 1, |_, _| Scripted::WorkerLost).await;
    fixture.run(never_stopped(), true).await;

    let [_, errors] = fixture.results().await;
    assert_eq!(errors[0]["response"]["status_code"], 502);
    assert_eq!(fixture.gateway.num_attempts.load(Ordering::SeqCst), 5);
}

#[tokio::test(start_paused = true)]
async fn stopped_batch_keeps_its_results_and_gives_the_other_lines_an_error() {
    for (status, code) in [
        (Status::Cancelled, "batch_cancelled"),
        (Status::Expired, "batch_expired"),
    ] {
        let delay =
            |_: &str, attempt| Scripted::After(ms(if attempt < 30 { 1_200 } else { 1 << 30 }));
        let fixture = Fixture::new("m", 200, delay).await;
        let (stop, stopped) = watch::channel(Control::default());
        let mut running = JoinSet::new();
        running.spawn(fixture.run(stopped, true));

        // The results are newer than the last checkpoint.
        sleep(ms(1_500)).await;
        let reason = {
            let mut batch = fixture.batch.lock();
            let expires_at = batch.spec.expires_at();
            batch.expire_if_due(expires_at - u64::from(status == Status::Cancelled));
            assert_eq!(batch.cancel(0), status == Status::Cancelled);
            batch.stop
        };
        stop.send_modify(|control| control.stop = reason);
        running.join_all().await;

        let [output, errors] = fixture.results().await;
        assert_eq!((fixture.status(), output.len()), (status, 30));
        assert_eq!(
            sorted_ids(output.iter().chain(&errors)),
            Vec::from_iter(0..200)
        );
        assert!(errors.iter().all(|line| line["error"]["code"] == code));
    }
}

#[tokio::test(start_paused = true)]
async fn batch_pauses_while_its_tenant_lacks_space() {
    let fixture = Fixture::new("m", 10, |_, _| Scripted::After(ms(1))).await;
    let (control, controlled) = watch::channel(Control {
        stop: None,
        lacks_space: true,
    });
    let mut running = JoinSet::new();
    running.spawn(fixture.run(controlled, true));

    sleep(ms(60_000)).await;
    let progress = fixture.batch.lock().progress.clone();
    assert_eq!((progress.total, progress.completed), (10, 0));
    assert!(progress.delay.unwrap().contains("--batch-store-size"));

    control.send_replace(Control::default());
    running.join_all().await;
    assert_eq!(fixture.batch.lock().progress.completed, 10);
}

#[tokio::test(start_paused = true)]
async fn batch_for_an_unknown_model_fails_before_any_line_runs() {
    let fixture = Fixture::new("other", 3, |_, _| Scripted::Invalid).await;
    fixture.run(never_stopped(), true).await;

    let batch = fixture.batch.lock();
    assert_eq!(
        (batch.status, &*batch.progress.input_errors[0].code),
        (Status::Failed, "model_not_found")
    );
    assert_eq!(fixture.gateway.num_attempts.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn batch_is_behind_schedule_only_in_the_second_half_of_its_window() {
    let fixture = Fixture::new("m", 0, |_, _| Scripted::Invalid).await;
    let Batch {
        spec, mut progress, ..
    } = fixture.batch.lock().clone();
    progress.total = 240;

    for (hours, num_done, is_behind) in [
        (11, 0, false),
        (12, 119, true),
        (12, 120, false),
        (23, 229, true),
    ] {
        progress.completed = num_done;
        let now = spec.id.created_at() + hours * 3_600;
        assert_eq!(
            is_behind_schedule(&spec, &progress, now),
            is_behind,
            "{hours} {num_done}"
        );
    }
}

#[tokio::test]
async fn content_reads_back_across_chunks_and_is_removed_whole() {
    let store = StateStore::new(Arc::new(InMemory::new())).await.unwrap();
    let bytes = Vec::from_iter((0..2 * CHUNK_BYTES + 5).map(|n| (n % 251) as u8));
    let mut content = Content::empty("file".to_owned());
    for part in bytes.chunks(CHUNK_BYTES + 3) {
        let mut writer = ContentWriter::new(store.clone(), content);
        writer.push(part);
        content = writer.flush().await.unwrap();
    }
    assert!(read(&store, &content).await == bytes);

    content.remove(&store).await.unwrap();
    for index in 0..content.num_chunks() {
        assert!(content.read(&store, index).await.is_err());
    }
}

#[test]
fn states_of_format_1_open_whole() {
    let sample = starling_golden::stored_sample("batches", 1);
    let read = |name| std::fs::read(sample.path().join(name)).unwrap();
    let batch: Batch = starling_codec::decode(&read("batch")).unwrap();
    let entries: inventory::Entries = starling_codec::decode(&read("inventory")).unwrap();

    // A field that was skipped or changed would be encoded differently.
    assert_eq!(rmp_serde::to_vec_named(&batch).unwrap(), read("batch"));
    assert_eq!(
        rmp_serde::to_vec_named(&entries).unwrap(),
        read("inventory")
    );
    assert_eq!(
        (batch.status, batch.progress.completed),
        (Status::Cancelling, 2)
    );
    assert!(batch.progress.done.contains(64) && !batch.progress.done.contains(1));
    assert_eq!(batch.progress.output.num_chunks(), 3);
}
