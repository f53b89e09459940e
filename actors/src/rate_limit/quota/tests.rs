//! Quota protocol tests, including a simulation with delays, restarts, partitions and message loss.

use std::time::Duration;

use proptest::prelude::*;
use starling_ids::NodeId;

use super::client::{ChargeOutcome, OutputLimit, QuotaClient};
use super::server::QuotaServer;
use super::{BURST_SECS, LEASE_TTL, LeaseRequest, QuotaLease, rank_owners};

/// Hashes two integers with the SplitMix64 finalizer.
fn mix(seed: u64, number: u64) -> u64 {
    let mut x = seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

const TICK_MS: u64 = 20;
const WINDOW_MS: u64 = 60_000;

fn lease_request(per_minute: u64) -> LeaseRequest {
    LeaseRequest {
        tenant: "t".to_owned(),
        per_minute,
        requested: 0,
        debt: 0,
        debt_age: Duration::ZERO,
    }
}

fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

#[derive(Debug, Clone)]
struct Scenario {
    seed: u64,
    clients: usize,
    per_minute: u64,
    max_request_tokens: u64,
    seconds: u64,
    /// Interval between server restarts; 0 disables them.
    server_restart_ms: u64,
    /// Odd-numbered clients use a second server.
    partitioned: bool,
    /// Loss rate of lease requests. A loss triggers the local fallback.
    lost_per_mille: u64,
    /// Interval between client restarts; 0 disables them.
    client_restart_ms: u64,
    delay_ms: u64,
    /// Maximum clock drift. If nonzero, clocks also have random offsets.
    drift_per_mille: u64,
    /// Requests settle up to 20 s later, with output lengths that differ from the reservation.
    with_outputs: bool,
}

impl Scenario {
    /// Returns a node's local time. Clients are numbered from 0 and servers from 100.
    fn clock(&self, node: usize, now: u64) -> Duration {
        let sample = mix(self.seed ^ 0xc10c, node as u64);
        let drift = (sample % (2 * self.drift_per_mille + 1)) as f64 - self.drift_per_mille as f64;
        let started_s = if self.drift_per_mille == 0 {
            0.0
        } else {
            ((sample >> 32) % 1_000_000) as f64
        };
        Duration::from_secs_f64(started_s + now as f64 / 1e3 * (1.0 + drift / 1e3))
    }
}

/// An in-flight lease request or response.
struct Message {
    due_ms: u64,
    sent_ms: u64,
    client: usize,
    debt: u64,
    requested: u64,
    lease: Option<QuotaLease>,
    lost: bool,
}

#[derive(Default)]
struct History {
    /// Time and cost of each admitted request.
    charges: Vec<(u64, u64)>,
    /// Grant times per server instance.
    grants: Vec<Vec<u64>>,
    /// Time and size of each refund.
    refunds: Vec<(u64, u64)>,
    /// Times of local fallback grants.
    local_grants: Vec<u64>,
    client_instances: usize,
}

struct Simulation<'a> {
    scenario: &'a Scenario,
    clients: Vec<(QuotaClient, bool)>,
    servers: [(QuotaServer, usize); 2],
    messages: Vec<Message>,
    /// Completion time, client, that client's restart count, expected tokens and actual tokens.
    pending_outputs: Vec<(u64, usize, usize, u64, u64)>,
    client_epochs: Vec<usize>,
    history: History,
    rng_counter: u64,
}

