//! CLI behavior: exit codes, output streams, key file permissions, inspection commands and errors.

use std::os::unix::fs::PermissionsExt;

use serde_json::Value;
use tokio::io::AsyncBufReadExt;

use crate::support::harness::{Cluster, chat_request, client, open_log};

fn lossy_utf8(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[tokio::test]
async fn bash_completes_flags() {
    let cluster = Cluster::new().await;
    let script = cluster.path().join("starling.bash");
    std::fs::write(&script, cluster.run(&["completions", "bash"]).await.stdout).unwrap();
    let complete = r#"source "$0"; COMP_WORDS=(starling up --max-num-s); COMP_CWORD=2
        _starling starling --max-num-s up; echo "${COMPREPLY[@]}""#;
    let output = std::process::Command::new("bash")
        .args(["-c", complete])
        .arg(script)
        .output();
    assert_eq!(lossy_utf8(&output.unwrap().stdout), "--max-num-seqs\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_settings_exit_with_2_and_a_one_line_error() {
    let cluster = Cluster::new().await;
    let file = cluster.path().join("wrong.toml");
    std::fs::write(&file, "worker = 2\n").unwrap();

    for (args, expected) in [
        (vec!["up", "--workers", "0"], "workers"),
        (vec!["up", "--engine", "tgi"], "embedded, simulated, vllm"),
        (vec!["up", "--engine", "vllm"], "--engine-url"),
        (
            vec!["up", "--config", file.to_str().unwrap()],
            "did you mean `workers`?",
        ),
        (vec!["up", "--model", "/nowhere.gguf"], "/nowhere.gguf"),
        (vec!["join", "--engine", "simulated"], "seed"),
        (
            vec!["join", "no-port", "--engine", "simulated"],
            "HOST:PORT",
        ),
    ] {
        let out = cluster.run(&args).await;
        let error = lossy_utf8(&out.stderr);
        assert_eq!(out.status.code(), Some(2), "{args:?}: {error}");
        assert!(
            error.contains(expected) && error.trim().lines().count() == 1,
            "{args:?}: {error}"
        );
        assert!(out.stdout.is_empty(), "{args:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_without_key_suggests_key_file_flag() {
    let cluster = Cluster::new().await;
    let out = cluster
        .run(&["join", "127.0.0.1:1", "--engine", "simulated"])
        .await;
    assert_eq!(out.status.code(), Some(1));
    assert!(
        lossy_utf8(&out.stderr).contains("--key-file"),
        "{}",
        lossy_utf8(&out.stderr)
    );
}

#[tokio::test]
async fn missing_node_exits_with_3() {
    let cluster = Cluster::new().await;
    let out = cluster.run(&["nodes"]).await;
    assert_eq!(out.status.code(), Some(3), "{}", lossy_utf8(&out.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn config_shows_the_source_of_each_setting() {
    let cluster = Cluster::new().await;
    let out = cluster
        .command(&["config", "--json", "--workers", "7"])
        .env("STARLING_KV_CACHE_MEMORY_MIB", "99")
        .output()
        .await
        .unwrap();
    let rows: Vec<Value> = serde_json::from_slice(&out.stdout).unwrap();
    let row = |name: &str| rows.iter().find(|row| row["name"] == name).unwrap().clone();
    assert_eq!(
        (
            row("workers")["value"].as_str(),
            row("workers")["source"].as_str()
        ),
        (Some("7"), Some("flag"))
    );
    assert_eq!(
        row("kv-cache-memory-mib")["source"],
        "environment STARLING_KV_CACHE_MEMORY_MIB"
    );
    assert!(row("name")["value"].is_null() && row("name")["derived"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_stdout_is_not_an_error() {
    let cluster = Cluster::new().await;
    for args in [&["config"][..], &["config", "--json"]] {
        let mut child = cluster
            .command(args)
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        drop(child.stdout.take());
        let out = child.wait_with_output().await.unwrap();
        assert!(out.status.success(), "{}", lossy_utf8(&out.stderr));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn first_start_creates_private_key_and_commands_find_node_by_data_dir() {
    let cluster = Cluster::new().await;

    // `--key-file` and `--data-dir` default to paths under HOME, which is the temporary directory.
    let args = [
        "up",
        "--engine",
        "simulated",
        "--bind",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
    ];
    let home = cluster.path().join(".local/share/starling");

    let mut child = cluster
        .command(&args)
        .stdout(std::process::Stdio::piped())
        .stderr(open_log(&cluster.path().join("node.log")))
        .spawn()
        .unwrap();
    let mut lines = tokio::io::BufReader::new(child.stdout.take().unwrap());
    let mut banner = String::new();
    while !banner.contains("ready name=") {
        assert!(
            lines.read_line(&mut banner).await.unwrap() > 0,
            "node exited before it was ready: {banner}"
        );
    }

    let mode = std::fs::metadata(home.join("cluster.key"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(banner.contains("curl http://127.0.0.1:"), "{banner}");

    for subcommand in ["nodes", "instances", "actors"] {
        let table = cluster.run(&[subcommand]).await;
        assert!(
            table.status.success(),
            "{subcommand}: {}",
            lossy_utf8(&table.stderr)
        );
        assert!(
            lossy_utf8(&table.stdout).lines().count() > 1,
            "{subcommand}: {}",
            lossy_utf8(&table.stdout)
        );
    }

    let chat_output = cluster
        .run(&["chat", "-m", "hello", "--max-tokens", "8", "--stats"])
        .await;
    assert!(
        chat_output.status.success() && !chat_output.stdout.is_empty(),
        "{}",
        lossy_utf8(&chat_output.stderr)
    );
    assert!(
        lossy_utf8(&chat_output.stderr).contains("tokens/s"),
        "{}",
        lossy_utf8(&chat_output.stderr)
    );

    let second = cluster.run(&args).await;
    assert_eq!(second.status.code(), Some(1));
    assert!(
        lossy_utf8(&second.stderr).contains("another starling"),
        "{}",
        lossy_utf8(&second.stderr)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_find_a_relative_key_file_from_another_directory() {
    let cluster = Cluster::new().await;
    let key = cluster.path().join("relative.key");
    cluster.run(&["keys", "new", key.to_str().unwrap()]).await;

    let args = "up --role router --bind 127.0.0.1:0 --http 127.0.0.1:0 --key-file relative.key";
    let mut node = cluster
        .command(&Vec::from_iter(args.split(' ')))
        .current_dir(cluster.path())
        .stdout(std::process::Stdio::piped())
        .stderr(open_log(&cluster.path().join("node.log")))
        .spawn()
        .unwrap();
    let mut lines = tokio::io::BufReader::new(node.stdout.take().unwrap()).lines();
    while !(lines.next_line().await.unwrap().unwrap()).starts_with("ready ") {}

    let nodes = cluster.run(&["nodes"]).await;
    assert!(nodes.status.success(), "{}", lossy_utf8(&nodes.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn inspection_with_wrong_cluster_key_is_rejected() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;
    let other = cluster.path().join("other.key");
    cluster.run(&["keys", "new", other.to_str().unwrap()]).await;
    let out = cluster
        .run(&[
            "nodes",
            "--node",
            &node.address,
            "--key-file",
            other.to_str().unwrap(),
        ])
        .await;
    assert_eq!(out.status.code(), Some(3), "{}", lossy_utf8(&out.stderr));
    assert!(out.stdout.is_empty());
    assert_eq!(
        node.chat(&chat_request(&node.model, "still here", 2))
            .await
            .0,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_with_key_file_requires_a_valid_api_key() {
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("api-keys");
    std::fs::write(&keys, "# team a\nsecret-of-team-a\n").unwrap();
    let node = cluster
        .up(
            "keyed",
            &[
                "--engine",
                "simulated",
                "--api-keys-file",
                keys.to_str().unwrap(),
            ],
        )
        .await;

    let post = || {
        client()
            .post(node.url("/v1/chat/completions"))
            .json(&chat_request("simulated", "hello", 4))
    };
    let body: Value = {
        let unauthenticated = post().send().await.unwrap();
        assert_eq!(unauthenticated.status(), 401);
        unauthenticated.json().await.unwrap()
    };
    assert!(
        body["error"]["message"].is_string() && !body.to_string().contains("secret-of-team-a"),
        "{body}"
    );

    assert_eq!(
        post()
            .bearer_auth("secret-of-team-b")
            .send()
            .await
            .unwrap()
            .status(),
        401
    );
    assert_eq!(
        post()
            .bearer_auth("secret-of-team-a")
            .send()
            .await
            .unwrap()
            .status(),
        200
    );

    let url = node.url("");
    let mut chat = cluster.command(&["chat", "-m", "hello", "--max-tokens", "4", "--url", &url]);
    let refusal = lossy_utf8(&chat.output().await.unwrap().stderr);
    assert!(refusal.contains("STARLING_API_KEY"), "{refusal}");

    let out = chat
        .env("STARLING_API_KEY", "secret-of-team-a")
        .output()
        .await
        .unwrap();
    assert_eq!(out.status.code(), Some(0), "{}", lossy_utf8(&out.stderr));
}
