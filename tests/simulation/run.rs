//! One seed: starts the cluster, disturbs it under load, and checks that it recovers.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;

use futures::future::{OptionFuture, join_all};
use futures::{StreamExt, stream};
use starling::admin::{AdminMessage, WorkersResponse};
use starling::config::Key;
use starling_metrics::Metric;
use tokio::time::sleep;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::cluster::{Cluster, Member, eventually};
use crate::disturbance;
use crate::history::{self, Invariant, REPORT_PREFIX, Report};
use crate::operator;
use crate::oracle::ADAPTERS;
use crate::os::{self, Process};
use crate::scenario::{Scenario, random_ms};
use crate::scenarios::{harness, hostile_tenant, writer_faults};
use crate::server::Server;
use crate::workload::actors::Counters;
use crate::workload::batch::Batch;
use crate::workload::caching;
use crate::workload::chat::Chats;
use crate::workload::prompt::Prompt;
use crate::workload::responses::Responses;

const INITIAL_RESPONSES: usize = 8;
/// Of every `SEED_PERIOD` seeds, one runs the hostile tenant scenario and one the writer faults.
const SEED_PERIOD: u64 = 16;
const HOSTILE_SEED_OFFSET: u64 = 7;
const WRITER_SEED_OFFSET: u64 = 2;
const STACK_BYTES: usize = 64 << 20;

/// Gauges that are zero on an idle node.
const RESOURCE_GAUGES: &[Metric] = &[
    Metric::GatewayRequestsInFlight,
    Metric::GatewayRequestsWaiting,
    Metric::GatewayPermitsInUse,
    Metric::RouterReservations,
    Metric::RouterQueueDepth,
    Metric::RouterSessionsWaiting,
    Metric::WorkerSequencesRunning,
    Metric::WorkerSequencesWaiting,
    Metric::WorkerKvBlocksPinned,
    Metric::KvConnectorBlocksPinned,
    Metric::TransferLeasesOpen,
    Metric::StreamsOpen,
];

/// Runs `seed`, prints the nodes' logs and the report, and exits.
pub(crate) fn simulate(seed: u64) {
    match seed % SEED_PERIOD {
        HOSTILE_SEED_OFFSET => harness::simulate_seed(seed, hostile_tenant::exercise),
        WRITER_SEED_OFFSET => harness::simulate_seed(seed, writer_faults::exercise),
        _ => simulate_with(seed, Scenario::draw, exercise),
    }
}