impl Simulation<'_> {
    fn sample(&mut self, bound: u64) -> u64 {
        self.rng_counter += 1;
        mix(self.scenario.seed, self.rng_counter) % bound.max(1)
    }

    fn send_lease_request(&mut self, client: usize, debt: u64, requested: u64, now: u64) {
        self.clients[client].1 = true;
        let lost = self.sample(1_000) < self.scenario.lost_per_mille;
        let due_ms = now + 1 + self.sample(self.scenario.delay_ms);
        self.messages.push(Message {
            due_ms,
            sent_ms: now,
            client,
            debt,
            requested,
            lease: None,
            lost,
        });
    }

    fn deliver(&mut self, now: u64) {
        let (due, rest) = std::mem::take(&mut self.messages)
            .into_iter()
            .partition(|message| message.due_ms <= now);
        self.messages = rest;

        for mut message in due {
            let (quota, renewing) = &mut self.clients[message.client];
            match message.lease {
                _ if message.lost => {
                    let clock = self.scenario.clock(message.client, now);
                    quota.grant_local_share(
                        "t",
                        self.scenario.per_minute,
                        self.scenario.clients,
                        clock,
                    );
                    self.history.local_grants.push(now);
                    *renewing = false;
                }
                Some(lease) => {
                    quota.apply_lease(
                        "t",
                        lease,
                        self.scenario.clock(message.client, message.sent_ms),
                    );
                    *renewing = false;
                }
                None => {
                    let index = usize::from(self.scenario.partitioned && message.client % 2 == 1);
                    let (server, epoch) = &mut self.servers[index];
                    let request = LeaseRequest {
                        requested: message.requested,
                        debt: message.debt,
                        ..lease_request(self.scenario.per_minute)
                    };
                    let lease = server.grant(&request, self.scenario.clock(100 + index, now));
                    if lease.tokens > 0 {
                        self.history.grants[*epoch].push(now);
                    }

                    message.lease = Some(lease);
                    message.due_ms = now + 1 + self.sample(self.scenario.delay_ms);
                    self.messages.push(message);
                }
            }
        }
    }

    fn inject_restarts(&mut self, now: u64) {
        let every = |period: u64| period > 0 && now > 0 && now.is_multiple_of(period);
        if every(self.scenario.server_restart_ms / TICK_MS * TICK_MS) {
            let index = self.sample(2) as usize;
            self.servers[index] = (QuotaServer::default(), self.history.grants.len());
            self.history.grants.push(Vec::new());
        }
        if every(self.scenario.client_restart_ms / TICK_MS * TICK_MS) {
            let client = self.sample(self.scenario.clients as u64) as usize;
            // A restart drops the client's in-flight messages.
            self.messages.retain(|message| message.client != client);
            self.clients[client] = (QuotaClient::default(), false);
            self.history.client_instances += 1;
            self.client_epochs[client] += 1;
        }
    }

    fn settle_outputs(&mut self, now: u64) {
        let (ended, rest) = std::mem::take(&mut self.pending_outputs)
            .into_iter()
            .partition(|(end, ..)| *end <= now);
        self.pending_outputs = rest;
        for (_, client, epoch, expected, actual) in ended {
            // Requests from before a restart are never settled.
            if self.client_epochs[client] == epoch {
                self.clients[client].0.settle(
                    "t",
                    expected,
                    actual,
                    self.scenario.clock(client, now),
                );
                self.history
                    .refunds
                    .push((now, expected.saturating_sub(actual)));
            }
        }
    }

    fn request(&mut self, client: usize, now: u64) {
        let clock = self.scenario.clock(client, now);
        let mut tokens = 1 + self.sample(self.scenario.max_request_tokens);
        let mut expected = 0;
        if self.scenario.with_outputs {
            expected = self.clients[client]
                .0
                .expected_output_tokens("t", self.scenario.max_request_tokens, clock)
                .min(tokens);
            tokens = tokens.max(expected);
        }

        match self.clients[client].0.try_charge("t", tokens, clock) {
            ChargeOutcome::Charged => {
                self.history.charges.push((now, tokens));
                if self.scenario.with_outputs {
                    let end = now + self.sample(20_000);
                    let actual = self.sample(2 * expected + 1);
                    self.pending_outputs.push((
                        end,
                        client,
                        self.client_epochs[client],
                        expected,
                        actual,
                    ));
                }
            }
            ChargeOutcome::NeedsLease { debt, requested } if !self.clients[client].1 => {
                self.send_lease_request(client, debt, requested, now)
            }
            ChargeOutcome::NeedsLease { .. } | ChargeOutcome::Denied(_) => {}
        }
    }
}

fn run(scenario: &Scenario) -> History {
    let history = History {
        grants: vec![Vec::new(), Vec::new()],
        client_instances: scenario.clients,
        ..History::default()
    };
    let clients = (0..scenario.clients)
        .map(|_| (QuotaClient::default(), false))
        .collect();
    let servers = [(QuotaServer::default(), 0), (QuotaServer::default(), 1)];

    let mut run = Simulation {
        scenario,
        clients,
        servers,
        messages: Vec::new(),
        pending_outputs: Vec::new(),
        client_epochs: vec![0; scenario.clients],
        history,
        rng_counter: 0,
    };

    for now in (0..scenario.seconds * 1_000).step_by(TICK_MS as usize) {
        run.inject_restarts(now);
        run.deliver(now);
        run.settle_outputs(now);
        for client in 0..scenario.clients {
            run.request(client, now);
        }
    }

    run.history
}

