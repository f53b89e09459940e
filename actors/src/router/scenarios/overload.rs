//! Goodput above capacity, with clients that time out and clients that wait.

use std::time::Duration;

use starling_protocol::routing::{ClientTimeouts, TimeoutRange};

use super::fleet::{Fleet, Outcome, Request, secs};

/// Requests per second that two engines with eight slots serve, at one second each.
const CAPACITY: u64 = 16;

fn one_second(fleet: &mut Fleet) -> Request {
    Request {
        max_tokens: 1_000,
        ..Request::new(25 + fleet.random(51) as u32)
    }
}

fn declared(timeout: Duration) -> ClientTimeouts {
    ClientTimeouts {
        total: Some(timeout),
        ..ClientTimeouts::default()
    }
}

fn learned(timeout: Duration) -> ClientTimeouts {
    ClientTimeouts {
        learned: Some(TimeoutRange {
            min: timeout,
            max: timeout,
        }),
        ..ClientTimeouts::default()
    }
}

/// Returns the share of the capacity that is useful in the steady state.
fn goodput(rate: u64, patience: Duration, timeouts: ClientTimeouts) -> f64 {
    let mut fleet = Fleet::new(2, 8, rate);
    let request = |fleet: &mut Fleet| Request {
        patience,
        timeouts,
        ..one_second(fleet)
    };
    fleet.run_with_load(3 * patience, rate, request);

    let num_completed = |fleet: &Fleet| {
        fleet
            .clients
            .iter()
            .filter(|client| client.has_completed())
            .count()
    };
    let before = num_completed(&fleet);
    fleet.run_with_load(secs(20), rate, request);
    (num_completed(&fleet) - before) as f64 / (20 * CAPACITY) as f64
}

fn assert_goodput_holds(rate: u64, patience: Duration) {
    let overstated = ClientTimeouts {
        total: Some(secs(600)),
        ..learned(patience)
    };
    for timeouts in [declared(patience), learned(patience), overstated] {
        let goodput = goodput(rate, patience, timeouts);
        assert!(
            goodput >= 0.85,
            "{goodput:.2} at {rate}/s with {timeouts:?}"
        );
    }
}

#[test]
fn goodput_holds_at_threefold_overload() {
    assert_goodput_holds(CAPACITY * 3, secs(3));
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn goodput_holds_from_mild_to_tenfold_overload() {
    for patience in [secs(3), secs(8)] {
        for rate in [CAPACITY * 3 / 2, CAPACITY * 3, CAPACITY * 10] {
            assert_goodput_holds(rate, patience);
        }
    }
}

#[test]
fn goodput_collapses_if_nothing_is_known_about_the_clients() {
    assert!(goodput(CAPACITY * 3, secs(3), ClientTimeouts::default()) < 0.2);
}

#[test]
fn request_that_cannot_finish_in_time_is_refused_before_its_client_leaves() {
    let mut fleet = Fleet::new(2, 8, 1);
    let request = |fleet: &mut Fleet| Request {
        patience: secs(3),
        timeouts: declared(secs(3)),
        ..one_second(fleet)
    };
    fleet.run_with_load(secs(5), CAPACITY * 3, request);

    let measured = fleet.run_with_load(secs(10), CAPACITY * 3, request);
    fleet.run(secs(5));

    let clients = &fleet.clients[measured];
    let abandoned = clients
        .iter()
        .filter(|client| matches!(client.outcome, Some((Outcome::Abandoned, _))));
    assert!(abandoned.count() * 50 <= clients.len());
}

#[test]
fn patient_clients_are_served_among_impatient_ones() {
    for timeouts in [declared(secs(30)), learned(secs(3))] {
        let mut fleet = Fleet::new(2, 8, 1);

        fleet.run_with_load(secs(30), CAPACITY * 3, |fleet| match fleet.random(5) {
            0 => Request {
                timeouts,
                ..one_second(fleet)
            },
            _ => Request {
                patience: secs(3),
                timeouts: learned(secs(3)),
                ..one_second(fleet)
            },
        });
        fleet.run(secs(10));

        for client in fleet
            .clients
            .iter()
            .filter(|client| client.request.patience > secs(3))
        {
            let (outcome, at) = client.outcome.as_ref().unwrap();
            assert_eq!(*outcome, Outcome::Completed);
            assert!(*at - client.arrived_at < secs(8), "{client:?}");
        }
    }
}
