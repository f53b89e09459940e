//! One node, or several, in front of a list of servers.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::future::{BoxFuture, join_all};
use itertools::Itertools;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use starling::config::{Config, Key};
use starling_fake_server::{Fault, MODEL_NAME, files};

use crate::support::harness::{
    Cluster, Node, SseStream, WAIT_TIMEOUT, client, fixed_length_request, open_stream, wait_until,
};
use crate::support::ports::free_addresses;
use crate::support::server::{Server, shared_model};

const NUM_CLIENTS: usize = 4;
const API_KEY: &str = "a-key-that-may-pin-its-requests";

/// Returns the flag that gives a gateway [`API_KEY`].
fn api_keys_flag(cluster: &Cluster) -> String {
    let path = cluster.path().join("api-keys");
    std::fs::write(&path, format!("{API_KEY} scopes=pin\n")).unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    format!("--api-keys-file={}", path.display())
}

fn start_servers(cluster: &Cluster, count: usize) -> Vec<Server> {
    (0..count).map(|_| Server::start(cluster)).collect()
}

fn join_urls(servers: &[Server]) -> String {
    servers.iter().map(Server::url).join(",")
}

async fn list_workers(cluster: &Cluster, node: &Node) -> Vec<Value> {
    let response = cluster.inspect("workers", node).await;
    response["workers"].as_array().cloned().unwrap_or_default()
}

/// Waits until the cluster has one serving worker for each of `urls` and no others, and returns them.
async fn wait_for_workers(cluster: &Cluster, node: &Node, urls: &str) -> Vec<Value> {
    let expected = urls.split(',').sorted().collect_vec();
    let found = Mutex::new(Vec::new());
    wait_until(&format!("{urls} are served"), WAIT_TIMEOUT, async || {
        let rows = list_workers(cluster, node).await;
        let urls = rows.iter().filter_map(|row| row["engine_url"].as_str());
        let is_complete = urls.sorted().collect_vec() == expected
            && rows.iter().all(|row| row["phase"] == "serving")
            && rows.iter().all(|row| row["is_routed"] == true);
        *found.lock() = rows;
        is_complete
    })
    .await;
    found.into_inner()
}

/// Returns the reason that `starling status` gives for a problem of `name`.
async fn find_problem(cluster: &Cluster, node: &Node, name: &str) -> Option<String> {
    let key = cluster.key_path().display().to_string();
    let args = [
        "status",
        "--json",
        "--node",
        &node.address,
        "--key-file",
        &key,
    ];
    // The exit code of a degraded cluster is not 0.
    let status: Value = serde_json::from_slice(&cluster.run(&args).await.stdout).ok()?;
    let problems = status["problems"].as_array()?;
    let problem = problems.iter().find(|it| it["name"] == name)?;
    problem["reason"].as_str().map(str::to_owned)
}

async fn wait_for_problem(cluster: &Cluster, node: &Node, name: &str, reason: &str) {
    wait_until(&format!("{name}: {reason}"), WAIT_TIMEOUT, async || {
        let found = find_problem(cluster, node, name).await;
        found.is_some_and(|found| found.contains(reason))
    })
    .await;
}

/// Checks that each worker of `rows` sends its requests to the server that it names.
async fn check_destinations(node: &Node, rows: &[Value], servers: &[Server]) {
    for row in rows {
        let server = servers.iter().find(|it| row["engine_url"] == it.url());
        let server = server.unwrap();
        let before = server.requests().len();

        let request = client()
            .post(node.url("/v1/chat/completions"))
            .bearer_auth(API_KEY);
        let request = request.header("x-starling-worker", row["worker"].as_str().unwrap());
        let body = fixed_length_request(MODEL_NAME, "Hello", 1);
        assert_eq!(request.json(&body).send().await.unwrap().status(), 200);
        assert!(server.requests().len() > before, "{row}");
    }
}

