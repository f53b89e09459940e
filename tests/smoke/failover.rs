//! Failover: streams of a killed worker continue on another worker with identical output.

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, NO_MECHANISMS, Node, SseStream, WAIT_TIMEOUT, chat_request,
    fixed_length_request, held_request, model_path, wait_until,
};

#[derive(Debug, Default, Clone, PartialEq)]
struct ChoiceOutput {
    text: String,
    /// Token bytes from the logprobs; empty unless logprobs were requested.
    tokens: Vec<String>,
    finish: Option<String>,
}

#[derive(Debug, Default)]
struct RecordedStream {
    choices: Vec<ChoiceOutput>,
    usage: Value,
    error: Option<Value>,
}

impl RecordedStream {
    /// Reads the whole stream, publishing progress in `chunk_count`.
    async fn record(mut events: SseStream, chunk_count: watch::Sender<usize>) -> Self {
        let mut recording = Self::default();
        while let Some(data) = events.next().await {
            let Ok(event) = serde_json::from_str::<Value>(&data) else {
                continue;
            };

            recording.error = recording.error.or_else(|| event.get("error").cloned());
            if event["usage"].is_object() {
                recording.usage = event["usage"]["completion_tokens"].clone();
            }

            for choice in event["choices"].as_array().into_iter().flatten() {
                let index = choice["index"].as_u64().unwrap() as usize;
                recording.choices.resize_with(
                    recording.choices.len().max(index + 1),
                    ChoiceOutput::default,
                );
                let output = &mut recording.choices[index];
                output.text += choice["delta"]["content"].as_str().unwrap_or_default();
                let tokens = choice["logprobs"]["content"]
                    .as_array()
                    .into_iter()
                    .flatten();
                output
                    .tokens
                    .extend(tokens.map(|token| token["bytes"].to_string()));
                output.finish = choice["finish_reason"]
                    .as_str()
                    .map(str::to_owned)
                    .or(output.finish.take());

                if !choice["delta"]["content"]
                    .as_str()
                    .unwrap_or_default()
                    .is_empty()
                {
                    chunk_count.send_modify(|count| *count += 1);
                }
            }
        }

        recording
    }
}

/// Streams all requests concurrently and kills `victim`, if any, once each has produced the given
/// number of chunks.
#[expect(
    clippy::disallowed_methods,
    reason = "all reader tasks are joined before returning"
)]
async fn run_streams(
    gateway: &Node,
    bodies: &[Value],
    victim: Option<(&mut Node, usize)>,
) -> Vec<RecordedStream> {
    let mut readers = Vec::new();
    for body in bodies {
        let events = gateway.stream(body).await;
        let (sender, chunk_count) = watch::channel(0);
        readers.push((
            chunk_count,
            tokio::spawn(RecordedStream::record(events, sender)),
        ));
    }

    if let Some((victim, min_chunks)) = victim {
        // A fast machine could finish the streams between two polls.
        for (chunk_count, _) in &mut readers {
            let has_started = chunk_count.wait_for(|count| *count >= min_chunks);
            drop(has_started.await.expect("the stream ended early"));
        }

        let running = victim.metric("starling_worker_sequences_running", "").await;
        let expected: u64 = bodies
            .iter()
            .map(|body| body["n"].as_u64().unwrap_or(1))
            .sum();
        assert_eq!(
            running, expected as f64,
            "all sequences should run on the worker to be killed"
        );

        victim.child.kill().await.unwrap();
    }

    let finish = async |(_, task): (_, JoinHandle<_>)| task.await.unwrap();
    join_all(readers.into_iter().map(finish)).await
}

fn assert_same_outputs(interrupted: &[RecordedStream], baseline: &[RecordedStream]) {
    for (index, (interrupted, baseline)) in interrupted.iter().zip(baseline).enumerate() {
        assert!(
            interrupted.error.is_none() && baseline.error.is_none(),
            "request {index}: {interrupted:?}"
        );
        assert_eq!(interrupted.choices, baseline.choices, "request {index}");
        assert_eq!(interrupted.usage, baseline.usage, "request {index}");
        assert!(
            interrupted
                .choices
                .iter()
                .all(|output| output.finish.is_some()),
            "request {index}: {interrupted:?}"
        );
    }
}

/// Sets the role of a node's first worker and waits until `observer` sees it.
async fn set_worker_role(cluster: &Cluster, name: &str, role: &str, observer: &Node) {
    let worker = format!("{name}/0");
    let key = cluster.key_path();
    let node_args = [
        "--node",
        &observer.address,
        "--key-file",
        key.to_str().unwrap(),
    ];

    let output = cluster
        .run(&[&["workers", "role", &worker, role], &node_args[..]].concat())
        .await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let role_visible = async || {
        let rows = cluster.inspect("instances", observer).await;
        let mut rows = rows.as_array().into_iter().flatten();
        rows.any(|row| {
            row["node"] == name && row["kind"] == "worker" && row["status"]["role"] == role
        })
    };
    wait_until("the role change propagates", WAIT_TIMEOUT, role_visible).await;
}

