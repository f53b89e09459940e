//! One seed: starts the cluster, disturbs it under load, and checks that it recovers.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;

use futures::future::join_all;
use futures::{StreamExt, stream};
use starling::admin::{WorkersResponse, op};
use starling::config::Key;
use tokio::time::sleep;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::cluster::{Cluster, Member, eventually};
use crate::disturbance;
use crate::history::{self, Invariant, REPORT_PREFIX, Report};
use crate::os::{self, Process};
use crate::scenario::{Scenario, pick, random_ms};
use crate::workload::actors::Counters;
use crate::workload::chat;
use crate::workload::responses::Responses;

const INITIAL_RESPONSES: usize = 8;
const STACK_BYTES: usize = 64 << 20;

/// Gauges that are zero on an idle node.
const RESOURCE_GAUGES: &[&str] = &[
    "gateway_requests_in_flight",
    "gateway_permits_in_use",
    "router_reservations",
    "router_queue_depth",
    "router_sessions_waiting",
    "worker_sequences_running",
    "worker_sequences_waiting",
    "worker_kv_blocks_pinned",
    "transfer_leases_open",
];

/// Runs `seed`, prints the nodes' logs and the report, and exits.
pub(crate) fn simulate(seed: u64) {
    let filter = EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| "starling=info,simulation=info".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(TimeAndMachine)
        .with_ansi(false)
        .init();

    // Supervisors catch panics, so a failed assertion in a node would otherwise go unnoticed.
    std::panic::set_hook(Box::new(|panic| {
        if !panic.to_string().contains("injected") {
            history::violate(Invariant::NothingPanics, panic);
        }
    }));

    // Both need the real clock or real entropy.
    starling::node::prometheus::install().unwrap();
    let directory = tempfile::tempdir().unwrap();

    // A new thread has not drawn its hash keys yet.
    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let report = run(seed, directory.path());
            drop(directory);
            println!("{REPORT_PREFIX}{}", serde_json::to_string(&report).unwrap());
            std::process::exit(report.violation.is_some().into());
        });
    thread.unwrap().join().unwrap();
}

struct TimeAndMachine;

impl FormatTime for TimeAndMachine {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        let machine = Process::current_machine();
        let name = machine.as_ref().map_or("", |machine| &machine.name);
        write!(writer, "{:8.3} {name:6}", os::elapsed().as_secs_f64())
    }
}

fn run(seed: u64, directory: &Path) -> Report {
    let mut kernels = os::boot(seed);
    let cluster = Rc::new(Cluster::new(Scenario::draw(), &mut kernels, directory));
    tracing::info!("{:?}", cluster.scenario);

    let main = os::spawn(&cluster.client.clone(), async move {
        let supervisors = cluster
            .members
            .iter()
            .map(|member| cluster.supervise(member));
        tokio::select! {
            _ = join_all(supervisors) => {}
            () = Box::pin(exercise(&cluster)) => {}
        }
    });

    let processes = os::run(&mut kernels, &main);
    for (series, value) in processes.iter().flat_map(|process| process.metrics()) {
        count_series(&series, value);
    }

    // The destructors of a node need its runtime, and the exit follows.
    std::mem::forget(processes);
    history::take_report(os::elapsed())
}

/// Adds a counter to the report, with the labels that tell recovery paths apart.
fn count_series(series: &str, value: f64) {
    let mut parts = series.split(['{', ',', '}']);
    if let Some(name) = parts.next().and_then(|name| name.strip_suffix("_total"))
        && value > 0.0
    {
        let label =
            parts.find(|label| label.starts_with("reason=") || label.starts_with("outcome="));
        history::count(
            &format!("metric {name} {}", label.unwrap_or_default()),
            value as u64,
        );
    }
}

