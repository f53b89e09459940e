//! 1,000 durable counters on five nodes, which all add to them under kills, freezes, joins and
//! partitions.
//!
//! An addition returns the new count. If an acknowledged one were lost, a later one would return the
//! same count again, or the final count would be lower. The nodes also set reminders on keys that
//! they never call again, and each acknowledged one must fire.
//!
//! - `STARLING_FAULTS`, `STARLING_FAULT_SEED`: the number of faults (default 4) and their seed.
//! - `STARLING_TEST_S3_PORT`: use the bucket `starling` of the S3 server on this port, with the
//!   credentials in `AWS_*`, instead of a directory.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling::{Actor, ActorContext, Durable, JoinConfig, KeyedActors, Mesh, RpcError, StateStore};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::harness::{WAIT_TIMEOUT, send_signal, wait_until};
use crate::support::network::cluster::NetworkCluster;

const NUM_NODES: usize = 5;
const NUM_KEYS: u32 = 1_000;
const RECOVERY_TARGET_MS: u64 = 2_000;
/// Tells [`peer_process`] its name, address, seeds, directory and store, on separate lines.
const PEER_VARIABLE: &str = "STARLING_TEST_PEER";

struct Counter(u64);

impl Actor for Counter {
    type Request = u64;
    type Reply = u64;

    async fn handle(&mut self, amount: u64, _: &mut ActorContext<Self>) -> Result<u64, RpcError> {
        self.0 += amount;
        Ok(self.0)
    }
}

impl Durable for Counter {
    type State = u64;

    fn state(&mut self) -> &mut u64 {
        &mut self.0
    }
}

/// Sets a reminder if the request has a delay, and otherwise reports that one has fired.
struct Alarm(());

impl Actor for Alarm {
    type Request = Option<Duration>;
    type Reply = ();

    async fn handle(
        &mut self,
        delay: Option<Duration>,
        context: &mut ActorContext<Self>,
    ) -> Result<(), RpcError> {
        match delay {
            Some(delay) => drop(context.send_after(delay, None)?),
            None => println!("fired {} 0", context.key()),
        }
        Ok(())
    }
}

impl Durable for Alarm {
    type State = ();

    fn state(&mut self) -> &mut () {
        &mut self.0
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name)?.into_string().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "child process of the test below"]
async fn peer_process() {
    let settings = variable(PEER_VARIABLE).unwrap();
    let [name, address, seeds, dir, store] = Vec::from_iter(settings.lines())[..] else {
        panic!("{settings}");
    };
    let config = JoinConfig::new(name)
        .key_file(format!("{dir}/cluster.key"))
        .data_dir(format!("{dir}/{name}"))
        .bind(address.parse().unwrap());
    let mesh = Mesh::join(seeds.split(',').fold(config, JoinConfig::seed))
        .await
        .unwrap();
    let store = StateStore::open(store).await.unwrap();
    mesh.host("counter", |_| Counter(0))
        .durable(&store)
        .start()
        .await
        .unwrap();

    let counters = mesh
        .actors::<Counter>("counter")
        .unwrap()
        .deadline(Duration::from_secs(1));
    let add = async |_| {
        loop {
            // Half of the additions go to a few keys, so that the sides of a partition collide.
            let key = rand::random_range(0..if rand::random() { 10 } else { NUM_KEYS });
            if let Ok(count) = counters.get(key.to_string()).call(&1).await {
                println!("added {key} {count}");
            }
            sleep(Duration::from_millis(40)).await;
        }
    };
    tokio::join!(
        join_all((0..4).map(add)),
        report_hosts(&mesh, &counters),
        set_reminders(&mesh, &store)
    );
}

async fn set_reminders(mesh: &Mesh, store: &StateStore) {
    let host = mesh.host("alarm", |_| Alarm(())).durable(store);
    host.start().await.unwrap();
    let alarms = mesh.actors::<Alarm>("alarm").unwrap();

    let delay = Duration::from_secs(1);
    loop {
        let alarm = alarms.get(rand::random::<u64>().to_string());
        if alarm.call(&Some(delay)).await.is_ok() {
            println!("set {} 0", alarm.key());
        }
        sleep(delay).await;
    }
}

