//! Tests of the scaling hook's input format and exit handling.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use starling_ids::WorkerId;
use starling_protocol::disagg::WorkerRole;

use crate::planner::policy::{ReplicaCounts, WorkerObservation};
use crate::planner::scaler::{ScaleRequest, Scaler};
use crate::planner::scaling_hook::{ScalingHook, hook_input};
use crate::tests::harness::HANG_TIMEOUT;

fn run_shell(command: &str, args: &[&str]) {
    let status = Command::new("sh").args(["-c", command]).args(args).status();
    assert!(status.expect("the shell starts").success(), "{command}");
}

/// Returns a directory beside the test executable, because /tmp may be mounted `noexec`.
fn script_dir() -> tempfile::TempDir {
    let executable = std::env::current_exe().expect("the test has a path");
    tempfile::tempdir_in(executable.with_file_name("")).expect("create temp dir")
}

/// Writes in a child process. Another test's child could inherit a descriptor of this process, and
/// executing the script would then fail with `ETXTBSY`.
fn write_script(dir: &tempfile::TempDir, body: &str) -> PathBuf {
    let path = dir.path().join("hook");
    run_shell(
        r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#,
        &[path.to_str().expect("UTF-8"), body],
    );
    path
}

async fn run(body: &str, time_limit: Duration) -> Result<(), String> {
    let dir = script_dir();
    ScalingHook {
        path: write_script(&dir, body),
        time_limit,
    }
    .run("{}".to_owned())
    .await
    .map_err(|error| error.to_string())
}

fn scale_request() -> ScaleRequest {
    let node = starling_ids::NodeId::new("host-b").expect("name");
    let worker = WorkerObservation {
        id: WorkerId {
            node: node.clone(),
            index: 0,
        },
        incarnation: starling_ids::Incarnation(1),
        role: WorkerRole::Decode,
        single_phase: false,
        healthy: true,
        removable: true,
        rates: None,
        max_num_seqs: 16,
        max_num_batched_tokens: 512,
        blocks: 100,
        blocks_pinned: 0,
        running: 0,
        waiting: 0,
        queued_tokens: 0,
        prefilled: 0,
        generated: 0,
    };
    let drained = WorkerId { node, index: 1 };
    let desired = ReplicaCounts {
        both: 0,
        prefill: 1,
        decode: 1,
    };

    ScaleRequest {
        model: starling_ids::ModelId::new("m").expect("name"),
        leader: starling_ids::NodeId::new("host-a").expect("name"),
        sequence: 7,
        reason: "because \"so\"".to_owned(),
        desired,
        workers: vec![worker],
        draining: vec![drained.clone()],
        remove: vec![drained],
    }
}

#[test]
fn scale_request_json_is_stable() {
    let expected = concat!(
        r#"{"version":2,"id":"host-a-7","model":"m","leader":"host-a","reason":"because \"so\"","roles":["#,
        r#"{"role":"both","current":0,"desired":0},{"role":"prefill","current":0,"desired":1},"#,
        r#"{"role":"decode","current":1,"desired":1}],"remove":["host-b/1"],"#,
        r#""workers":[{"worker":"host-b/0","role":"decode","healthy":true}]}"#,
    );
    assert_eq!(hook_input(&scale_request()).to_string(), expected);
}

#[tokio::test]
async fn hook_receives_json_on_stdin_and_no_arguments() {
    let dir = script_dir();
    let out = dir.path().join("received");
    let path = write_script(&dir, &format!("cat > {0}; echo $# >> {0}", out.display()));
    let hook = ScalingHook {
        path,
        time_limit: HANG_TIMEOUT,
    };
    hook.scale(&scale_request()).await.expect("hook succeeds");
    let received = std::fs::read_to_string(out).expect("written");
    assert_eq!(received, format!("{}\n0\n", hook_input(&scale_request())));
}

#[tokio::test]
async fn hook_errors_report_exit_status_and_last_stderr_line() {
    let time_limit = HANG_TIMEOUT;
    assert_eq!(
        run("exit 0", time_limit).await,
        Ok(()),
        "a hook may ignore stdin"
    );

    let error = run("echo first >&2; echo no capacity >&2; exit 3", time_limit)
        .await
        .expect_err("nonzero exit");
    assert!(
        error.contains("exited with code 3") && error.ends_with("no capacity"),
        "{error}"
    );

    let error = run("kill -9 $$", time_limit)
        .await
        .expect_err("hook is killed");
    assert!(error.contains("signal"), "{error}");

    let error = run("exec sleep 1000", Duration::from_millis(300))
        .await
        .expect_err("hook times out");
    assert!(error.contains("timed out"), "{error}");

    let missing = ScalingHook {
        path: "/nowhere/hook".into(),
        time_limit,
    };
    assert!(
        missing
            .run(String::new())
            .await
            .expect_err("missing executable")
            .to_string()
            .contains("failed to start")
    );
}

#[tokio::test]
async fn background_child_does_not_block_hook_completion() {
    let dir = script_dir();
    let pid_file = dir.path().join("id");
    let path = write_script(
        &dir,
        &format!("sleep 1000 & echo $! > {}; exit 0", pid_file.display()),
    );
    let hook = ScalingHook {
        path,
        time_limit: HANG_TIMEOUT,
    };
    hook.run("{}".to_owned()).await.expect("the hook succeeds");
    let pid = std::fs::read_to_string(pid_file).expect("written");
    run_shell(r#"kill "$0""#, &[pid.trim()]);
}