/// Like [`simulate`], for any cluster and clients. Both functions run under the seed's control.
pub(crate) fn simulate_with(
    seed: u64,
    scenario: impl FnOnce() -> Scenario + Send + 'static,
    exercise: impl AsyncFnOnce(&Cluster) + Send + 'static,
) {
    let filter = EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| "starling=info,simulation=info".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(TimeAndMachine)
        .with_ansi(false)
        .init();

    // Supervisors catch panics, so a failed assertion in a node would otherwise go unnoticed.
    std::panic::set_hook(Box::new(|panic| {
        // A failed assertion of the simulation itself may quote an injected error.
        let is_in_test = (panic.location()).is_some_and(|at| at.file().starts_with("tests/"));
        if is_in_test || !panic.to_string().contains("injected") {
            history::violate(Invariant::NothingPanics, panic);
        }
    }));

    // Paths reach the network and the models' versions, so they must be the same in every run.
    let directory = tempfile::tempdir().unwrap();
    std::env::set_current_dir(&directory).unwrap();

    // The first recorder calibrates a timer. That takes 200 ms of real time, and differs between runs.
    os::simulate_clock_and_entropy(seed);
    starling::node::prometheus::install().unwrap();

    // A new thread has not drawn its hash keys yet.
    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let report = run(seed, Path::new("/proc/self/cwd"), scenario, exercise);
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

fn run(
    seed: u64,
    directory: &Path,
    scenario: impl FnOnce() -> Scenario,
    exercise: impl AsyncFnOnce(&Cluster) + 'static,
) -> Report {
    let mut kernels = os::boot(seed);
    let cluster = Rc::new(Cluster::new(scenario(), &mut kernels, directory));
    tracing::info!("{:?}", cluster.scenario);

    let main = os::spawn(&cluster.client.clone(), async move {
        let supervisors = cluster
            .members
            .iter()
            .map(|member| cluster.supervise(member));
        tokio::select! {
            _ = join_all(supervisors), if !cluster.members.is_empty() => {}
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
        let label = parts.find_map(|label| {
            label
                .strip_prefix("reason=")
                .or(label.strip_prefix("outcome="))
                .or(label.strip_prefix("mechanism="))
                .or(label.strip_prefix("transport="))
        });
        history::count(
            format!("{name} {}", label.unwrap_or_default().trim_matches('"')).trim_end(),
            value as u64,
        );
    }
}

async fn exercise(cluster: &Cluster) {
    let scenario = &cluster.scenario;
    if let Some(server) = &scenario.server {
        let (dialect, has_connector) = (server.dialect, server.has_connector);
        history::count(&format!("server {dialect:?}, connector={has_connector}"), 1);
    }

    let (_spare, initial) = cluster.members.split_last().unwrap();
    join_all(initial.iter().map(Member::start)).await;
    let mesh = OptionFuture::from(scenario.has_actors.then(|| cluster.join())).await;
    eventually(Invariant::ServiceReturns, async || {
        check_workers(cluster).await
    })
    .await;

    let prompts = Prompt::draw_all();
    let chats = Chats::new(cluster, &prompts);
    let responses = Responses::default();
    let counters = mesh.as_ref().map(Counters::new);

    let create_response = async || {
        if scenario.has_responses {
            responses.create_one(cluster, &prompts).await;
        }
    };
    let call_actor = async || {
        if let Some(counters) = &counters {
            counters.call_one(cluster).await;
        }
    };
    join_all((0..INITIAL_RESPONSES).map(|_| create_response())).await;
    caching::probe_isolation(cluster).await;

    let batch = scenario.has_batch.then(|| Batch::submit(cluster, &prompts));
    let batch = OptionFuture::from(batch).await;

    let is_done = Cell::new(false);
    futures::join!(
        send_load(scenario.max_chat_gap_ms, &is_done, || chats.send_some()),
        send_load(5_000, &is_done, &create_response),
        send_load(1_500, &is_done, || responses.use_one(cluster)),
        Box::pin(change_adapters(cluster, &is_done)),
        send_load(1_000, &is_done, &call_actor),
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
    if scenario.has_desired_state() {
        eventually(Invariant::DesiredStateConverges, async || {
            Box::pin(operator::check_convergence(cluster)).await?;
            check_workers(cluster).await
        })
        .await;
    }
    futures::join!(
        chats.check_recovery(),
        responses.check_recovery(cluster),
        OptionFuture::from(batch.as_ref().map(|batch| batch.check_recovery(cluster))),
        OptionFuture::from(counters.as_ref().map(|all| all.check_recovery(cluster))),
    );

    cluster.is_faulty.set(false);
    futures::join!(
        chats.send_some(),
        chats.send_to_adapters(),
        caching::probe_isolation(cluster),
        create_response(),
        call_actor()
    );
    caching::probe_reuse(cluster).await;
    chats.abandon_long_request().await;

    let servers = cluster
        .members
        .iter()
        .filter_map(|member| member.server.as_ref());
    servers.for_each(Server::check_penalized_requests);
    eventually(Invariant::ResourcesAreReleased, async || {
        check_resources(cluster)
    })
    .await;
    if scenario
        .features
        .contains(&(Key::kv_events, "on".to_owned()))
    {
        check_cache_reports(cluster).await;
    }
}

/// Checks that what the engines cache reaches the indexes, and that nothing else stays there.
async fn check_cache_reports(cluster: &Cluster) {
    let converge = async || {
        eventually(Invariant::IndexConverges, async || {
            check_inventories(cluster)?;
            check_indexes(cluster)
        })
        .await;
    };
    converge().await;

    let servers = cluster.wanted().into_iter();
    for (_, server) in servers.filter_map(|member| member.server.as_ref()?.current()) {
        server.evict_half();
    }
    converge().await;
}

async fn change_adapters(cluster: &Cluster, is_done: &Cell<bool>) {
    if !cluster.scenario.has_adapters {
        return;
    }

    join_all(ADAPTERS.map(|name| operator::add_adapter(cluster, name))).await;
    while !is_done.get() {
        operator::change_adapter(cluster).await;
        sleep(random_ms(0..4_000)).await;
    }
}

/// Arrivals do not wait for answers, or one frozen gateway would soon hold all clients.
pub(crate) async fn send_load(max_gap_ms: u64, is_done: &Cell<bool>, request: impl AsyncFn()) {
    let arrivals = stream::unfold((), async |()| {
        sleep(random_ms(0..max_gap_ms)).await;
        (!is_done.get()).then_some(((), ()))
    });
    arrivals.for_each_concurrent(None, |()| request()).await;
}

/// Checks that every gateway sees every worker as serving and routed to.
pub(crate) async fn check_workers(cluster: &Cluster) -> Result<(), String> {
    for gateway in cluster.with_role("gateway") {
        let reply = cluster.admin(gateway, AdminMessage::Workers).await;
        let rows: WorkersResponse = reply.map_err(|error| error.to_string())?;

        for worker in cluster
            .with_role("worker")
            .into_iter()
            .flat_map(Member::workers)
        {
            let row = rows.workers.iter().find(|row| row.stats.worker == worker);
            if !row.is_some_and(|row| row.is_routed && row.phase.as_deref() == Some("serving")) {
                return Err(format!("{} sees {worker} as {row:?}", gateway.machine.name));
            }
        }
    }
    Ok(())
}

/// Returns the sum of a gauge's series on one node.
fn gauge(member: &Member, metric: Metric) -> f64 {
    let samples = member
        .process()
        .into_iter()
        .flat_map(|process| process.metrics());
    samples
        .filter(|(series, _)| series.split('{').next() == Some(metric.name()))
        .map(|(_, value)| value.abs())
        .sum()
}

fn check_resources(cluster: &Cluster) -> Result<(), String> {
    for (member, metric) in itertools::iproduct!(cluster.wanted(), RESOURCE_GAUGES) {
        let value = gauge(member, *metric);
        if value != 0.0 {
            return Err(format!(
                "{} is {value} on {}",
                metric.name(),
                member.machine.name
            ));
        }
    }

    for member in cluster.wanted() {
        let server = member.server.as_ref().and_then(Server::current);
        if server.is_some_and(|(_, server)| server.num_open_requests() > 0) {
            return Err(format!(
                "the server of {} has requests",
                member.machine.name
            ));
        }
    }
    Ok(())
}

/// Checks each worker node's count of cached blocks against its server's.
fn check_inventories(cluster: &Cluster) -> Result<(), String> {
    for member in cluster.wanted() {
        let Some((_, server)) = member.server.as_ref().and_then(Server::current) else {
            continue;
        };

        let (min, max) = server.announced_blocks();
        let known = gauge(member, Metric::WorkerKvBlocksCached) as usize;
        if !(min..=max).contains(&known) {
            let name = &member.machine.name;
            return Err(format!("{name} knows {known} blocks, not {min} to {max}"));
        }
    }
    Ok(())
}

/// Checks that each router's index has as many blocks as the workers have in all tiers.
fn check_indexes(cluster: &Cluster) -> Result<(), String> {
    let workers = cluster.with_role("worker").into_iter();
    let tiers = [Metric::WorkerKvBlocksCached, Metric::KvTierBlocks];
    let cached: f64 = itertools::iproduct!(workers, tiers)
        .map(|(member, tier)| gauge(member, tier))
        .sum();
    for router in cluster.with_role("router") {
        let indexed = gauge(router, Metric::IndexBlocks);
        if indexed != cached {
            return Err(format!(
                "{} lists {indexed} blocks, and {cached} are cached",
                router.machine.name
            ));
        }
    }
    Ok(())
}