/// Returns requests whose output depends on sampler state that a failover must restore: penalties,
/// `min_tokens` and the RNG position.
fn stateful_sampling_requests(model: &str) -> Vec<Value> {
    let merge = |mut body: Value, extra: Value| {
        body.as_object_mut()
            .unwrap()
            .extend(extra.as_object().unwrap().clone());
        body["stream_options"] = json!({"include_usage": true});
        body
    };

    let sampling = json!({"temperature": 0.9, "top_p": 0.95, "seed": 7, "n": 3});
    let penalties = json!({"presence_penalty": 0.7, "frequency_penalty": 0.5});
    let repetition = json!({"temperature": 1.0, "seed": 3, "repetition_penalty": 1.1});

    vec![
        merge(
            merge(
                fixed_length_request(model, "Describe the sea.", 50),
                sampling,
            ),
            penalties,
        ),
        merge(
            chat_request(model, "Answer with yes.", 60),
            json!({"min_tokens": 40}),
        ),
        merge(
            fixed_length_request(
                model,
                "Write this again and again: ありがとう 😀🎉 Привет, мир",
                60,
            ),
            repetition,
        ),
        merge(
            fixed_length_request(model, "Name ten animals.", 50),
            json!({"logprobs": true, "frequency_penalty": 1.0}),
        ),
    ]
}

/// Returns a substring that first occurs in the second half of `text`.
fn late_stop_string(text: &str) -> String {
    let starts = text
        .char_indices()
        .map(|(index, _)| index)
        .skip(text.chars().count() / 2);
    let mut candidates =
        starts.map(|index| (index, text[index..].chars().take(14).collect::<String>()));
    candidates
        .find(|(index, candidate)| text.find(candidate) == Some(*index))
        .expect("the second half should contain a new substring")
        .1
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_of_a_killed_worker_continues_with_identical_output() {
    let cluster = Cluster::new().await;
    let gateway = cluster
        .up("gw", &["--role", "router,gateway", NO_MECHANISMS])
        .await;
    let victim = cluster
        .join("w1", &[&gateway.address], &[HOLD_REQUESTS])
        .await;
    gateway.wait_for_status("/health", 200).await;

    let request = held_request(&victim.model, "a story");
    let mut stream = gateway.stream(&request).await;
    let first = stream.first_text().await;
    let _standby = cluster.join("w2", &[&gateway.address], &[]).await;
    wait_until("the standby is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w2", &gateway).await == 1
    })
    .await;

    victim.signal("KILL").await;

    let rest = stream.read_to_end().await;
    assert!(rest.done && rest.error.is_none(), "{rest:?}");
    assert!(gateway.metric("starling_gateway_failovers_total", "").await > 0.0);
    let undisturbed = gateway.stream(&request).await.read_to_end().await;
    assert_eq!(first + &rest.text, undisturbed.text);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the default model"]
async fn real_model_failover_preserves_output_with_greedy_and_stateful_sampling() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let path = model_path();
    let engine_args = [
        "--engine",
        "embedded",
        "--model",
        path.to_str().unwrap(),
        "--threads",
        "1",
        "--kv-cache-memory-mib",
        "128",
    ];
    let args = [&engine_args[..], &["--http", "127.0.0.1:0"]].concat();
    // Prefill workers decode only as a last resort, so all requests start on w1.
    let standby_args = [&args[..], &["--worker-role", "prefill"]].concat();
    let mut w1 = cluster.join("w1", &[&gateway.address], &args).await;
    let mut w2 = cluster.join("w2", &[&gateway.address], &standby_args).await;
    let _w3 = cluster.join("w3", &[&gateway.address], &standby_args).await;
    let model = w1.model.clone();
    for name in ["w1", "w2", "w3"] {
        wait_until("the worker is serving", WAIT_TIMEOUT, async || {
            cluster.serving_workers(name, &gateway).await == 1
        })
        .await;
    }

    let stories: Vec<Value> = (0..8)
        .map(|n| fixed_length_request(&model, &format!("{n}: tell me a long story"), 80))
        .collect();
    let interrupted = run_streams(&gateway, &stories, Some((&mut w1, 6))).await;
    let baseline = run_streams(&gateway, &stories, None).await;
    assert_same_outputs(&interrupted, &baseline);

    set_worker_role(&cluster, "w2", "both", &gateway).await;
    let mut bodies = stateful_sampling_requests(&model);
    let stop = late_stop_string(&baseline[0].choices[0].text);
    let mut request_with_stop = stories[0].clone();
    request_with_stop["stop"] = json!([stop, "never said by anyone"]);
    bodies.push(request_with_stop);
    let baseline = run_streams(&gateway, &bodies, None).await;
    assert_eq!(
        baseline[4].choices[0].finish.as_deref(),
        Some("stop"),
        "{baseline:?}"
    );
    let interrupted = run_streams(&gateway, &bodies, Some((&mut w2, 10))).await;
    assert_same_outputs(&interrupted, &baseline);
    assert!(
        interrupted[2].choices[0]
            .text
            .chars()
            .any(|character| character.len_utf8() > 2),
        "{:?}",
        interrupted[2].choices[0].text
    );
}
