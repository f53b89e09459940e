//! Leaves a stopping gateway's copies and votes to the others, because its disk may go with it.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::peers::{is_draining, other_gateways};
use super::repair::{STALL_TIMEOUT, reachable_hosts, repair_where};
use super::replicas::Replicas;

const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Continues for as long as it makes progress, until `deadline`.
pub(super) async fn run(replicas: &Replicas, deadline: Instant) {
    let num_responses = replicas.table.ids().len();
    if num_responses == 0 || !has_successor(replicas).await {
        return;
    }

    let started = Instant::now();
    let cause = tokio::select! {
        () = move_all(replicas) => {
            let ms = started.elapsed().as_millis();
            return tracing::info!(num_responses, ms, "handed the stored responses over");
        }
        () = wait_until_all_stop(replicas) => "the other gateways are stopping too",
        () = wait_for_stall(replicas) => "too few gateways respond and can write to their disks",
        () = sleep_until(deadline) => "the time has run out; raise --drain-timeout-secs",
    };
    tracing::warn!(
        cause,
        "some stored responses were not handed over; restart this gateway with its data directory"
    );
}

async fn has_successor(replicas: &Replicas) -> bool {
    // A gateway that has just reported ready may not be listed yet.
    let listed = async {
        while !other_gateways(&replicas.mesh).is_empty() && replicas.hosts("").is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(SUCCESSOR_TIMEOUT, listed).await.ok();
    !replicas.hosts("").is_empty()
}

async fn move_all(replicas: &Replicas) {
    let mut report = repair_where(replicas, |_| true).await;
    loop {
        // What has been moved is safe only while a host that received it remains.
        let hosts = reachable_hosts(replicas);
        let mut supplied = report.supplied;
        supplied.retain(|host| hosts.contains(host));
        if !supplied.is_empty() && report.unfinished.is_empty() {
            return;
        }

        sleep(RETRY_DELAY).await;
        let is_due = |id| supplied.is_empty() || report.unfinished.contains(&id);
        report = repair_where(replicas, is_due).await;
    }
}

/// A successor that has only fallen silent may return, and is waited for.
async fn wait_until_all_stop(replicas: &Replicas) {
    loop {
        sleep(POLL_INTERVAL).await;
        let others = other_gateways(&replicas.mesh);
        if !others.is_empty() && others.iter().all(is_draining) && replicas.hosts("").is_empty() {
            return;
        }
    }
}

async fn wait_for_stall(replicas: &Replicas) {
    let mut num_finished = replicas.progress.num_finished();
    let mut deadline = Instant::now() + STALL_TIMEOUT;
    while Instant::now() < deadline {
        sleep(PROGRESS_INTERVAL).await;
        if replicas.progress.num_finished() > num_finished {
            num_finished = replicas.progress.num_finished();
            deadline = Instant::now() + STALL_TIMEOUT;
        }
    }
}
