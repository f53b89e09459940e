//! Preemption for priorities and for tenants' shares of slots and KV blocks.

use std::time::Duration;

use super::fleet::{Fleet, KV_BLOCKS, Request, secs};

/// Ten seconds of output.
fn long(tenant: &'static str) -> Request {
    Request {
        tenant,
        ..Request::new(500)
    }
}

fn short(tenant: &'static str) -> Request {
    Request {
        tenant,
        ..Request::new(10)
    }
}

/// Returns how long `request` takes behind `num_running` others on 20 slots. All must complete.
fn latency_behind(
    num_running: usize,
    other: impl Fn(usize) -> Request,
    request: Request,
) -> Duration {
    let mut fleet = Fleet::new(2, 10, 1);
    for index in 0..num_running {
        fleet.submit(other(index));
    }
    fleet.run(secs(2));

    let index = fleet.submit(request);
    fleet.run(secs(55));

    assert!(fleet.clients.iter().all(|client| client.has_completed()));
    assert!(fleet.num_preemptions <= 8, "{}", fleet.num_preemptions);
    let client = &fleet.clients[index];
    client.outcome.as_ref().unwrap().1 - client.arrived_at
}

#[test]
fn light_tenant_does_not_wait_for_any_number_of_greedy_ones() {
    let tenants = ["a", "b", "c", "d", "e"];
    // With 21 others the request waits at a worker, and with 30 in the queue.
    for (num_tenants, num_running) in [(1, 21), (2, 30), (5, 30)] {
        let greedy = |index: usize| long(tenants[index % num_tenants]);
        assert!(latency_behind(num_running, greedy, short("light")) < secs(2));
    }
}

#[test]
fn light_tenant_gets_its_share_of_the_kv_blocks() {
    let with_blocks = |blocks: u32, request| Request {
        prompt_tokens: blocks * 16,
        ..request
    };
    let greedy = |_| with_blocks(KV_BLOCKS * 2 / 9, long("greedy"));
    let light = with_blocks(KV_BLOCKS / 5, short("light"));

    assert!(latency_behind(12, greedy, light) < secs(2));
}

#[test]
fn only_a_higher_priority_preempts_within_a_tenant() {
    let with_priority = |priority| Request {
        priority,
        ..short("a")
    };
    assert!(latency_behind(30, |_| long("a"), with_priority(-1)) < secs(2));
    assert!(latency_behind(30, |_| long("a"), with_priority(0)) > secs(7));
}

#[test]
fn request_that_cannot_resume_is_never_preempted() {
    let pass_through = |_| Request {
        is_resumable: false,
        ..long("greedy")
    };
    assert!(latency_behind(30, pass_through, short("light")) > secs(7));
}

#[test]
fn stream_that_cannot_resume_is_not_preempted_after_its_first_token() {
    let constrained = |_| {
        let mut request = long("greedy");
        request.kind.has_sampler_state = true;
        request
    };
    assert!(latency_behind(30, constrained, short("light")) > secs(7));
}

#[test]
fn equally_busy_tenants_rarely_preempt_each_other() {
    let mut fleet = Fleet::new(2, 10, 1);

    let clients = fleet.run_with_load(secs(60), 8, |fleet| Request {
        tenant: ["a", "b"][fleet.random(2) as usize],
        ..Request::new(50 + fleet.random(200) as u32)
    });

    assert!(
        fleet.num_preemptions * 10 <= clients.len(),
        "{} of {}",
        fleet.num_preemptions,
        clients.len()
    );
}

#[test]
fn tenants_get_similar_shares_whatever_their_output_lengths() {
    let mut fleet = Fleet::new(2, 10, 1);

    // Each tenant asks for all of the capacity.
    fleet.run_with_load(secs(60), 22, |fleet| Request {
        prompt_tokens: 1,
        is_resumable: false,
        ..match fleet.random(11) {
            0 => long("long"),
            _ => Request {
                tenant: "short",
                ..Request::new(50)
            },
        }
    });

    let tokens = |tenant| -> u32 {
        let completed = fleet.clients.iter().filter(|client| client.has_completed());
        let own = completed.filter(|client| client.request.tenant == tenant);
        own.map(|client| client.request.output_tokens).sum()
    };
    let ratio = f64::from(tokens("long")) / f64::from(tokens("short"));
    assert!((0.67..1.5).contains(&ratio), "{ratio}");
}