async fn exercise(cluster: &Cluster) {
    let (_spare, initial) = cluster.members.split_last().unwrap();
    join_all(initial.iter().map(Member::start)).await;
    let mesh = cluster.join().await;
    eventually(Invariant::ServiceReturns, async || {
        check_workers(cluster).await
    })
    .await;

    let prompts = chat::draw_prompts(cluster).await;
    let responses = Responses::default();
    let counters = Counters::new(&mesh);
    join_all((0..INITIAL_RESPONSES).map(|_| responses.create_one(cluster, &prompts))).await;

    let is_done = Cell::new(false);
    futures::join!(
        send_load(pick(&[1_500, 4_000]), &is_done, async || chat::send_one(
            cluster, &prompts
        )
        .await),
        send_load(5_000, &is_done, async || responses
            .create_one(cluster, &prompts)
            .await),
        send_load(1_500, &is_done, async || responses.use_one(cluster).await),
        send_load(1_000, &is_done, async || counters.call_one(cluster).await),
        async {
            disturbance::run(cluster).await;
            sleep(random_ms(0..3_000)).await;
            is_done.set(true);
        },
    );

    tracing::info!("the disturbances have ended");
    eventually(Invariant::ServiceReturns, async || {
        check_workers(cluster).await
    })
    .await;
    futures::join!(
        chat::check_recovery(cluster, &prompts),
        responses.check_recovery(cluster),
        counters.check_recovery(cluster),
    );
    eventually(Invariant::ResourcesAreReleased, async || {
        check_resources(cluster)
    })
    .await;
    if cluster.scenario.features.contains(&(Key::kv_events, "on")) {
        eventually(Invariant::IndexConverges, async || check_indexes(cluster)).await;
    }
}

/// Arrivals do not wait for answers, or one frozen gateway would soon hold all clients.
async fn send_load(max_gap_ms: u64, is_done: &Cell<bool>, request: impl AsyncFn()) {
    let arrivals = stream::unfold((), async |()| {
        sleep(random_ms(0..max_gap_ms)).await;
        (!is_done.get()).then_some(((), ()))
    });
    arrivals.for_each_concurrent(None, |()| request()).await;
}

/// Checks that every gateway sees every worker node as serving and routed to.
async fn check_workers(cluster: &Cluster) -> Result<(), String> {
    for gateway in cluster.with_role("gateway") {
        let reply = cluster.admin(gateway, op::WORKERS, ()).await;
        let reply = reply.map_err(|error| error.to_string())?;
        let rows: WorkersResponse = starling_codec::decode(&reply).unwrap();

        for worker in cluster
            .with_role("worker")
            .into_iter()
            .map(Member::first_worker)
        {
            let row = rows.workers.iter().find(|row| row.stats.worker == worker);
            if !row.is_some_and(|row| row.is_routed && row.phase.as_deref() == Some("serving")) {
                return Err(format!("{} sees {worker} as {row:?}", gateway.machine.name));
            }
        }
    }
    Ok(())
}

fn metrics(member: &Member) -> Vec<(String, f64)> {
    member
        .process()
        .map(|process| process.metrics())
        .unwrap_or_default()
}

fn check_resources(cluster: &Cluster) -> Result<(), String> {
    for member in cluster.wanted() {
        for (series, value) in metrics(member) {
            if value != 0.0
                && RESOURCE_GAUGES
                    .iter()
                    .any(|gauge| series.starts_with(gauge))
            {
                return Err(format!("{series} is {value} on {}", member.machine.name));
            }
        }
    }
    Ok(())
}

/// Checks that each router's index has as many blocks as the workers have cached.
fn check_indexes(cluster: &Cluster) -> Result<(), String> {
    let gauge = |member, name| -> f64 {
        let samples = metrics(member).into_iter();
        samples
            .filter_map(|(series, value)| series.starts_with(name).then_some(value))
            .sum()
    };

    let workers = cluster.with_role("worker").into_iter();
    let cached: f64 = workers
        .map(|member| gauge(member, "worker_kv_blocks_cached"))
        .sum();
    for router in cluster.with_role("router") {
        let indexed = gauge(router, "index_blocks");
        if indexed != cached {
            return Err(format!(
                "{} lists {indexed} blocks, and {cached} are cached",
                router.machine.name
            ));
        }
    }
    Ok(())
}