/// Streams completions from `url` until `scenario` ends, and requires that each is complete.
async fn under_load(url: &str, scenario: impl Future<Output = ()>) {
    let is_over = AtomicBool::new(false);
    let num_sent = AtomicUsize::new(0);
    let send = async |_| {
        while !is_over.load(Ordering::Relaxed) {
            let text = num_sent.fetch_add(1, Ordering::Relaxed).to_string();
            let mut body = fixed_length_request(MODEL_NAME, &text.repeat(40), 40);
            body["stream"] = true.into();
            let request = client().post(url).bearer_auth(API_KEY).json(&body);
            let response = request.send().await.unwrap();
            assert_eq!(response.status(), 200, "{:?}", response.text().await);

            let output = SseStream::from(response).read_to_end().await;
            assert_eq!(output.error, None);
            assert_eq!(output.finish_reason.as_deref(), Some("length"));
        }
    };
    let run = async {
        scenario.await;
        is_over.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..NUM_CLIENTS).map(send)), Box::pin(run));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_fronts_a_hundred_servers_with_one_tokenizer() {
    // Each server has a runtime and six listening sockets.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();

    let cluster = Cluster::new().await;
    let servers = start_servers(&cluster, 100);
    let urls = join_urls(&servers);
    let keys = api_keys_flag(&cluster);
    let flags = [
        "--engine-url",
        &urls,
        "--engine-url",
        &servers[0].url(),
        &keys,
    ];
    let node = cluster.up("a", &flags).await;
    assert_eq!(node.model, MODEL_NAME);

    // The gateway of another node shows that the discovery record can hold all workers.
    let gateway = ["--role", "gateway", &keys];
    let gateway = cluster.join("g", &[&node.address], &gateway).await;
    let rows = wait_for_workers(&cluster, &gateway, &urls).await;
    check_destinations(&gateway, &rows, &servers).await;

    let log = std::fs::read_to_string(cluster.path().join("a.log")).unwrap();
    assert_eq!(log.matches("discovered the engine").count(), 1);

    let response = client().get(node.url("/metrics")).send().await.unwrap();
    let page = response.text().await.unwrap();
    let relayed = page.lines().filter(|line| line.starts_with("vllm:"));
    let families = relayed.filter_map(|line| line.split('{').next()).dedup();
    assert!(families.collect_vec().iter().all_unique());
    for row in &rows {
        let series = format!("vllm:num_requests_running{{worker={},", row["worker"]);
        assert_eq!(page.matches(&series).count(), 1, "{series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_server_starts_fails_and_changes_on_its_own() {
    let cluster = Cluster::new().await;
    let steady = Server::start(&cluster);
    let addresses = free_addresses();
    let url = format!("http://{}", addresses[0]);
    let urls = format!("{},{url}", steady.url());

    let keys = api_keys_flag(&cluster);
    let node = cluster.up("a", &["--engine-url", &urls, &keys]).await;
    wait_for_problem(&cluster, &node, &url, "failed to connect").await;

    let chat_url = node.url("/v1/chat/completions");
    under_load(&chat_url, async {
        let late = Server::start_at(addresses, shared_model(&cluster));
        wait_for_workers(&cluster, &node, &urls).await;
        wait_until("the problem ends", WAIT_TIMEOUT, async || {
            find_problem(&cluster, &node, &url).await.is_none()
        })
        .await;

        drop(late);
        wait_for_problem(&cluster, &node, "a/1", &url).await;
    })
    .await;

    let other_model = cluster.path().join("other");
    files::write_model(&other_model, 1, false);
    let changed = Server::start_with_ranks(addresses, other_model, 2);
    let rows = wait_for_workers(&cluster, &node, &format!("{urls},{url}")).await;
    let weights = rows.iter().map(|row| row["weights_epoch"].to_string());
    assert_eq!(weights.unique().count(), 2);

    let servers = [steady, changed];
    check_destinations(&node, &rows, &servers).await;
    let requests = servers[1].requests();
    let ranks = requests
        .iter()
        .map(|it| it.headers.get("x-data-parallel-rank"));
    assert_eq!(ranks.unique().count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_count_each_server_once_and_replace_each_other() {
    let cluster = Cluster::new().await;
    // With this many, the node that is killed almost never has them all.
    let servers = start_servers(&cluster, 20);
    let urls = join_urls(&servers);
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    let join = async |name| {
        let flags = ["--engine-url", &urls, "--http", "127.0.0.1:0"];
        let node = cluster.join(name, &[&gateway.address], &flags).await;
        node.wait_for_status("/ready", 200).await;
        node
    };
    let wait_for_owners = async || {
        let rows = wait_for_workers(&cluster, &gateway, &urls).await;
        let workers = rows.iter().filter_map(|row| row["worker"].as_str());
        BTreeSet::from_iter(workers.map(|worker| worker[..1].to_owned()))
    };

    let mut first = join("a").await;
    wait_for_owners().await;
    // The last node outlives the load.
    let mut third = None;
    under_load(&gateway.url("/v1/chat/completions"), async {
        let second = join("b").await;
        wait_for_owners().await;

        first.signal("TERM").await;
        assert!(first.child.wait().await.unwrap().success());
        assert_eq!(wait_for_owners().await, ["b".to_owned()].into());

        third = Some(join("c").await);
        wait_for_owners().await;
        second.signal("KILL").await;
        wait_until("c serves all servers", WAIT_TIMEOUT, async || {
            wait_for_owners().await == ["c".to_owned()].into()
        })
        .await;
    })
    .await;
    drop(third);
}

/// The result of [`resolve`]. `None` is a failure of DNS.
static ADDRESSES: Mutex<Option<Vec<IpAddr>>> = Mutex::new(None);

fn resolve(host: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
    assert_eq!(host, "pool.invalid");
    let addresses = ADDRESSES.lock().clone();
    Box::pin(async { addresses.ok_or_else(|| io::Error::other("DNS is down")) })
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_come_and_go_through_dns_without_a_failed_request() {
    let cluster = Cluster::new().await;
    let ports = free_addresses();
    let hosts = [1, 2, 3].map(|host| IpAddr::from([127, 0, 0, host]));
    let servers = hosts.map(|host| {
        let addresses = ports.map(|port| SocketAddr::new(host, port.port()));
        Server::start_at(addresses, shared_model(&cluster))
    });
    let list = |range: std::ops::Range<usize>| {
        *ADDRESSES.lock() = Some(hosts[range.clone()].to_vec());
        join_urls(&servers[range])
    };

    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    let name = format!("dns+http://pool.invalid:{}", ports[0].port());
    let flags = [
        (Key::name, "a".to_owned()),
        (Key::seeds, gateway.address.clone()),
        (Key::key_file, cluster.key_path().display().to_string()),
        (Key::data_dir, cluster.data_dir("a").display().to_string()),
        (Key::engine_stall_timeout, "3600".to_owned()),
        (Key::engine_url, name.clone()),
    ];
    let mut config = Config::from_flags(true, &flags).unwrap();
    config.resolve_host = resolve;
    let node = Box::pin(starling::node::Node::start(config)).await.unwrap();
    wait_for_problem(&cluster, &gateway, &name, "DNS is down").await;

    // A removed server finishes the response that it has begun, because no other could.
    wait_for_workers(&cluster, &gateway, &list(0..1)).await;
    let url = gateway.url("/v1/chat/completions");
    let request = fixed_length_request(MODEL_NAME, "Hello", 2_000);
    servers[0].set_fault(Fault::Slow(100.0));
    let mut stream = open_stream(&url, &request).await;
    stream.first_text().await;
    *ADDRESSES.lock() = Some(vec![IpAddr::from([127, 0, 0, 4])]);
    wait_for_problem(&cluster, &gateway, "a/0", "stopping").await;
    servers[0].set_fault(Fault::None);
    let output = stream.read_to_end().await;
    assert_eq!(output.finish_reason.as_deref(), Some("length"));

    wait_for_workers(&cluster, &gateway, &list(0..1)).await;
    under_load(&url, async {
        for range in [0..3, 2..3, 1..2, 0..2] {
            wait_for_workers(&cluster, &gateway, &list(range)).await;
        }

        for (addresses, reason) in [(None, "DNS is down"), (Some(Vec::new()), "no addresses")] {
            *ADDRESSES.lock() = addresses;
            wait_for_problem(&cluster, &gateway, &name, reason).await;
            wait_for_workers(&cluster, &gateway, &join_urls(&servers[..2])).await;
        }
    })
    .await;
    assert!(servers[1..].iter().all(|it| !it.requests().is_empty()));

    Box::pin(node.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_key_stops_the_node_and_doctor_names_each_bad_server() {
    let cluster = Cluster::new().await;
    let server = Server::start(&cluster);
    let [absent] = free_addresses();
    let urls = format!("{},http://{absent}", server.url());

    let mut flags = vec!["--engine-url", &urls, "--bind=127.0.0.1:0"];
    flags.push("--http=127.0.0.1:0");
    let output = cluster.run(&[&["doctor"][..], &flags[..]].concat()).await;
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.contains(&format!("at {}", server.url())), "{report}");
    assert!(report.contains(&format!("http://{absent}: ")), "{report}");

    flags.extend(["--engine-api-key-file=absent", "--allow-unauthenticated"]);
    let starting = cluster.launch("a", &["up"], &flags);
    let (_, log) = starting.try_ready().await.unwrap_err();
    assert!(log.contains("engine-api-key-file: absent"), "{log}");
}