/// Checks the documented bound over one-minute windows and returns the peak fraction of it used.
fn check_bound(scenario: &Scenario, history: &History) -> Result<f64, TestCaseError> {
    let rate = scenario.per_minute as f64 / 60.0;
    let mut end = 0;
    let mut sum = 0u64;
    let mut worst = 0.0f64;
    let mut next = 0;

    for (from, tokens) in &history.charges {
        while end < history.charges.len() && history.charges[end].0 < from + WINDOW_MS {
            sum += history.charges[end].1;
            end += 1;
        }
        sum -= tokens;

        // Check one window per 200 ms.
        if *from < next {
            continue;
        }
        next = from + 200;

        let earliest = from.saturating_sub(LEASE_TTL.as_millis() as u64);
        let in_window = |times: &Vec<u64>| {
            times
                .iter()
                .any(|at| (earliest..from + WINDOW_MS).contains(at))
        };
        let server_instances = history
            .grants
            .iter()
            .filter(|times| in_window(times))
            .count() as f64;

        let burst = rate * BURST_SECS + 1.0;
        let seconds = WINDOW_MS as f64 / 1e3
            + LEASE_TTL.as_secs_f64() * (1.0 + scenario.drift_per_mille as f64 / 500.0);
        let mut concurrent_servers = if scenario.partitioned { 2.0 } else { 1.0 };
        let mut bursts = server_instances * burst;
        if in_window(&history.local_grants) {
            concurrent_servers += 1.0;
            // Each client instance starts with a full fallback bucket.
            bursts += history.client_instances as f64 / scenario.clients as f64 * rate * BURST_SECS
                + history.client_instances as f64;
        }

        let drift_factor = 1.0 + scenario.drift_per_mille as f64 / 1e3;
        let refunds = history
            .refunds
            .iter()
            .filter(|(at, _)| (earliest..from + WINDOW_MS).contains(at));
        let refunded: u64 = refunds.map(|(_, tokens)| tokens).sum();
        let granted = concurrent_servers * rate * drift_factor * seconds + bursts;
        let bound = granted
            + refunded as f64
            + history.client_instances as f64 * (scenario.max_request_tokens + 1) as f64;

        let sum = sum + tokens;
        prop_assert!(
            sum as f64 <= bound,
            "{sum} tokens from {from} ms, bound {bound}, {server_instances} server instances"
        );
        worst = worst.max(sum as f64 / bound);
    }

    Ok(worst)
}

fn baseline_scenario() -> Scenario {
    Scenario {
        seed: 1,
        clients: 8,
        per_minute: 60_000,
        max_request_tokens: 200,
        seconds: 180,
        server_restart_ms: 0,
        partitioned: false,
        lost_per_mille: 0,
        client_restart_ms: 0,
        delay_ms: 40,
        drift_per_mille: 0,
        with_outputs: false,
    }
}

#[test]
fn greedy_clients_converge_to_rate_limit() {
    let scenario = baseline_scenario();
    let history = run(&scenario);
    let worst = check_bound(&scenario, &history).expect("within the bound");
    let admitted: u64 = history
        .charges
        .iter()
        .filter(|(at, _)| *at >= 60_000)
        .map(|(_, tokens)| tokens)
        .sum();
    eprintln!(
        "admitted {admitted} tokens in two minutes at 60,000/min; peak {worst:.2} of the bound"
    );
    assert!(
        (114_000..=124_000).contains(&admitted),
        "{admitted} in two minutes of 60,000 each"
    );
}

#[test]
fn clients_use_local_share_without_server() {
    let scenario = Scenario {
        lost_per_mille: 1_000,
        ..baseline_scenario()
    };
    let history = run(&scenario);
    check_bound(&scenario, &history).expect("within the bound");
    let admitted: u64 = history
        .charges
        .iter()
        .filter(|(at, _)| *at >= 60_000)
        .map(|(_, tokens)| tokens)
        .sum();
    assert!(
        (90_000..=130_000).contains(&admitted),
        "{admitted} in two minutes of 60,000 each"
    );
}

#[test]
fn each_server_restart_adds_at_most_one_burst() {
    let scenario = Scenario {
        server_restart_ms: 10_000,
        ..baseline_scenario()
    };
    let history = run(&scenario);
    let worst = check_bound(&scenario, &history).expect("within the bound");
    assert!(worst > 0.5, "bound is too loose: peak usage {worst:.2}");
}

