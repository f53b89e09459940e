//! The scheduler under random sequences of operations.

use std::collections::BTreeSet;

use proptest::prelude::*;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::routing::RequestProgress;
use starling_protocol::session::TurnEnding;

use super::*;
use crate::router::scheduling::queue::Lane;

const CAPACITY: usize = 6;
const TENANT_CAPACITY: usize = CAPACITY / 2;
const TENANTS: [&str; 2] = ["a", "b"];

#[derive(Debug, Clone)]
enum Step {
    /// A turn of one of eight agents, of which four fit on the workers.
    Submit {
        agent: u8,
        priority: i32,
        is_failover: bool,
    },
    End {
        index: usize,
        is_complete: bool,
    },
    Tick {
        elapsed_ms: u64,
        backlog: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let submit = (0u8..8, 0..2, prop::bool::weighted(0.1));
    let end = (0usize..4, prop::bool::weighted(0.8));
    let tick = (0u64..20_000, 0..FULL * 3 / 2);
    prop_oneof![
        submit.prop_map(|(agent, priority, is_failover)| Step::Submit {
            agent,
            priority,
            is_failover
        }),
        end.prop_map(|(index, is_complete)| Step::End { index, is_complete }),
        tick.prop_map(|(elapsed_ms, backlog)| Step::Tick {
            elapsed_ms,
            backlog
        }),
    ]
}

/// `open` holds the requests that have been neither released nor rejected.
fn apply(fixture: &mut Fixture, open: &mut BTreeSet<u64>, step: &Step) {
    match *step {
        Step::Submit {
            agent,
            priority,
            is_failover,
        } => {
            let mut input =
                with_prompt(TENANTS[usize::from(agent % 2)], chain(agent.into(), 4_000));
            input.priority = priority;
            input.request.is_resumed = is_failover;
            open.insert(fixture.submit(input));
        }
        Step::End { index, is_complete } => {
            let Some(&id) = open.iter().nth(index) else {
                return;
            };
            let progress = RequestProgress::Completed(RequestOutcome {
                ending: TurnEnding::ToolCall,
                ..RequestOutcome::default()
            });
            if is_complete {
                fixture.run(|scheduler, cx| {
                    scheduler.record_progress(
                        RouteId(id),
                        progress,
                        &model().name,
                        cx.shared,
                        cx.now,
                    )
                });
            }
            open.remove(&id);
            fixture.release(id);
        }
        Step::Tick {
            elapsed_ms,
            backlog,
        } => {
            fixture.now += ms(elapsed_ms);
            fixture.report_backlogs([backlog; 2]);
            fixture.run(Scheduler::tick_queue);
            fixture.run(Scheduler::tick);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_request_leaves_once_and_no_state_leaks(steps in prop::collection::vec(step(), 150)) {
        let mut fixture = Fixture::with_config(|config| {
            config.capacity = Some(CAPACITY);
        });
        let mut open = BTreeSet::new();
        let mut decided = BTreeSet::new();

        for step in &steps {
            apply(&mut fixture, &mut open, step);
            for (id, _) in fixture.routed.drain(..) {
                prop_assert!(open.contains(&id) && decided.insert(id));
            }
            for (id, _) in fixture.take_rejected() {
                prop_assert!(open.remove(&id) && decided.insert(id));
            }

            let Scheduler { queue, allocator, .. } = &fixture.scheduler;
            for lane in [Lane::Capacity, Lane::Session] {
                let entries = queue.lane(lane).map(|id| queue.get(id).unwrap());
                let new: Vec<_> = entries.filter(|entry| !entry.is_resumed).collect();
                prop_assert!(new.len() <= CAPACITY);
                for tenant in TENANTS {
                    let own = new.iter().filter(|entry| &*entry.flow.tenant == tenant);
                    prop_assert!(own.count() <= TENANT_CAPACITY);
                }
            }
            prop_assert_eq!(queue.len() + allocator.running.len(), open.len());
        }

        open.into_iter().for_each(|id| fixture.release(id));
        fixture.now += secs(3_600);
        fixture.run(Scheduler::tick);

        let Scheduler { queue, allocator, .. } = &mut fixture.scheduler;
        prop_assert!(queue.flows().count() == 0 && queue.total_work().is_zero());
        prop_assert_eq!(allocator.router.num_reservations(), 0);
        for tenant in TENANTS {
            prop_assert!(allocator.ledger.running.of(tenant).is_zero());
            prop_assert!((0..2).all(|priority| allocator.ledger.sessions_mut(priority).of(tenant).is_zero()));
        }
    }
}