/// Prints the number of hosts, after the time that the keys of a lost one took to answer again.
async fn report_hosts(mesh: &Mesh, counters: &KeyedActors<Counter>) {
    // For each key that has not answered since: when its first and its latest host were declared
    // down. They differ if a partition has also cut off the host that was to take over.
    let outages = RefCell::new(HashMap::<u32, (Instant, Instant)>::new());
    let probe = async |key: u32| {
        while counters.get(key.to_string()).call(&0).await.is_err() {}
        let (first, latest) = outages.borrow_mut().remove(&key).unwrap();
        println!(
            "recovered {} {}",
            first.elapsed().as_millis(),
            latest.elapsed().as_millis()
        );
    };

    let mut snapshots = mesh.watch();
    let mut owners = HashMap::new();
    let mut probes = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        for key in 10..60 {
            let hosts = counters.hosts(&key.to_string());
            let owner = hosts.first().map(|host| host.record.node.clone());
            if let Some(Some(previous)) = owners.insert(key, owner)
                && mesh.snapshot().node(&previous).is_none()
            {
                let mut outages = outages.borrow_mut();
                let outage = outages.entry(key).or_insert_with(|| {
                    probes.push(probe(key));
                    (now, now)
                });
                outage.1 = now;
            }
        }

        if probes.is_empty() {
            println!("hosts 0 {}", counters.hosts("").len());
        }
        tokio::select! {
            changed = snapshots.changed() => changed.unwrap(),
            Some(()) = probes.next() => {}
        }
    }
}

/// What the nodes have printed.
#[derive(Default)]
struct History {
    acknowledged: HashMap<u64, BTreeSet<u64>>,
    repeated: Vec<(u64, u64)>,
    reminders_set: BTreeSet<u64>,
    reminders_fired: BTreeSet<u64>,
    /// Milliseconds until a key answered, since its first and since its latest host was declared down.
    recoveries: Vec<(u64, u64)>,
    num_hosts: [usize; NUM_NODES],
}

struct Peers {
    net: NetworkCluster,
    store: String,
    env: Vec<(&'static str, String)>,
    children: HashMap<usize, Child>,
    history: Arc<Mutex<History>>,
    readers: JoinSet<()>,
}

impl Peers {
    fn start(&mut self, index: usize, name: &str) {
        let others = Vec::from_iter((0..NUM_NODES).filter(|other| *other != index));
        let address = self.net.host(index).mesh_address();
        let seeds = self.net.seeds(&others).join(",");
        let dir = self.net.cluster.path().display();
        let settings = format!("{name}\n{address}\n{seeds}\n{dir}\n{}", self.store);

        let mut child = Command::new("ip")
            .args(["netns", "exec", self.net.host(index).namespace()])
            .arg(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "mesh_durable_actors::peer_process",
                "--ignored",
                "--nocapture",
            ])
            .env(PEER_VARIABLE, settings)
            .envs(self.env.clone())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();

        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let history = self.history.clone();
        self.readers.spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                history.lock().unwrap().record(index, &line);
            }
            history.lock().unwrap().num_hosts[index] = 0;
        });
        self.children.insert(index, child);
    }

    fn signal(&self, index: usize, name: &str) {
        send_signal(self.children[&index].id().unwrap(), name);
    }

    async fn kill(&mut self, index: usize) {
        self.children.remove(&index).unwrap().kill().await.unwrap();
    }

    /// Waits until each of `nodes` sees exactly that many hosts.
    async fn settle(&self, nodes: &[usize]) {
        let agree = async || {
            let history = self.history.lock().unwrap();
            nodes
                .iter()
                .all(|node| history.num_hosts[*node] == nodes.len())
        };
        wait_until(&format!("{nodes:?} see each other"), WAIT_TIMEOUT, agree).await;
    }
}

impl History {
    fn num_updates(&self) -> usize {
        self.acknowledged.values().map(BTreeSet::len).sum()
    }

    fn record(&mut self, node: usize, line: &str) {
        let words = Vec::from_iter(line.rsplit(' '));
        let [Ok(value), Ok(key), ..] = Vec::from_iter(words.iter().map(|word| word.parse()))[..]
        else {
            return;
        };
        match words[2] {
            "added" if !self.acknowledged.entry(key).or_default().insert(value) => {
                self.repeated.push((key, value))
            }
            "recovered" => {
                // Appears among the faults, which shows whether the next one had begun.
                if value > RECOVERY_TARGET_MS {
                    eprintln!("node {node} waited {value} ms for a key");
                }
                self.recoveries.push((key, value));
            }
            "set" => self.reminders_set.extend([key]),
            "fired" => self.reminders_fired.extend([key]),
            "hosts" => self.num_hosts[node] = value as usize,
            _ => {}
        }
    }
}