#[test]
fn node_removal_reassigns_only_its_tenants() {
    let nodes: Vec<NodeId> = (0..5)
        .map(|at| NodeId::new(&format!("r{at}")).expect("name"))
        .collect();
    let owner_of = |tenant: u32, nodes: &[NodeId]| {
        rank_owners(&format!("t{tenant}"), nodes.to_vec())[0].clone()
    };
    let mut owned = [0; 5];
    for tenant in 0..500 {
        let before = owner_of(tenant, &nodes);
        let after = owner_of(tenant, &nodes[1..]);
        owned[nodes
            .iter()
            .position(|node| *node == before)
            .expect("owner is a listed node")] += 1;
        assert!(before == nodes[0] || before == after);
    }
    assert!(
        owned.iter().all(|count| (60..140).contains(count)),
        "{owned:?}"
    );
}

#[test]
fn debt_is_repaid_before_admission() {
    let mut server = QuotaServer::default();
    let mut quota = QuotaClient::default();
    let mut lease = |quota: &mut QuotaClient, debt, requested, now| {
        let lease = server.grant(
            &LeaseRequest {
                debt,
                requested,
                ..lease_request(6_000)
            },
            now,
        );
        quota.apply_lease("t", lease, now);
    };

    assert_eq!(
        quota.try_charge("t", 100, ms(0)),
        ChargeOutcome::NeedsLease {
            debt: 0,
            requested: 100
        }
    );
    lease(&mut quota, 0, 100, ms(0));
    assert_eq!(quota.try_charge("t", 100, ms(0)), ChargeOutcome::Charged);

    // The output exceeds its reservation by 2,000 tokens.
    quota.settle("t", 50, 2_050, ms(10));
    // The last lease was exhausted quickly, so the client requests twice its size plus the debt.
    let ChargeOutcome::NeedsLease {
        debt: 2_000,
        requested,
    } = quota.try_charge("t", 100, ms(20))
    else {
        panic!("expected a debt of 2,000 tokens")
    };
    assert_eq!(requested, 2_200);
    lease(&mut quota, 2_000, requested, ms(20));

    // The server grants half of its 1,400 tokens. A positive balance needs about 1,300 more, which
    // take 13 s at 100 tokens/s.
    let ChargeOutcome::Denied(wait) = quota.try_charge("t", 100, ms(20)) else {
        panic!("expected the quota to be exhausted")
    };
    assert!(
        wait >= Duration::from_secs(12) && wait <= Duration::from_secs(14),
        "{wait:?}"
    );
}

