//! Agents whose sessions outgrow the KV cache of one worker.

use std::time::Duration;

use starling_ids::{BlockHash, NodeId, RequestId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::load::{TierRates, WRITE_BACK_RESERVE};
use starling_protocol::routing::{ClientTimeouts, TimeoutRange};
use starling_protocol::session::{SessionRecord, TurnEnding};

use super::fleet::{BLOCK_SIZE, Fleet, KV_BLOCKS, Outcome, Request, secs};
use crate::router::core::RouteRejection;

/// Four prompts fill a worker.
const PROMPT_BLOCKS: u32 = KV_BLOCKS / 4 - 16;

/// A worker fills its cache in 3.3 s, so a paused agent keeps its place for 2.5 s.
const PREFILL_MS_PER_TOKEN: f64 = 0.05;
const WAIT_TARGET_SECS: std::ops::Range<f64> = 11.2..11.7;

const ROUND: Duration = Duration::from_millis(500);

/// A turn whose prompt shares nothing with that of another `content`.
fn turn(content: u128) -> Request {
    let hashes = (0..PROMPT_BLOCKS).map(|block| BlockHash(content << 64 | u128::from(block)));
    Request {
        prompt_tokens: PROMPT_BLOCKS * BLOCK_SIZE,
        hashes: hashes.collect(),
        ending: TurnEnding::ToolCall,
        ..Request::new(2)
    }
}

fn cached(request: Request) -> Request {
    Request {
        is_cached: true,
        ..request
    }
}

/// A busy worker, and agents that each take a turn per round.
struct Agents {
    fleet: Fleet,
    turns: Vec<Request>,
}

impl Agents {
    fn new(turns: impl IntoIterator<Item = Request>) -> Self {
        Self::with_speed(PREFILL_MS_PER_TOKEN, turns)
    }

    fn with_speed(prefill_ms_per_token: f64, turns: impl IntoIterator<Item = Request>) -> Self {
        let mut fleet = Fleet::new(1, 64, 1);
        fleet.prefill_ms_per_token = prefill_ms_per_token;
        let turns = turns.into_iter().collect();
        let mut agents = Self { fleet, turns };
        agents.run(secs(10));
        agents
    }

    fn filling_the_worker() -> Self {
        Self::new((0..4).map(turn).map(cached))
    }

    fn run(&mut self, duration: Duration) {
        for _ in 0..duration.div_duration_f64(ROUND) as u32 {
            self.fleet.submit(Request::new(30));
            for turn in &self.turns {
                self.fleet.submit(turn.clone());
            }
            self.fleet.run(ROUND);
        }
    }

    /// Runs a session's first turn and submits its second, which finds nothing cached.
    fn return_after_eviction(&mut self, request: Request) -> usize {
        let first = self.fleet.submit(request.clone());
        self.run(secs(1));
        assert!(
            self.fleet.clients[first].has_completed(),
            "a first turn waited"
        );

        let second = self.fleet.submit(request);
        self.run(ROUND);
        second
    }

    fn session(&self, client: usize) -> SessionRecord {
        let mut records = self.fleet.core.explain(RequestId(client as u128));
        records.pop().unwrap().session.unwrap()
    }

    /// Returns how long an evicted session waits, in seconds.
    fn wait_of(&mut self, request: Request) -> f64 {
        let client = self.return_after_eviction(request);
        while self.fleet.clients[client].outcome.is_none() {
            self.run(ROUND);
        }

        assert!(self.fleet.clients[client].has_completed());
        self.session(client).waited_ms / 1e3
    }
}

#[test]
fn evicted_session_waits_until_another_one_leaves() {
    let mut agents = Agents::filling_the_worker();
    let client = agents.return_after_eviction(turn(9));
    agents.run(secs(5));
    assert_eq!(agents.fleet.clients[client].engines.len(), 0);
    assert_eq!(agents.fleet.core.traffic().models[0].1.queue_depth, 1);

    agents.turns.pop();
    agents.run(secs(3));

    assert!(agents.fleet.clients[client].has_completed());
    let session = agents.session(client);
    assert_eq!(session.turn, 2);
    assert!(
        (7_300.0..8_300.0).contains(&session.waited_ms),
        "{session:?}"
    );
}

#[test]
fn memory_has_a_price_before_the_working_set_is_full() {
    let eviction_ms = |num_agents| {
        let mut agents = Agents::new((0..num_agents).map(turn).map(cached));
        let client = agents.fleet.submit(turn(9));
        agents.run(ROUND);

        let records = agents.fleet.core.explain(RequestId(client as u128));
        let mut terms = records[0].candidates[0].terms.iter();
        terms.find_map(|(name, ms)| (name == "eviction").then_some(*ms))
    };

    assert_eq!(eviction_ms(0), None);
    assert!(eviction_ms(3).unwrap() > 10.0 * eviction_ms(1).unwrap());
}

#[test]
fn no_agent_is_held_before_the_prefill_speed_is_measured() {
    let mut agents = Agents::with_speed(0.0, (0..4).map(turn).map(cached));

    assert_eq!(agents.wait_of(turn(9)), 0.0);
}

#[test]
fn free_place_goes_to_the_session_that_has_waited_longest() {
    let mut agents = Agents::filling_the_worker();
    let slow_turn = |content| Request {
        output_tokens: 100,
        max_tokens: 100,
        ..turn(content)
    };
    for content in [8, 9] {
        agents.fleet.submit(turn(content));
        agents.run(secs(1));
    }
    let clients = [9, 8].map(|content| {
        let client = agents.fleet.submit(slow_turn(content));
        agents.run(ROUND);
        client
    });

    agents.turns.pop();
    agents.run(secs(2));

    let attempts = clients.map(|client| agents.fleet.clients[client].engines.len());
    assert_eq!(attempts, [1, 0]);
}

#[test]
fn wait_ends_before_a_declared_timeout() {
    let wait_with = |timeouts| {
        Agents::filling_the_worker().wait_of(Request {
            timeouts,
            ..turn(9)
        })
    };
    let none = ClientTimeouts::default();
    let timeout = Some(secs(8));
    let learned = timeout.map(|min| TimeoutRange { min, max: secs(20) });

    let unlimited = wait_with(none);
    assert!(WAIT_TARGET_SECS.contains(&unlimited), "{unlimited}");
    // Cancelled autocompletes must not end the waits of the same tenant's agents.
    assert_eq!(wait_with(ClientTimeouts { learned, ..none }), unlimited);

    for timeouts in [
        ClientTimeouts {
            total: timeout,
            ..none
        },
        ClientTimeouts {
            first_token: timeout,
            ..none
        },
        ClientTimeouts {
            idle: timeout,
            ..none
        },
    ] {
        let wait = wait_with(timeouts);
        assert!((2.0..6.0).contains(&wait), "{wait} s with {timeouts:?}");
    }
}

#[test]
fn short_requests_and_cached_sessions_pass_a_waiting_session() {
    let mut agents = Agents::filling_the_worker();
    let waiting = agents.return_after_eviction(turn(9));

    let others =
        [Request::new(2), cached(turn(0)), turn(7)].map(|other| agents.fleet.submit(other));
    agents.run(ROUND);

    assert!(
        others
            .iter()
            .all(|other| agents.fleet.clients[*other].has_completed())
    );
    assert_eq!(agents.fleet.clients[waiting].engines.len(), 0);
}

#[test]
fn coarse_index_does_not_make_residents_wait() {
    let mut agents = Agents::filling_the_worker();
    let waiting = agents.return_after_eviction(turn(9));

    agents.fleet.caches.is_coarse = true;
    agents.run(secs(2));

    assert_eq!(agents.fleet.clients[waiting].engines.len(), 0);
    assert_eq!(agents.fleet.core.traffic().models[0].1.queue_depth, 1);
}

#[test]
fn higher_priority_and_tenant_within_its_share_do_not_wait() {
    let wait_of = |tenant, priority| {
        Agents::filling_the_worker().wait_of(Request {
            tenant,
            priority,
            ..turn(9)
        })
    };

    assert_eq!(wait_of("other", 0), 0.0);
    assert_eq!(wait_of("", -1), 0.0);
    assert!(WAIT_TARGET_SECS.contains(&wait_of("other", 1)));
}

#[test]
fn tenants_with_one_session_each_still_take_turns() {
    let tenants = ["a", "b", "c", "d"].into_iter().zip(0..);
    let mut agents = Agents::new(tenants.map(|(tenant, content)| {
        cached(Request {
            tenant,
            ..turn(content)
        })
    }));

    assert!(
        agents.wait_of(Request {
            tenant: "e",
            ..turn(9)
        }) > WAIT_TARGET_SECS.start
    );
}

#[test]
fn invented_sessions_reserve_no_memory() {
    // Many names for one prompt occupy its blocks once.
    let names = ["a", "b", "c", "d", "e", "f"].map(Some);
    let mut agents = Agents::new(names.map(|session| cached(Request { session, ..turn(0) })));
    assert_eq!(agents.wait_of(turn(9)), 0.0);

    // Prompts that are never extended occupy theirs only while they run.
    agents.fleet.submit(turn(8));
    for content in 10..20 {
        agents.fleet.submit(Request {
            session: names[0],
            ..turn(content)
        });
    }
    agents.run(ROUND);
    let client = agents.fleet.submit(turn(8));
    agents.run(ROUND);
    let session = agents.session(client);
    assert_eq!((session.turn, session.waited_ms), (2, 0.0));
}

#[test]
fn sessions_are_scoped_to_their_tenant_and_name() {
    let mut agents = Agents::new([]);
    let mut turn_number = |tenant, session| {
        let client = agents.fleet.submit(Request {
            tenant,
            session,
            ..turn(0)
        });
        agents.run(ROUND);
        agents.session(client).turn
    };

    assert_eq!(turn_number("a", Some("x")), 1);
    assert_eq!(turn_number("b", Some("x")), 1);
    assert_eq!(turn_number("a", Some("y")), 1);
    assert_eq!(turn_number("a", Some("x")), 2);
}

#[test]
fn session_survives_a_rewritten_end_but_not_a_new_start() {
    let mut agents = Agents::new([]);
    let mut turn_number = |kept_blocks: usize, rest| {
        let mut request = turn(rest);
        request.hashes[..kept_blocks].copy_from_slice(&turn(0).hashes[..kept_blocks]);
        let client = agents.fleet.submit(request);
        agents.run(ROUND);
        agents.session(client).turn
    };

    assert_eq!(turn_number(0, 0), 1);
    assert_eq!(turn_number(PROMPT_BLOCKS as usize - 50, 1), 2);
    assert_eq!(turn_number(PROMPT_BLOCKS as usize / 2, 2), 1);
}

#[test]
fn session_gives_up_its_place_when_it_declares_its_end() {
    for (ending, waits) in [
        (TurnEnding::ToolCall, true),
        (TurnEnding::SessionEnd, false),
    ] {
        let mut agents = Agents::filling_the_worker();
        agents.fleet.submit(turn(9));
        agents.run(secs(1));

        agents.turns[0].ending = ending;
        agents.run(ROUND);
        agents.turns.swap_remove(0);
        let client = agents.fleet.submit(turn(9));
        agents.run(secs(2));

        assert_eq!(agents.session(client).waited_ms > 0.0, waits, "{ending:?}");
    }
}

#[test]
fn offload_tiers_count_as_room() {
    let wait_with = |max_blocks| {
        let mut agents = Agents::filling_the_worker();
        agents.fleet.tiers = Some(TierRates {
            max_blocks,
            ..TierRates::default()
        });
        agents.wait_of(turn(9))
    };

    assert_eq!(wait_with(2 * KV_BLOCKS), 0.0);
    assert_eq!(wait_with(0), 0.0);
    assert!(WAIT_TARGET_SECS.contains(&wait_with(KV_BLOCKS / 2)));
}

#[test]
fn disk_adds_no_capacity_but_shortens_the_wait_if_it_is_faster_than_a_prefill() {
    let wait_with = |read_time_in_prefills: f64| {
        let mut agents = Agents::filling_the_worker();
        agents.fleet.tiers = Some(TierRates {
            exclusive_blocks: KV_BLOCKS / WRITE_BACK_RESERVE,
            max_blocks: 8 * KV_BLOCKS,
            disk_ms: read_time_in_prefills * PREFILL_MS_PER_TOKEN * f64::from(BLOCK_SIZE),
            ..TierRates::default()
        });
        agents.wait_of(turn(9))
    };

    assert!(WAIT_TARGET_SECS.contains(&wait_with(2.0)));
    assert!(WAIT_TARGET_SECS.contains(&(2.0 * wait_with(0.5))));
}

#[test]
fn turn_that_is_cancelled_and_resent_keeps_its_place() {
    let mut agents = Agents::filling_the_worker();
    let cancelled = agents.return_after_eviction(Request {
        patience: secs(10),
        ..turn(9)
    });
    agents.run(secs(10));
    assert_eq!(agents.fleet.clients[cancelled].engines.len(), 0);
    assert_eq!(agents.fleet.core.num_waiting_sessions(), 0);

    let resent = agents.fleet.submit(turn(9));
    agents.run(secs(20));

    let session = agents.session(resent);
    assert_eq!(session.turn, 2);
    assert!((700.0..1_200.0).contains(&session.waited_ms), "{session:?}");
}

#[test]
fn waiting_session_survives_the_restart_of_the_only_worker() {
    let mut agents = Agents::filling_the_worker();
    let client = agents.return_after_eviction(turn(9));

    agents.fleet.crash(0);
    agents.fleet.publish_catalog();
    agents.fleet.run(secs(6));
    agents.fleet.engines[0].is_dead = false;
    agents.fleet.run(secs(2));

    assert!(agents.fleet.clients[client].has_completed());
}

#[test]
fn hold_is_reported_after_a_wait_for_another_reason() {
    let mut agents = Agents::filling_the_worker();
    agents.fleet.submit(turn(9));
    agents.run(secs(1));

    // For a second, two requests keep the tenant at its slot cap. The turn's lower priority lets the
    // other agents pass it.
    agents.fleet.submit(Request::new(50));
    agents.fleet.submit(Request::new(50));
    let mut capped = turn(9);
    capped.priority = 1;
    capped.is_resumable = false;
    capped.constraints.tenant_slots_percent = Some(3);
    let client = agents.fleet.submit(capped);
    agents.run(ROUND);
    assert_eq!(agents.fleet.core.num_queued(), 1);
    assert!(!agents.fleet.is_reported_held(client));

    agents.run(secs(2));
    assert!(agents.fleet.is_reported_held(client));
}

#[test]
fn new_router_holds_the_agents_of_the_old_one_until_a_place_is_free() {
    let mut agents = Agents::filling_the_worker();
    let client = agents.return_after_eviction(turn(9));

    // The new router sees no resident for a second, and then each for only one turn at first.
    agents.fleet.replace_router();
    let residents = std::mem::take(&mut agents.turns);
    agents.run(secs(1));
    agents.turns = residents.clone();
    agents.run(ROUND);
    agents.turns.clear();
    agents.run(3 * ROUND);
    agents.turns = residents;
    agents.run(secs(2));
    assert_eq!(agents.fleet.clients[client].engines.len(), 0);

    agents.turns.pop();
    agents.run(secs(3));
    assert!(agents.fleet.clients[client].has_completed());
}

#[test]
fn new_router_of_large_caches_uses_free_places_after_a_minute() {
    // The retention is over eight minutes, and the hold would last 150 s.
    let mut agents = Agents::with_speed(200.0 * PREFILL_MS_PER_TOKEN, (0..4).map(turn).map(cached));
    let client = agents.return_after_eviction(turn(9));

    agents.fleet.replace_router();
    agents.turns.pop();
    agents.run(secs(55));
    assert_eq!(agents.fleet.clients[client].engines.len(), 0);

    agents.run(secs(10));
    assert!(agents.fleet.clients[client].has_completed());
}

#[test]
fn router_that_loses_a_model_returns_its_held_agents() {
    let [local, other] = ["local", "other"].map(|name| NodeId::new(name).unwrap());
    let mut agents = Agents::filling_the_worker();
    let client = agents.return_after_eviction(turn(9));
    let mut outcome_with = |routers: &[NodeId]| {
        agents.fleet.routers = routers.to_vec();
        agents.fleet.publish_catalog();
        agents.fleet.core.update_ownership(&local);
        agents.run(ROUND);
        let outcome = agents.fleet.clients[client].outcome.clone();
        outcome.map(|(outcome, _)| outcome)
    };

    assert_eq!(outcome_with(std::slice::from_ref(&local)), None);
    assert_eq!(outcome_with(&[]), None, "no other router could take them");
    let moved = Outcome::Refused(RouteRejection::Moved);
    assert_eq!(outcome_with(&[other]), Some(moved));
}

#[test]
fn default_queue_holds_a_burst_and_grows_with_the_fleet() {
    let mut fleet = Fleet::new(1, 1, 1);
    for _ in 0..1_200 {
        fleet.submit(Request::new(5));
    }
    fleet.run(Duration::from_millis(20));
    assert!(fleet.clients.iter().all(|client| client.outcome.is_none()));

    let capacity = |num_workers| {
        crate::router::scheduling::queue::QueueConfig::default().capacity_for(num_workers)
    };
    assert_eq!([1, 500, 5_000].map(capacity), [16_384, 32_000, 65_536]);
}

#[test]
fn resident_gives_its_place_to_a_session_at_the_wait_target() {
    let mut agents = Agents::filling_the_worker();
    assert!(WAIT_TARGET_SECS.contains(&agents.wait_of(turn(9))));

    // The residents returned while that session ran.
    assert_eq!(agents.fleet.core.num_waiting_sessions(), 1);
}

#[test]
fn agents_wait_on_an_adapter_and_in_pass_through() {
    let with_adapter = |content| Request {
        constraints: RoutingConstraints {
            adapter: Some("tuned".to_owned()),
            ..RoutingConstraints::default()
        },
        ..turn(content)
    };
    // The routing key is half as long as the prompt.
    let pass_through = |content| Request {
        constraints: RoutingConstraints {
            pass_through: true,
            ..RoutingConstraints::default()
        },
        engine_prompt_tokens: PROMPT_BLOCKS * BLOCK_SIZE,
        ..shortened(turn(content), PROMPT_BLOCKS / 2)
    };

    for turn in [with_adapter, pass_through] {
        let wait = Agents::new((0..4).map(turn).map(cached)).wait_of(turn(9));
        assert!(WAIT_TARGET_SECS.contains(&wait), "{wait}");
    }
}

fn shortened(mut request: Request, num_blocks: u32) -> Request {
    request.hashes.truncate(num_blocks as usize);
    request.prompt_tokens = num_blocks * BLOCK_SIZE;
    request
}

/// Returns whether a growing session is held once it has lost its cache, after turns with these endings
/// and pauses in seconds. `edit` is applied to every request.
fn is_held_after(turns: &[(TurnEnding, u64)], edit: fn(&mut Request)) -> bool {
    let request = |number: usize, ending| {
        let num_blocks = PROMPT_BLOCKS - (turns.len() - number) as u32;
        let mut request = Request {
            ending,
            ..shortened(turn(9), num_blocks)
        };
        edit(&mut request);
        request
    };
    let mut agents = Agents::new([]);
    for (number, (ending, pause)) in turns.iter().enumerate() {
        agents.fleet.submit(cached(request(number, *ending)));
        agents.run(secs(*pause));
    }

    for content in 0..4 {
        agents.fleet.submit(Request {
            output_tokens: 100,
            max_tokens: 100,
            ..turn(content)
        });
    }
    agents
        .fleet
        .submit(request(turns.len(), TurnEnding::Answer));
    agents.run(ROUND);
    agents.fleet.core.num_waiting_sessions() == 1
}

#[test]
fn only_agents_are_held() {
    use TurnEnding::{Answer, RawText, ToolCall};
    let named = |request: &mut Request| request.session = Some("name");
    let other_question = |request: &mut Request| {
        *request.hashes.last_mut().unwrap() = BlockHash(request.prompt_tokens.into());
    };

    assert!(is_held_after(&[(ToolCall, 4)], |_| {}));
    assert!(is_held_after(&[(Answer, 1); 3], |_| {}));
    assert!(is_held_after(&[(RawText, 1), (RawText, 4)], |_| {}));
    assert!(is_held_after(&[(RawText, 4)], named));

    assert!(!is_held_after(&[(Answer, 4); 4], named));
    assert!(!is_held_after(&[(Answer, 4), (Answer, 1)], |_| {}));
    assert!(!is_held_after(&[(ToolCall, 1), (Answer, 4)], |_| {}));
    assert!(!is_held_after(&[(RawText, 4); 4], |_| {}));
    assert!(!is_held_after(&[(RawText, 1); 4], other_question));
}

#[test]
fn prompts_that_are_cancelled_after_dispatch_reserve_no_memory() {
    // The agent's paused session is older than the cancelled ones.
    let mut agents = Agents::new([cached(turn(0))]);
    agents.fleet.submit(turn(9));
    agents.run(secs(1));

    agents.fleet.submit(Request::new(100));
    for content in 10..14 {
        agents.fleet.submit(Request {
            patience: Duration::from_millis(40),
            ..turn(content)
        });
    }
    agents.fleet.run(Duration::from_millis(60));
    let client = agents.fleet.submit(turn(9));
    agents.run(ROUND);

    assert_eq!(agents.session(client).waited_ms, 0.0);
}
