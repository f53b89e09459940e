//! What Kubernetes and systemd observe: probes during startup, and state notifications.

use std::net::{SocketAddr, TcpListener};

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::support::harness::{Cluster, WAIT_TIMEOUT, client, wait_until};
use crate::support::ports::free_addresses;

async fn status(http: SocketAddr, path: &str) -> Option<u16> {
    let response = client().get(format!("http://{http}{path}")).send().await;
    Some(response.ok()?.status().as_u16())
}

#[tokio::test]
async fn node_is_live_but_not_ready_while_it_waits_for_its_engine() {
    let cluster = Cluster::new().await;
    let silent_engine = TcpListener::bind("127.0.0.1:0").unwrap();
    let engine_url = format!("http://{}", silent_engine.local_addr().unwrap());
    for role in ["all", "worker"] {
        let [http] = free_addresses();
        let up = ["up", "--bind", "127.0.0.1:0", "--http", &http.to_string()];
        let node = cluster.launch(role, &up, &["--role", role, "--engine-url", &engine_url]);
        wait_until("/live answers", WAIT_TIMEOUT, async || {
            status(http, "/live").await == Some(200)
        })
        .await;
        assert_eq!(status(http, "/health").await, Some(503));
        assert_eq!(status(http, "/v1/models").await, Some(503));
        assert_eq!(status(http, "/metrics").await, Some(200));
        drop(node);
        wait_until("the node exits", WAIT_TIMEOUT, async || {
            status(http, "/live").await.is_none()
        })
        .await;
    }
}

#[tokio::test]
async fn worker_is_not_ready_until_it_has_joined() {
    let cluster = Cluster::new().await;
    let [seed, http] = free_addresses();
    let seed = seed.to_string();
    let flags = ["--http", &http.to_string()];
    let _worker = cluster.launch("worker", &["join", &seed], &flags);
    wait_until("/live answers", WAIT_TIMEOUT, async || {
        status(http, "/live").await == Some(200)
    })
    .await;
    assert_eq!(status(http, "/health").await, Some(503));

    let up = ["up", "--bind", &seed, "--http", "127.0.0.1:0"];
    let _seed = cluster.launch("seed", &up, &[]).ready().await;
    wait_until("the worker is ready", WAIT_TIMEOUT, async || {
        status(http, "/health").await == Some(200)
    })
    .await;
}

/// Returns the next notification that contains `state`.
async fn receive(socket: &UnixDatagram, state: &str) -> String {
    let mut buffer = [0; 1024];
    loop {
        let received = timeout(WAIT_TIMEOUT, socket.recv(&mut buffer)).await;
        let length = received.expect(state).unwrap();
        let message = String::from_utf8_lossy(&buffer[..length]);
        if message.contains(state) {
            return message.into_owned();
        }
    }
}

#[tokio::test]
async fn systemd_is_notified_of_startup_readiness_and_shutdown() {
    let cluster = Cluster::new().await;
    let path = cluster.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let [http] = free_addresses();
    let mut node = cluster
        .command(&["up", "--engine", "simulated", "--bind", "127.0.0.1:0"])
        .args(["--http", &http.to_string(), "--drain-timeout-secs", "100"])
        .env("NOTIFY_SOCKET", &path)
        .spawn()
        .unwrap();

    let starting = receive(&socket, "STATUS=starting").await;
    assert!(starting.contains("EXTEND_TIMEOUT_USEC="), "{starting}");
    let ready = receive(&socket, "READY=1").await;
    assert!(ready.contains(&format!("http={http}")), "{ready}");
    assert_eq!(status(http, "/v1/models").await, Some(200));

    let pid = Pid::from_raw(node.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let stopping = receive(&socket, "STOPPING=1").await;
    assert!(
        stopping.contains("EXTEND_TIMEOUT_USEC=130000000"),
        "{stopping}"
    );
    let exit = timeout(WAIT_TIMEOUT, node.wait()).await;
    assert!(exit.unwrap().unwrap().success());
}
