//! Cluster key rotation under load, and exclusion of nodes that have only the old key.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use serde_json::Value;

use crate::support::harness::{
    Cluster, Node, StartingNode, WAIT_TIMEOUT, fixed_length_request, wait_until,
};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::observer::wait_until_ok;

/// A copy of the cluster's key file, as on another machine.
fn copy_key_file(cluster: &Cluster, name: &str) -> PathBuf {
    // `fs::copy` preserves the file mode.
    let to = cluster.path().join(format!("{name}.key"));
    std::fs::copy(cluster.key_path(), &to).unwrap();
    to
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs `starling keys` against a node. Returns the exit code, JSON output and stderr.
async fn run_keys_command(
    cluster: &Cluster,
    node: &Node,
    key: &Path,
    args: &[&str],
) -> (i32, Value, String) {
    let mut command = vec!["keys"];
    command.extend(args);
    command.extend([
        "--json",
        "--node",
        &node.address,
        "--key-file",
        path_str(key),
    ]);
    let out = cluster.run(&command).await;
    let error = String::from_utf8_lossy(&out.stderr).into_owned();
    (
        out.status.code().unwrap(),
        serde_json::from_slice(&out.stdout).unwrap_or_default(),
        error,
    )
}

/// Runs one rotation step, asserts that every node applied it and returns the key ID.
async fn run_rotation_step(
    cluster: &Cluster,
    node: &Node,
    key: &Path,
    args: &[&str],
    names: &[&str],
) -> String {
    let (code, report, error) = run_keys_command(cluster, node, key, args).await;
    assert_eq!(code, 0, "{args:?}: {report}\n{error}\n{}", node.log_tail());
    let rows = report["nodes"].as_array().unwrap();
    let results: Vec<_> = rows
        .iter()
        .map(|row| {
            (
                row["node"].as_str().unwrap(),
                row["result"].as_str().unwrap(),
            )
        })
        .collect();
    let expected: Vec<_> = names.iter().map(|name| (*name, "ok")).collect();
    assert_eq!(results, expected, "{args:?}");
    report["key"].as_str().unwrap().to_owned()
}

async fn primary_key_id(cluster: &Cluster, node: &Node, key: &Path) -> String {
    let (code, report, error) = run_keys_command(cluster, node, key, &["list"]).await;
    assert_eq!(code, 0, "{error}");
    report["nodes"][0]["primary"].as_str().unwrap().to_owned()
}

/// Closed-loop streaming clients that run until stopped.
struct BackgroundLoad {
    stopped: Arc<AtomicBool>,
    completed: Arc<AtomicU32>,
    clients: tokio::task::JoinSet<Vec<String>>,
}

impl BackgroundLoad {
    fn start(gateway: &Node, model: &str) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let completed = Arc::new(AtomicU32::new(0));
        let mut clients = tokio::task::JoinSet::new();
        let url = gateway.url("/v1/chat/completions");

        for client_index in 0..3 {
            let stopped = stopped.clone();
            let completed = completed.clone();
            let url = url.clone();
            let model = model.to_owned();

            clients.spawn(async move {
                let mut failures = Vec::new();
                let mut number = 0;
                while !stopped.load(Ordering::Relaxed) {
                    number += 1;
                    let body = fixed_length_request(
                        &model,
                        &format!("{client_index} {number} tell me of the cormorant"),
                        64,
                    );
                    let output = crate::support::harness::open_stream(&url, &body)
                        .await
                        .read_to_end()
                        .await;
                    if output.error.is_some()
                        || !output.done
                        || output.finish_reason.as_deref() != Some("length")
                    {
                        failures.push(format!("{output:?}"));
                    }
                    completed.fetch_add(1, Ordering::Relaxed);
                }
                failures
            });
        }

        Self {
            stopped,
            completed,
            clients,
        }
    }

    async fn wait_for_progress(&self) {
        let expected = self.completed.load(Ordering::Relaxed) + 4;
        let progressed = async || self.completed.load(Ordering::Relaxed) >= expected;
        wait_until("more requests complete", WAIT_TIMEOUT, progressed).await;
    }

    /// Returns the number of completed requests and the failures.
    async fn stop(self) -> (u32, Vec<String>) {
        self.stopped.store(true, Ordering::Relaxed);
        let failures = self.clients.join_all().await.concat();
        (self.completed.load(Ordering::Relaxed), failures)
    }
}