#[test]
fn unspent_tokens_expire_with_lease() {
    let mut quota = QuotaClient::default();
    quota.apply_lease(
        "t",
        QuotaLease {
            tokens: 1_000,
            retry_after_ms: 0,
            remaining: 0,
        },
        ms(0),
    );
    assert_eq!(
        quota.try_charge("t", 10, LEASE_TTL - ms(1)),
        ChargeOutcome::Charged
    );
    assert_eq!(
        quota.try_charge("t", 10, LEASE_TTL),
        ChargeOutcome::NeedsLease {
            debt: 0,
            requested: 10
        }
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn admission_bound_holds_under_failures(
        seed: u64,
        clients in 1usize..9,
        per_minute in 600u64..120_000,
        max_request_tokens in 1u64..3_000,
        server_restart_ms in prop_oneof![Just(0u64), 3_000u64..40_000],
        partitioned: bool,
        lost_per_mille in prop_oneof![Just(0u64), 0u64..400],
        client_restart_ms in prop_oneof![Just(0u64), 20_000u64..60_000],
        delay_ms in 1u64..800,
        drift_per_mille in prop_oneof![Just(0u64), 1u64..20],
        with_outputs: bool,
    ) {
        let scenario = Scenario {
            seed, clients, per_minute, max_request_tokens, seconds: 100, server_restart_ms, partitioned, lost_per_mille, client_restart_ms, delay_ms,
            drift_per_mille, with_outputs,
        };
        check_bound(&scenario, &run(&scenario))?;
    }
}

#[test]
fn status_reports_remaining_tokens_and_reset_time() {
    let mut quota = QuotaClient::default();
    let mut server = QuotaServer::default();
    let status = |quota: &QuotaClient, at| {
        let status = quota.status("t", 600, ms(at));
        (status.remaining, status.reset.as_secs())
    };

    // The burst is 15 s at 10 tokens/s.
    assert_eq!(status(&quota, 0), (150, 0));
    assert_eq!(
        quota.try_charge("t", 40, ms(0)),
        ChargeOutcome::NeedsLease {
            debt: 0,
            requested: 40
        }
    );

    let lease = server.grant(
        &LeaseRequest {
            requested: 40,
            ..lease_request(600)
        },
        ms(0),
    );
    assert_eq!((lease.tokens, lease.remaining), (40, 110));
    quota.apply_lease("t", lease, ms(0));
    assert_eq!(
        status(&quota, 0),
        (150, 0),
        "unspent leased tokens count as remaining"
    );

    assert_eq!(quota.try_charge("t", 60, ms(0)), ChargeOutcome::Charged);
    assert_eq!(status(&quota, 0), (90, 6));
    assert_eq!(status(&quota, 2_000), (110, 4));

    // With the server's bucket empty, only the debt remains.
    quota.apply_lease(
        "t",
        QuotaLease {
            tokens: 0,
            retry_after_ms: 3_000,
            remaining: 0,
        },
        ms(2_000),
    );
    assert_eq!(status(&quota, 2_000), (0, 17));
    assert_eq!(
        status(&quota, 60_000),
        (130, 2),
        "debt should still be deducted"
    );
}

fn renew(quota: &mut QuotaClient, server: &mut QuotaServer, now: Duration) {
    let lease = server.grant(&quota.lease_request("t", 6_000, now), now);
    quota.apply_lease("t", lease, now);
}

#[test]
fn debt_is_repaid_while_the_tenant_is_idle() {
    for (idle_ms, admitted) in [(30_000, false), (90_000, true)] {
        let mut quota = QuotaClient::default();
        let mut server = QuotaServer::default();
        renew(&mut quota, &mut server, ms(0));
        assert_eq!(quota.try_charge("t", 6_000, ms(0)), ChargeOutcome::Charged);
        renew(&mut quota, &mut server, ms(idle_ms));
        assert_eq!(
            quota.try_charge("t", 1, ms(idle_ms)) == ChargeOutcome::Charged,
            admitted
        );
    }
}

#[test]
fn unused_reservation_is_refunded_after_its_lease_expired() {
    let mut quota = QuotaClient::default();
    quota.apply_lease(
        "t",
        QuotaLease {
            tokens: 1_000,
            retry_after_ms: 0,
            remaining: 0,
        },
        ms(0),
    );
    assert_eq!(quota.try_charge("t", 1_000, ms(0)), ChargeOutcome::Charged);
    quota.settle("t", 1_000, 10, LEASE_TTL * 2);
    assert_eq!(
        quota.try_charge("t", 900, LEASE_TTL * 2),
        ChargeOutcome::Charged
    );
}

#[test]
fn output_below_the_rate_is_never_truncated() {
    let mut quota = QuotaClient::default();
    let mut server = QuotaServer::default();
    for now in (0..600_000).step_by(100).map(ms) {
        quota.charge_output("t", 9, now);
        if quota.is_renewal_due("t", 6_000, now) {
            renew(&mut quota, &mut server, now);
        }
        assert!(!quota.is_overdrawn("t", 6_000), "at {now:?}");
    }
}

#[test]
fn requests_without_max_tokens_run_in_parallel_even_after_long_responses() {
    let mut quota = QuotaClient::default();
    quota.settle("t", 100_000, 100_000, ms(0));
    quota.apply_lease(
        "t",
        QuotaLease {
            tokens: 1_500,
            retry_after_ms: 0,
            remaining: 0,
        },
        ms(0),
    );

    let reserved = quota.reservation(
        "t",
        6_000,
        OutputLimit {
            tokens: 4_000,
            fills_context: true,
        },
        ms(0),
    );

    for _ in 0..8 {
        assert_eq!(
            quota.try_charge("t", reserved, ms(0)),
            ChargeOutcome::Charged
        );
    }
}

#[test]
fn raised_limit_ends_the_backoff() {
    let mut client = QuotaClient::default();
    client.set_limit("t", 60, ms(0));
    client.apply_lease(
        "t",
        QuotaLease {
            tokens: 0,
            retry_after_ms: 60_000,
            remaining: 0,
        },
        ms(0),
    );
    client.set_limit("t", 60, ms(1));
    assert!(matches!(
        client.try_charge("t", 1, ms(1)),
        ChargeOutcome::Denied(_)
    ));
    client.set_limit("t", 60_000, ms(2));
    assert!(matches!(
        client.try_charge("t", 1, ms(2)),
        ChargeOutcome::NeedsLease { .. }
    ));
}
