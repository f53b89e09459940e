//! Protections that need no configuration: encrypted KV transfer, private disk tiers, the `view`
//! scope on every node, disabled debug commands, and no open port beyond the configured ones.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, client, fixed_length_request, wait_until,
};
use crate::support::ports::free_addresses;

async fn run_admin(cluster: &Cluster, node: &Node, args: &[&str]) -> Output {
    let key = cluster.key_path();
    let target = ["--node", &node.address, "--key-file", key.to_str().unwrap()];
    cluster.run(&[args, &target].concat()).await
}

/// Sends long, unique prompts until `consumer` has received more KV blocks over `transport`.
async fn wait_for_transfer(gateway: &Node, consumer: &Node, transport: &str) {
    let label = format!("transport=\"{transport}\"");
    let received = async || {
        consumer
            .metric("starling_transfer_bytes_total", &label)
            .await
    };
    let before = received().await;
    wait_until("KV blocks are transferred", WAIT_TIMEOUT, async || {
        let prompt = format!(
            "{} {}",
            rand::random::<u64>(),
            "stone and water, ".repeat(250)
        );
        gateway
            .chat(&fixed_length_request(&consumer.model, &prompt, 4))
            .await;
        received().await > before
    })
    .await;
}

async fn join_worker(cluster: &Cluster, seed: &Node, role: &str, args: &[&str]) -> Node {
    // Each node has its own copy of the key file, as on separate machines.
    let key = cluster.path().join(format!("{role}.key"));
    fs::copy(cluster.key_path(), &key).unwrap();
    let common = [
        "--worker-role",
        role,
        "--http",
        "127.0.0.1:0",
        "--key-file",
        key.to_str().unwrap(),
    ];
    cluster
        .join(role, &[&seed.address], &[args, &common].concat())
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_kv_transfer_uses_the_fixed_port_and_survives_key_rotation() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("front", &["--role", "router,gateway"]).await;
    let [address] = free_addresses();
    let port = address.port().to_string();
    let tcp = ["--kv-transport", "tcp"];
    let fixed = [&tcp[..], &["--kv-port", &port]].concat();
    let prefill = join_worker(&cluster, &gateway, "prefill", &fixed).await;
    let decode = join_worker(&cluster, &gateway, "decode", &tcp).await;
    assert!(TcpStream::connect(address).is_ok());
    wait_for_transfer(&gateway, &decode, "tcp").await;
    assert!(!decode.log_tail().contains("unencrypted"));

    let keys = async |args: &[&str]| {
        let output = run_admin(&cluster, &gateway, &[&["keys"], args, &["--json"]].concat()).await;
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let old = keys(&["list"]).await["nodes"][0]["primary"].take();
    let new = keys(&["add"]).await["key"].take();
    keys(&["use", new.as_str().unwrap()]).await;
    keys(&["remove", old.as_str().unwrap()]).await;
    wait_for_transfer(&gateway, &decode, "tcp").await;

    // A restarted transfer agent binds the same port, and peers connect with its new keys.
    let output = run_admin(&cluster, &prefill, &["debug", "panic", "workers/transfer"]).await;
    assert!(output.status.success(), "{output:?}");
    wait_until("the agent restarts", WAIT_TIMEOUT, async || {
        let restarts = prefill.metric("starling_actor_restarts_total", "transfer-agent");
        restarts.await > 0.0
    })
    .await;
    wait_for_transfer(&gateway, &decode, "tcp").await;
    assert!(TcpStream::connect(address).is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn unencrypted_kv_transport_needs_the_flag_and_is_reported() {
    let cluster = Cluster::new().await;
    for transport in ["ucx", "tcp-plaintext"] {
        let output = cluster
            .run(&["up", "--engine", "simulated", "--kv-transport", transport])
            .await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains("--allow-unencrypted-kv"),
            "{error}"
        );
    }
    let gateway = cluster.up("front", &["--role", "router,gateway"]).await;
    let args = ["--kv-transport", "tcp-plaintext", "--allow-unencrypted-kv"];
    let _prefill = join_worker(&cluster, &gateway, "prefill", &args).await;
    let decode = join_worker(&cluster, &gateway, "decode", &args).await;
    assert!(decode.log_tail().contains("--allow-unencrypted-kv is set"));
    wait_for_transfer(&gateway, &decode, "tcp-plaintext").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ucx_over_tcp_is_refused_at_startup() {
    let cluster = Cluster::new().await;
    let up = ["up", "--engine", "simulated", "--allow-unencrypted-kv"];

    for transports in ["tcp", "rc,tcp", "all", "^cma"] {
        let args = [&up[..], &["--ucx-tls", transports]].concat();
        let output = cluster.run(&args).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains("--ucx-tls must exclude tcp"),
            "{transports}: {error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_tier_is_private_even_if_it_was_world_readable() {
    let cluster = Cluster::new().await;
    let root = cluster.path().join("kv");
    let existing = root.join("one/worker-0");
    fs::create_dir_all(&existing).unwrap();
    fs::write(existing.join("blocks"), "").unwrap();
    for (path, mode) in [(existing.join("blocks"), 0o644), (existing, 0o755)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let args = ["--workers", "2", "--kv-disk-dir", root.to_str().unwrap()];
    let _node = cluster.up("one", &args).await;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&root.join("one")), 0o700);
    for dir in [root.join("one/worker-0"), root.join("one/worker-1")] {
        assert_eq!(mode(&dir), 0o700);
        for name in ["blocks", "index", "lock"] {
            assert_eq!(mode(&dir.join(name)), 0o600, "{name}");
        }
    }
}

/// Returns the statuses of a dashboard query and of a completion with `x-starling-receipt`.
async fn view_statuses(node: &Node, model: &str, key: &str) -> [u16; 2] {
    let data = client().get(node.url("/ui/data/nodes"));
    let receipt = client()
        .post(node.url("/v1/chat/completions"))
        .header("x-starling-receipt", "1")
        .json(&fixed_length_request(model, "Hello", 1));
    let mut statuses = [0; 2];
    for (status, request) in statuses.iter_mut().zip([data, receipt]) {
        *status = request
            .bearer_auth(key)
            .send()
            .await
            .unwrap()
            .status()
            .as_u16();
    }
    statuses
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_without_the_key_file_fail_closed_once_any_node_has_api_keys() {
    let cluster = Cluster::new().await;
    let keyless = cluster.up("keyless", &[]).await;
    let model = &keyless.model;
    let wait_for = async |node: &Node, key: &str, expected: [u16; 2]| {
        let what = format!("{} responds with {expected:?} to {key}", node.name);
        wait_until(&what, WAIT_TIMEOUT, async || {
            view_statuses(node, model, key).await == expected
        })
        .await;
    };
    wait_for(&keyless, "any-key", [200, 200]).await;

    let keys = cluster.path().join("api-keys");
    fs::write(&keys, "viewer-key scopes=view\nclient-key\n").unwrap();
    let args = [
        "--role",
        "gateway",
        "--api-keys-file",
        keys.to_str().unwrap(),
    ];
    let keyed = cluster.join("keyed", &[&keyless.address], &args).await;
    let worker = cluster
        .join("worker", &[&keyless.address], &["--http", "127.0.0.1:0"])
        .await;
    wait_for(&keyed, "viewer-key", [200, 200]).await;
    wait_for(&keyed, "client-key", [403, 403]).await;
    wait_for(&keyless, "any-key", [403, 403]).await;
    wait_for(&worker, "any-key", [403, 404]).await;

    keyed.signal("TERM").await;
    wait_until("the node with keys has left", WAIT_TIMEOUT, async || {
        !cluster.lists_instances_of("keyed", &keyless).await
    })
    .await;
    assert_eq!(view_statuses(&keyless, model, "any-key").await, [403, 403]);

    let chat = client().post(keyless.url("/v1/chat/completions"));
    let chat = chat.json(&fixed_length_request(model, "Hello", 1));
    for (request, status) in [(chat, 403), (client().get(keyless.url("/ready")), 503)] {
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), status);
        assert!(response.text().await.unwrap().contains("--api-keys-file"));
    }

    let late = cluster
        .join("late", &[&keyless.address], &["--http", "127.0.0.1:0"])
        .await;
    wait_for(&late, "any-key", [403, 404]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn api_keys_can_come_from_a_pipe() {
    let cluster = Cluster::new().await;
    let pipe = cluster.path().join("api-keys");
    let created = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(created.unwrap().success());
    let writing = tokio::fs::write(&pipe, "viewer-key scopes=view\n");
    // With a fixed port, the node also serves probes during startup.
    let [http] = free_addresses();
    let http = http.to_string();
    let args = ["--http", &http, "--api-keys-file", pipe.to_str().unwrap()];
    let (node, written) = tokio::join!(cluster.up("keyed", &args), writing);
    written.unwrap();
    assert_eq!(
        view_statuses(&node, &node.model, "other-key").await,
        [401, 401]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_commands_are_refused_unless_the_target_enables_them() {
    let cluster = Cluster::new().await;
    let defaults = cluster.run(&["config", "--json"]).await;
    let defaults: Vec<Value> = serde_json::from_slice(&defaults.stdout).unwrap();
    let setting = defaults
        .iter()
        .find(|row| row["name"] == "enable-debug-commands");
    assert_eq!(setting.unwrap()["value"], "off");

    // The harness enables debug commands on all other nodes.
    let enabled = cluster.up("enabled", &[]).await;
    let locked = cluster
        .join(
            "locked",
            &[&enabled.address],
            &["--enable-debug-commands=off"],
        )
        .await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("locked", &enabled).await == 1
    })
    .await;
    for (node, command) in [
        (&enabled, ["fault", "locked/0", "hang"]),
        (&locked, ["debug", "panic", "workers/0"]),
    ] {
        let output = run_admin(&cluster, node, &command).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(
            error.contains("start node locked with --enable-debug-commands"),
            "{error}"
        );
    }
    let output = run_admin(&cluster, &locked, &["fault", "enabled/0", "slow=2"]).await;
    assert!(output.status.success(), "{output:?}");
}

/// Returns the IPv4 addresses on which a node accepts TCP connections.
fn listening_addresses(node: &Node) -> BTreeSet<SocketAddr> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid)).unwrap();
    let sockets: Vec<_> = descriptors
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .collect();
    let parse_listener = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let is_own = sockets.contains(&format!("socket:[{}]", fields[9]).into());
        let (ip, port) = fields[1]
            .split_once(':')
            .filter(|_| is_own && fields[3] == "0A")?;
        let ip = Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes());
        Some(SocketAddr::from((ip, u16::from_str_radix(port, 16).ok()?)))
    };

    // A read may skip or repeat a line while other processes open and close sockets.
    let tables = [(); 3].map(|()| fs::read_to_string("/proc/net/tcp").unwrap());
    tables.concat().lines().filter_map(parse_listener).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_unconfigured_port_is_on_loopback_and_opens_no_control_session() {
    /// The first frame of a `ractor_cluster` handshake, from a node named `a@b`.
    const HELLO: &[u8] =
        b"\0\0\0\0\0\0\0\x12\x0a\x10\x0a\x0e\x0a\x03a@b\x12\x02\x08\x01\x1a\x03b:1";
    const TLS_ALERT: u8 = 0x15;

    let cluster = Cluster::new().await;
    let [kv] = free_addresses();
    let node = cluster
        .up("one", &["--kv-port", &kv.port().to_string()])
        .await;
    let configured = [
        kv,
        node.address.parse().unwrap(),
        node.http.parse().unwrap(),
    ];
    let mut others = Vec::from_iter(listening_addresses(&node));
    others.retain(|address| !configured.contains(address));
    assert!(
        others.len() == 1 && others[0].ip().is_loopback(),
        "{others:?}"
    );

    let mut socket = TcpStream::connect(others[0]).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.write_all(HELLO).unwrap();
    let mut first = [0];
    socket.read_exact(&mut first).unwrap();
    assert_eq!(first, [TLS_ALERT], "the node continued the handshake");
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_engine_with_an_api_key_is_not_exposed_through_a_gateway_without_keys() {
    const REPORT: &str = "does not protect the gateway; pass --api-keys-file";

    let cluster = Cluster::new().await;
    let key = cluster.path().join("key");
    fs::write(&key, "a-secret-key").unwrap();
    let engine_key = format!("--engine-api-key-file {}", key.display());
    let client_keys = format!("--api-keys-file {}", key.display());
    let [engine] = free_addresses();
    let launch = |name: &str, flags: &str| {
        let flags = format!("--engine-url http://{engine} --bind 127.0.0.1:0 {flags}");
        cluster.launch(name, &["up"], &Vec::from_iter(flags.split(' ')))
    };

    for (name, http) in [("exposed", "0.0.0.0:0"), ("loopback", "127.0.0.1:0")] {
        let node = launch(name, &format!("--http {http} {engine_key}"));
        let (exit_code, log) = node.try_ready().await.unwrap_err();
        assert_eq!(exit_code, Some(2), "{log}");
        assert!(log.contains(REPORT), "{log}");
    }

    for (name, flag) in [
        ("keyed", client_keys.as_str()),
        ("worker", "--role worker"),
        ("open", "--allow-unauthenticated"),
    ] {
        let node = launch(name, &format!("--http 127.0.0.1:0 {engine_key} {flag}"));
        wait_until("the node waits for its engine", WAIT_TIMEOUT, async || {
            node.log_tail().contains(&engine.to_string())
        })
        .await;
        assert!(!node.log_tail().contains(REPORT), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_without_keys_is_closed_while_another_nodes_engine_has_a_key() {
    let cluster = Cluster::new().await;
    let closed = cluster.up("closed", &[]).await;
    let opt_out = ["--role", "gateway", "--allow-unauthenticated"];
    let open = cluster.join("open", &[&closed.address], &opt_out).await;
    let wait_for = async |node: &Node, status: u16| {
        let what = format!("{} responds with {status}", node.name);
        wait_until(&what, WAIT_TIMEOUT, async || {
            view_statuses(node, &closed.model, "any-key").await == [status; 2]
        })
        .await;
    };
    wait_for(&closed, 200).await;

    let key = cluster.path().join("key");
    fs::write(&key, "a-secret-key").unwrap();
    let [engine] = free_addresses();
    let flags = format!(
        "--engine-url http://{engine} --engine-api-key-file {}",
        key.display()
    );
    let flags = Vec::from_iter(flags.split(' '));
    let worker = cluster.launch("worker", &["join", &closed.address], &flags);
    wait_for(&closed, 403).await;

    let ready = client().get(closed.url("/ready")).send().await.unwrap();
    assert_eq!(ready.status(), 503);
    assert!(
        ready
            .text()
            .await
            .unwrap()
            .contains("--allow-unauthenticated")
    );
    wait_until(
        "the open gateway knows the worker",
        WAIT_TIMEOUT,
        async || {
            let nodes = cluster.inspect("nodes", &open).await;
            nodes.to_string().contains("keyed-engine")
        },
    )
    .await;
    assert_eq!(
        view_statuses(&open, &closed.model, "any-key").await,
        [200; 2]
    );

    drop(worker);
    wait_for(&closed, 200).await;
}