/// Injects one fault and undoes it, either at once or after the others have declared it down.
async fn inject_fault(peers: &mut Peers, names: &mut [String], number: usize, rng: &mut StdRng) {
    let victim = rng.random_range(0..NUM_NODES);
    let mut isolated = vec![victim];
    let fault = ["kill", "freeze", "join", "partition"][number % 4];
    match fault {
        "freeze" => peers.signal(victim, "STOP"),
        "partition" => isolated.extend(rng.random_bool(0.5).then_some((victim + 1) % NUM_NODES)),
        _ => peers.kill(victim).await,
    }
    let rest = Vec::from_iter((0..NUM_NODES).filter(|node| !isolated.contains(node)));
    if fault == "partition" {
        peers.net.partition(&isolated, &rest);
    }

    let is_brief = number >= 4 && fault != "join" && rng.random_bool(0.3);
    eprintln!("fault {number}: {fault} {isolated:?}, brief: {is_brief}");
    if is_brief {
        sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
    } else {
        peers.settle(&rest).await;
    }
    if fault == "partition" && !is_brief {
        peers.settle(&isolated).await;
        sleep(Duration::from_secs(1)).await;
    }

    match fault {
        "freeze" => peers.signal(victim, "CONT"),
        "partition" => peers.net.heal(),
        _ => {
            // A new name takes keys from every other node.
            if fault == "join" {
                names[victim] = format!("joined-{number}");
            }
            peers.start(victim, &names[victim]);
        }
    }
    peers.settle(&Vec::from_iter(0..NUM_NODES)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_update_is_lost() {
    let num_faults = variable("STARLING_FAULTS").map_or(4, |text| text.parse().unwrap());
    let seed = variable("STARLING_FAULT_SEED").map_or(1, |text| text.parse().unwrap());
    let net = NetworkCluster::new(NUM_NODES).await;
    let (store, env) = match variable("STARLING_TEST_S3_PORT") {
        Some(port) => {
            let endpoint = format!("http://{}:{port}", net.harness_ip());
            (
                "s3://starling/counters".to_owned(),
                vec![("AWS_ENDPOINT", endpoint)],
            )
        }
        None => (
            net.cluster.data_dir("store").display().to_string(),
            Vec::new(),
        ),
    };
    let mut peers = Peers {
        net,
        store,
        env,
        children: HashMap::new(),
        history: Arc::default(),
        readers: JoinSet::new(),
    };

    let mut names = Vec::from_iter((0..NUM_NODES).map(|index| format!("node-{index}")));
    for (index, name) in names.iter().enumerate() {
        peers.start(index, name);
    }
    peers.settle(&Vec::from_iter(0..NUM_NODES)).await;
    let mut rng = StdRng::seed_from_u64(seed);
    for number in 0..num_faults {
        inject_fault(&mut peers, &mut names, number, &mut rng).await;
    }

    wait_until("enough calls are acknowledged", WAIT_TIMEOUT, async || {
        let history = peers.history.lock().unwrap();
        history.num_updates() > 100 * num_faults && history.reminders_set.len() > num_faults
    })
    .await;

    let reminders = peers.history.lock().unwrap().reminders_set.clone();
    let have_fired = async || reminders.is_subset(&peers.history.lock().unwrap().reminders_fired);
    wait_until("every reminder fires", WAIT_TIMEOUT, have_fired).await;
    eprintln!("{} acknowledged reminders", reminders.len());

    for index in 0..NUM_NODES {
        peers.kill(index).await;
    }
    while peers.readers.join_next().await.is_some() {}

    let history = std::mem::take(&mut *peers.history.lock().unwrap());
    assert_eq!(history.repeated, [], "these keys returned a count twice");
    check_final_counts(&peers, &history).await;

    let num_updates = history.num_updates();
    eprintln!(
        "{num_updates} acknowledged updates of {} keys",
        history.acknowledged.len()
    );
    report_recoveries(&history.recoveries);
}

fn report_recoveries(recoveries: &[(u64, u64)]) {
    let (since_first, since_latest): (Vec<_>, Vec<_>) = recoveries.iter().copied().unzip();
    for (host, mut times) in [("first", since_first), ("latest", since_latest)] {
        times.sort_unstable();
        let [median, p99, longest] =
            [50, 99, 100].map(|rank| times[(times.len() - 1) * rank / 100]);
        eprintln!(
            "{} recoveries, since the key's {host} host was declared down: median {median} ms, p99 {p99} ms, longest {longest} ms",
            times.len()
        );
    }
}

/// Reads every counter on a new cluster, which has only the store to go by.
async fn check_final_counts(peers: &Peers, history: &History) {
    let cluster = &peers.net.cluster;
    let config = JoinConfig::new("reader")
        .key_file(cluster.key_path())
        .bind(([127, 0, 0, 1], 0).into());
    let mesh = Mesh::join(config.data_dir(cluster.data_dir("reader")))
        .await
        .unwrap();
    let store = StateStore::open(&peers.store).await.unwrap();
    mesh.host("counter", |_| Counter(0))
        .durable(&store)
        .start()
        .await
        .unwrap();

    let counters = mesh.actors::<Counter>("counter").unwrap();
    let check = async |(key, counts): (&u64, &BTreeSet<u64>)| {
        let count = counters.get(key.to_string()).call(&0).await.unwrap();
        assert!(
            Some(&count) >= counts.last(),
            "counter {key} went back to {count}"
        );
    };
    stream::iter(&history.acknowledged)
        .for_each_concurrent(8, check)
        .await;
    mesh.leave().await;
}
