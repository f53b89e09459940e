//! Fuzzes gossip with corrupted, forged, replayed and authentic but malformed datagrams. Runs for
//! `STARLING_FUZZ_SECONDS` (default 1).

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::{Incarnation, NodeId};

use super::*;
use crate::membership::{Identity, SwimDriver, SwimEffect};

const CLUSTER: &str = "fuzz";
/// The victim is recreated after this many rounds, to bound the fake members that fuzzed packets
/// add to it.
const ROUNDS_PER_RESET: u64 = 2_000;

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn new_swim_driver(name: &str, port: u16, seed: u64) -> SwimDriver {
    let node = NodeId::new(name).expect("valid node name");
    SwimDriver::new(
        Identity::new(node, address(port), Incarnation(2)),
        seed,
        Duration::from_secs(1),
    )
}

/// Captures the gossip payloads of a four-node cluster during its first ten seconds.
fn corpus(seed: u64) -> Vec<Vec<u8>> {
    let mut drivers: Vec<SwimDriver> = (0..4)
        .map(|n| new_swim_driver(&format!("n{n}"), 1 + n, seed + u64::from(n)))
        .collect();
    drivers
        .iter_mut()
        .skip(1)
        .for_each(|driver| driver.set_seeds(vec![address(1)]));

    let mut payloads = Vec::new();
    let mut now = Duration::from_secs(1);
    for step in 0..200u64 {
        now += Duration::from_millis(50);
        let mut sent = Vec::new();
        for (from, driver) in (1..).zip(&mut drivers) {
            driver.tick(now);
            if step == 100 {
                driver.announce_version(step, None);
            }
            for effect in driver.take_effects() {
                if let SwimEffect::Send { to, payload } = effect {
                    sent.push((from, to, payload));
                }
            }
        }

        for (from, to, payload) in sent {
            let to = usize::from(to.port()) - 1;
            if let Some(driver) = drivers.get_mut(to) {
                assert_eq!(driver.receive(address(from), &payload, now), Ok(()));
            }
            payloads.push(payload);
        }
    }

    assert!(
        payloads.len() > 100 && drivers[0].members().len() == 3,
        "{} payloads",
        payloads.len()
    );
    payloads
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut StdRng, other: &[u8]) {
    for _ in 0..rng.random_range(0..5) {
        let index = rng.random_range(0..=bytes.len());
        match rng.random_range(0..6) {
            0 if index < bytes.len() => drop(bytes.remove(index)),
            1 => bytes.insert(index, rng.random()),
            2 => bytes.truncate(index),
            3 => bytes.extend_from_slice(&other[..rng.random_range(0..=other.len())]),
            4 => bytes.resize(rng.random_range(0..2_000), rng.random()),
            _ => {
                if let Some(byte) = bytes.get_mut(index) {
                    *byte ^= 1 << rng.random_range(0..8);
                }
            }
        }
    }
}

/// A victim node and two attackers: one with a valid key and one without.
struct Harness {
    opener: GossipOpener,
    victim: SwimDriver,
    insider: GossipSealer,
    outsider: GossipSealer,
    captured: Vec<Vec<u8>>,
}

impl Harness {
    fn new(seed: u64) -> Self {
        let ring = KeyRing::from(ClusterKey::from_bytes([1; 32]));
        let ring = ring
            .add(ClusterKey::from_bytes([2; 32]))
            .expect("key should be new to the ring");
        let keys = ring.gossip_keys();
        let outsider_keys = KeyRing::from(ClusterKey::from_bytes([3; 32])).gossip_keys();
        let sender = |salt| {
            SenderId::new(
                &NodeId::new("attacker").expect("valid node name"),
                Incarnation(1),
                salt,
            )
        };
        Self {
            opener: GossipOpener::new(keys.clone(), CLUSTER),
            victim: new_swim_driver("n0", 1, seed),
            insider: GossipSealer::new(&keys[1], CLUSTER, sender(seed)),
            outsider: GossipSealer::new(&outsider_keys[0], CLUSTER, sender(seed)),
            captured: Vec::new(),
        }
    }

    fn receive(&mut self, datagram: &[u8], now: Duration) -> Result<(), DropReason> {
        let payload = self.opener.open(datagram)?;
        self.victim.receive(address(9), &payload, now)
    }

