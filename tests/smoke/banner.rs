//! The commands that `starling up` prints, run as they are printed.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::support::harness::{Cluster, WAIT_TIMEOUT, client};

/// Starts a node, and returns what it prints up to and including its `ready` line.
async fn start(mut command: Command) -> (Child, Vec<String>) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(child.stdout.as_mut().unwrap()).lines();

    let mut lines: Vec<String> = Vec::new();
    while !lines.last().is_some_and(|line| line.starts_with("ready ")) {
        let line = tokio::time::timeout(WAIT_TIMEOUT, stdout.next_line()).await;
        lines.push(line.unwrap().unwrap().expect("the node exited"));
    }
    (child, lines)
}

#[tokio::test(flavor = "multi_thread")]
async fn banner_examples_work_with_another_data_directory_and_model() {
    let cluster = Cluster::new().await;
    let mut up = cluster.command(&["up", "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    up.args(["--engine", "simulated", "--served-model-name", "mine"])
        .args(["--data-dir", "my data"])
        .current_dir(cluster.path());
    let (_node, banner) = start(up).await;

    let find = |text: &str| {
        let line = banner.iter().find(|line| line.contains(text));
        line.unwrap_or_else(|| panic!("no {text} in {banner:#?}"))
    };
    let words = |text: &str| shlex::split(find(text)).unwrap();
    let command = |text: &str| {
        let mut command = cluster.command(&[]);
        command.args(&words(text)[1..]);
        command
    };

    // `make test` does not require curl, so the test sends curl's URL and body itself.
    let curl = words("  curl ");
    let request = client().post(&curl[1]).body(curl.last().unwrap().clone());
    let response = request.header("content-type", "application/json").send();
    assert_eq!(response.await.unwrap().status(), 200);

    let mut chat = command(" chat");
    chat.args(["-m", "Hello", "--max-tokens", "4"]);
    let output = chat.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");

    let (_worker, printed) = start(command(" join ")).await;
    let ready = printed.last().unwrap();
    assert!(ready.contains(" model=mine "), "{ready}");
}