/// Asserts that a node with the old key exits, names the reason and learns no member names.
async fn assert_excluded(stale_node: StartingNode, names: &[&str]) {
    let (code, log) = stale_node.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1), "{log}");
    assert!(log.contains("accepts none of this node's keys"), "{log}");
    assert!(!names.iter().any(|name| log.contains(name)), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_under_load_fails_no_request_and_revokes_old_key() {
    let cluster = Cluster::new().await;
    let old_key = copy_key_file(&cluster, "old");
    let w1_key = copy_key_file(&cluster, "egret");
    let w2_key = copy_key_file(&cluster, "stork");
    let gateway = cluster.up("heron", &["--role", "router,gateway"]).await;
    let w1 = cluster
        .join(
            "egret",
            &[&gateway.address],
            &["--key-file", path_str(&w1_key)],
        )
        .await;
    let w2 = cluster
        .join(
            "stork",
            &[&gateway.address],
            &["--key-file", path_str(&w2_key)],
        )
        .await;
    let names = ["egret", "heron", "stork"];
    let nodes = [&gateway, &w1, &w2];
    let both_serving = async |cluster: &Cluster| {
        cluster.serving_workers("egret", &gateway).await
            + cluster.serving_workers("stork", &gateway).await
            == 2
    };
    wait_until("both workers are serving", WAIT_TIMEOUT, async || {
        both_serving(&cluster).await
    })
    .await;
    let old_key_id = primary_key_id(&cluster, &w1, &w1_key).await;
    let traffic = BackgroundLoad::start(&gateway, &w1.model);
    traffic.wait_for_progress().await;

    let (code, _, error) = run_keys_command(&cluster, &w1, &w1_key, &["use", "00000000"]).await;
    assert!(
        code == 1 && error.contains("not in the ring"),
        "{code} {error}"
    );
    let (code, _, error) = run_keys_command(&cluster, &w1, &w1_key, &["remove", "first"]).await;
    assert!(
        code == 2 && error.contains("8 hex digits"),
        "{code} {error}"
    );
    let (code, _, error) = run_keys_command(&cluster, &w1, &w1_key, &["remove", &old_key_id]).await;
    assert!(
        code == 1 && error.contains("is the one in use"),
        "{code} {error}"
    );

    // Run each step against a different node, with that node's key file.
    let new_key_id = run_rotation_step(&cluster, &w1, &w1_key, &["add"], &names).await;
    traffic.wait_for_progress().await;
    assert_eq!(
        primary_key_id(&cluster, &gateway, &cluster.key_path()).await,
        old_key_id
    );
    run_rotation_step(&cluster, &w2, &w2_key, &["use", &new_key_id], &names).await;
    traffic.wait_for_progress().await;
    assert_eq!(
        primary_key_id(&cluster, &gateway, &cluster.key_path()).await,
        new_key_id
    );
    run_rotation_step(
        &cluster,
        &gateway,
        &cluster.key_path(),
        &["remove", &old_key_id],
        &names,
    )
    .await;
    traffic.wait_for_progress().await;
    let (completed, failures) = traffic.stop().await;
    eprintln!("{completed} requests were streamed during the rotation");
    assert_eq!(failures, [""; 0], "no request should fail");
    for node in nodes {
        let members = alive_node_names(&cluster, node).await;
        assert_eq!(members, names, "{} should see all members", node.name);
    }
    for file in [&w1_key, &w2_key, &cluster.key_path()] {
        let contents = std::fs::read_to_string(file).unwrap();
        assert!(
            contents.starts_with("starling cluster key ring v1\nversion 3\n")
                && contents.lines().count() == 3
        );
        assert_eq!(
            std::os::unix::fs::PermissionsExt::mode(
                &std::fs::metadata(file).unwrap().permissions()
            ) & 0o777,
            0o600
        );
    }

    // The old key is rejected for both CLI clients and nodes.
    let (code, _, error) = run_keys_command(&cluster, &gateway, &old_key, &["list"]).await;
    assert!(
        code == 3 && error.contains("none of this node's cluster keys"),
        "{code} {error}"
    );
    let seeds = [gateway.address.as_str(), &w1.address];
    let args = ["--key-file", path_str(&old_key)];
    let stale_node = cluster.launch("late", &[&["join"], &seeds[..]].concat(), &args);
    assert_excluded(stale_node, &names).await;
    for node in nodes {
        assert_eq!(alive_node_names(&cluster, node).await, names);
    }

    // A restarted node rejoins with its persisted key ring.
    let mut w2 = w2;
    w2.signal("TERM").await;
    tokio::time::timeout(WAIT_TIMEOUT, w2.child.wait())
        .await
        .expect("the process should exit")
        .unwrap();
    let _w2 = cluster
        .join(
            "stork",
            &[&gateway.address],
            &["--key-file", path_str(&w2_key)],
        )
        .await;
    wait_until("both workers serve again", WAIT_TIMEOUT, async || {
        both_serving(&cluster).await
    })
    .await;
}

async fn alive_node_names(cluster: &Cluster, node: &Node) -> Vec<String> {
    let rows = cluster.inspect("nodes", node).await;
    let alive = rows
        .as_array()
        .into_iter()
        .flatten()
        .filter(|row| row["state"] == "alive");
    alive
        .filter_map(|row| row["name"].as_str().map(str::to_owned))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_leaks_no_names_or_keys_on_the_wire() {
    let net = NetworkCluster::new(3).await;
    net.fabric.with_state(|state| state.capture = true);
    let old_key = copy_key_file(&net.cluster, "old");
    let egret_key = copy_key_file(&net.cluster, "egret");

    let heron = net
        .start(0, "heron-gateway", &[], &["--role", "router,gateway"])
        .await;
    let args = [
        "--served-model-name",
        "ibis-model",
        "--key-file",
        path_str(&egret_key),
    ];
    let egret = net.start(1, "egret-worker", &[0], &args).await;

    let names = ["egret-worker", "heron-gateway"];
    let nodes = [&heron, &egret];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&nodes, &names)
    })
    .await;
    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&nodes, 6)
    })
    .await;

    let run = async |args: &[&str]| {
        let mut command = vec!["keys"];
        command.extend(args);
        let key = net.cluster.key_path();
        command.extend([
            "--json",
            "--node",
            &heron.address,
            "--key-file",
            path_str(&key),
        ]);
        let out = net.run(1, &command).await;
        assert!(
            out.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        let report: Value = serde_json::from_slice(&out.stdout).unwrap();
        report["key"].as_str().unwrap().to_owned()
    };

    let list = net
        .run(
            1,
            &[
                "keys",
                "list",
                "--json",
                "--node",
                &heron.address,
                "--key-file",
                path_str(&old_key),
            ],
        )
        .await;
    let list: Value = serde_json::from_slice(&list.stdout).unwrap();
    let old_key_id = list["nodes"][0]["primary"].as_str().unwrap().to_owned();

    let watch = net.observer.watch(&nodes, &names);
    let new_key_id = run(&["add"]).await;
    let ring = std::fs::read_to_string(&egret_key).unwrap();
    run(&["use", &new_key_id]).await;
    run(&["remove", &old_key_id]).await;

    let (status, body) = heron
        .chat(&crate::support::harness::chat_request(
            "ibis-model",
            "the secret cormorant",
            8,
        ))
        .await;
    assert_eq!(status, 200, "{body}");

    let args = ["--key-file", path_str(&old_key)];
    assert_excluded(net.launch(2, "bittern-late", &[0, 1], &args), &names).await;

    assert_eq!(watch.finish().await, [], "all members should stay alive");
    wait_until_ok("membership is unchanged", WAIT_TIMEOUT, || {
        net.observer.check_membership(&nodes, &names)
    })
    .await;

    let stats = net.finish();
    assert!(
        stats.captured.len() > 30_000,
        "only {} bytes were captured",
        stats.captured.len()
    );

    let was_captured = |needle: &[u8]| {
        stats
            .captured
            .windows(needle.len())
            .any(|window| window == needle)
    };
    assert!(
        was_captured(b"starling-link/1"),
        "the capture should contain the plaintext preamble"
    );

    for secret in [
        "heron",
        "egret",
        "ibis-model",
        "bittern",
        "cormorant",
        "worker-0",
        "gateway",
    ] {
        assert!(
            !was_captured(secret.as_bytes()),
            "{secret} can be read on the wire"
        );
    }

    for digits in ring
        .lines()
        .filter_map(|line| line.split(' ').next_back())
        .filter(|field| field.len() == 64)
    {
        let pairs = digits
            .as_bytes()
            .chunks(2)
            .map(|pair| std::str::from_utf8(pair).unwrap());
        let bytes: Vec<u8> = pairs
            .map(|pair| u8::from_str_radix(pair, 16).unwrap())
            .collect();
        assert!(
            !was_captured(&bytes) && !was_captured(digits.as_bytes()),
            "a key can be read on the wire"
        );
    }
}