    fn round(&mut self, rng: &mut StdRng, corpus: &[Vec<u8>], now: Duration) -> Vec<u8> {
        let pick = |rng: &mut StdRng| corpus[rng.random_range(0..corpus.len())].clone();
        let mut payload = pick(rng);
        let other = pick(rng);

        let mut datagram = match rng.random_range(0..4) {
            // An insider can authenticate arbitrary payloads.
            0 => {
                mutate(&mut payload, rng, &other);
                payload.truncate(MAX_DATAGRAM_BYTES - SEAL_OVERHEAD);
                self.insider
                    .seal(&payload)
                    .expect("payload should fit in a datagram")
            }
            1 => self
                .outsider
                .seal(&payload)
                .expect("payload should fit in a datagram"),
            2 if !self.captured.is_empty() => {
                self.captured[rng.random_range(0..self.captured.len())].clone()
            }
            _ => self
                .insider
                .seal(&payload)
                .expect("payload should fit in a datagram"),
        };

        if rng.random_bool(0.3) {
            mutate(&mut datagram, rng, &other);
        } else if self.captured.len() < 64 {
            self.captured.push(datagram.clone());
        }

        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let first = self.receive(&datagram, now);
            let replay = self.receive(&datagram, now);
            self.victim.tick(now);
            (first, replay)
        }));
        let (_, replay) = outcome.unwrap_or_else(|_| panic!("panicked on input {datagram:?}"));
        assert!(
            replay.is_err(),
            "replayed datagram was accepted: {datagram:?}"
        );

        datagram
    }
}

#[test]
fn fuzz_gossip_datagrams() {
    let seconds = std::env::var_os("STARLING_FUZZ_SECONDS")
        .and_then(|text| text.to_str()?.parse::<u64>().ok());
    let end = Instant::now() + Duration::from_secs(seconds.unwrap_or(1));
    let seed = crate::transport::wire::fuzz_seeds::initial_seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let corpus = corpus(seed);
    let mut harness = Harness::new(seed);

    let mut rounds = 0_u64;
    while Instant::now() < end {
        rounds += 1;
        if rounds.is_multiple_of(ROUNDS_PER_RESET) {
            harness = Harness::new(seed.wrapping_add(rounds));
        }

        harness.round(
            &mut rng,
            &corpus,
            Duration::from_secs(1) + Duration::from_millis(rounds),
        );

        let sent = harness
            .victim
            .take_effects()
            .into_iter()
            .filter_map(|effect| match effect {
                SwimEffect::Send { payload, .. } => Some(payload.len()),
                _ => None,
            });
        let (packets, longest) = sent.fold((0, 0), |(packets, longest), length| {
            (packets + 1, longest.max(length))
        });
        assert!(
            packets <= 200,
            "one datagram triggered {packets} packets, seed {seed}, round {rounds}"
        );
        assert!(
            longest + SEAL_OVERHEAD <= MAX_DATAGRAM_BYTES,
            "response of {longest} bytes, seed {seed}, round {rounds}"
        );
    }

    println!("{rounds} datagrams");
}

#[test]
fn drop_reasons_have_distinct_labels() {
    let mut harness = Harness::new(1);
    let authentic = harness
        .insider
        .seal(b"\x07nonsense")
        .expect("encryption should succeed");
    let mut forged = authentic.clone();
    *forged.last_mut().expect("datagram should not be empty") ^= 1;
    let mut wrong_version = authentic.clone();
    wrong_version[0] = 9;
    let wrong_key = harness
        .outsider
        .seal(b"x")
        .expect("encryption should succeed");

    let now = Duration::from_secs(1);
    let actual: Vec<&str> = [
        &forged[..],
        &wrong_version,
        &wrong_key,
        &authentic[..10],
        &[0; MAX_DATAGRAM_BYTES + 1],
        &authentic,
        &authentic,
    ]
    .iter()
    .map(|datagram| {
        harness
            .receive(datagram, now)
            .expect_err("datagram should be dropped")
            .label()
    })
    .collect();

    let labels = [
        "forged",
        "version",
        "unknown_key",
        "short",
        "oversized",
        "malformed",
        "replayed",
    ];
    assert_eq!(actual, labels);
}
