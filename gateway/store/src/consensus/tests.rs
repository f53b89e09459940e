//! Tests for quorums, ballots and competing proposers.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::subsequence;

use super::*;
use crate::log::{Entry, Section};

/// The token is an index into the test's acceptors.
fn voters(tokens: impl IntoIterator<Item = u64>) -> Vec<Voter> {
    let voter = |token| Voter {
        node: NodeId::new("n").unwrap(),
        address: ([127, 0, 0, 1], 1).into(),
        token,
        session: 0,
    };
    tokens.into_iter().map(voter).collect()
}

fn new_acceptor(token: u64) -> Acceptor {
    Acceptor::new(token, 0)
}

fn undecided(num_voters: u64) -> Decision {
    Decision {
        version: 0,
        voters: voters(0..num_voters),
        outcome: Outcome::Undecided,
    }
}

/// Runs a proposer against voters that are up (`u`), restarted (`r`), exited (`x`), gone (`g`) or
/// silent (`s`).
fn run(goal: Goal, states: &str) -> Option<Step> {
    let first = undecided(states.len() as u64);
    let mut acceptors = [0, 1, 2].map(new_acceptor);
    let mut proposer = Proposer::new(goal, first.clone(), 1);
    loop {
        let voters = first.voters.iter().zip(states.chars());
        let mut responding = voters.filter(|(_, state)| *state != 's');
        let step = responding.find_map(|(voter, state)| {
            let acceptor = &mut acceptors[voter.token as usize];
            if state == 'x' {
                return proposer.on_exit(voter);
            }
            acceptor.session = u64::from(state == 'r');
            acceptor.handle(proposer.request());
            proposer.on_reply(voter, (state != 'g').then(|| acceptor.clone()))
        });
        if step != Some(Step::Continue) {
            return step;
        }
    }
}

#[test]
fn a_silent_voter_is_outvoted_but_never_presumed_gone() {
    for states in ["u", "uu", "ug", "usu", "guu"] {
        assert_eq!(run(Goal::Delete, states), Some(Step::Chosen), "{states}");
    }
    for states in ["us", "gs", "uss", "ugs"] {
        assert_eq!(run(Goal::Delete, states), None, "{states}");
        assert_eq!(run(Goal::CheckQuorum, states), None, "{states}");
    }
}

#[test]
fn restarted_voters_count_in_a_majority_and_never_alone() {
    for (goal, done) in [(Goal::Read, Step::Confirmed), (Goal::Delete, Step::Chosen)] {
        for states in ["r", "rr", "ru", "xu", "rrx", "grr"] {
            assert_eq!(run(goal.clone(), states), Some(done), "{states}");
        }
        // The missing voters may return, so the response is not lost.
        for states in ["x", "rx", "rs", "xx", "uxx", "ggx"] {
            assert_eq!(run(goal.clone(), states), None, "{states}");
        }
        assert_eq!(run(goal, "rg"), Some(Step::Lost));
    }
}

#[test]
fn only_two_voters_are_named_again_after_a_restart() {
    for num_voters in 1..=3 {
        let mut restarted = voters(0..num_voters);
        restarted[0].session = 1;
        let decided = undecided(num_voters);
        assert_eq!(decided.has_voters(&restarted), num_voters != 2);
        assert!(!decided.has_voters(&voters(1..=num_voters)));
    }
}

#[test]
fn a_promise_from_before_the_other_voter_exited_is_not_a_quorum() {
    let first = undecided(2);
    let mut acceptor = new_acceptor(0);
    let mut proposer = Proposer::new(Goal::Delete, first.clone(), 1);
    acceptor.handle(proposer.request());

    proposer.on_reply(&first.voters[0], Some(acceptor));
    assert_eq!(proposer.on_exit(&first.voters[1]), Some(Step::Continue));

    assert!(matches!(proposer.request().phase, Phase::Prepare(_)));
}

#[test]
fn a_read_needs_half_of_the_voters() {
    assert_eq!(run(Goal::Read, "us"), Some(Step::Confirmed));
    assert_eq!(run(Goal::Read, "uss"), None);
    assert_eq!(run(Goal::Read, "ugg"), Some(Step::Lost));
}

#[test]
fn a_vote_from_before_the_other_voter_left_decides_nothing() {
    let first = undecided(2);
    let mut acceptors = [0, 1].map(new_acceptor);
    let mut proposer = Proposer::new(Goal::Delete, first.clone(), 1);
    let mut run_round = |is_up: [bool; 2]| {
        (0..2).find_map(|index| {
            acceptors[index].handle(proposer.request());
            let reply = is_up[index].then(|| acceptors[index].clone());
            proposer.on_reply(&first.voters[index], reply)
        })
    };
    assert_eq!(run_round([true, true]), Some(Step::Continue));

    // The second voter may have outlived the first, and chosen another proposal alone.
    assert_eq!(run_round([true, false]), Some(Step::Continue));

    assert_eq!(run_round([false, false]), Some(Step::Lost));
}

#[test]
fn a_voter_that_left_after_enlisting_is_not_installed() {
    let [with_leaver, without_leaver] = [0..2, 0..1].map(|tokens| Goal::Reconfigure {
        after: 0,
        voters: voters(tokens),
    });

    for num_voters in 1..=3 {
        let left = without_leaver.next_decision(&undecided(num_voters));
        assert_eq!(with_leaver.next_decision(&left.unwrap()), None);
    }
}

/// Runs one round against the only voter.
fn run_round(proposer: &mut Proposer, acceptor: &mut Acceptor) -> Step {
    let voter = &voters([acceptor.token])[0];
    acceptor.handle(proposer.request());
    proposer.on_reply(voter, Some(acceptor.clone())).unwrap()
}

#[test]
fn only_a_deletion_follows_an_end_and_nothing_follows_a_deletion() {
    let end = Goal::End(Position::default());

    let ended = end.next_decision(&undecided(1)).unwrap();
    assert_eq!(end.next_decision(&ended), None);

    let deleted = Goal::Delete.next_decision(&ended).unwrap();
    assert_eq!(deleted.version, 2);
    assert_eq!(end.next_decision(&deleted), None);
    assert_eq!(Goal::Delete.next_decision(&deleted), None);
}

#[test]
fn a_preempted_proposal_is_refused_and_succeeds_with_a_higher_ballot() {
    let mut acceptor = new_acceptor(0);
    let mut proposer = Proposer::new(Goal::Delete, undecided(1), 1);
    let mut rival = Proposer::new(Goal::Delete, undecided(1), 2);
    run_round(&mut proposer, &mut acceptor);
    run_round(&mut rival, &mut acceptor);

    assert_eq!(run_round(&mut proposer, &mut acceptor), Step::Preempted);
    assert_eq!(acceptor.proposed_outcome(), None);

    assert_eq!(run_round(&mut proposer, &mut acceptor), Step::Continue);
    assert_eq!(run_round(&mut proposer, &mut acceptor), Step::Chosen);
}

#[test]
fn a_read_completes_an_accepted_proposal() {
    let mut acceptor = new_acceptor(0);
    let mut writer = Proposer::new(Goal::Delete, undecided(1), 1);
    run_round(&mut writer, &mut acceptor);
    run_round(&mut writer, &mut acceptor);

    let mut reader = Proposer::new(Goal::Read, undecided(1), 2);
    for step in [
        Step::Preempted,
        Step::Continue,
        Step::Continue,
        Step::Confirmed,
    ] {
        assert_eq!(run_round(&mut reader, &mut acceptor), step);
    }

    assert_eq!(acceptor.decided.unwrap().outcome, Outcome::Deleted);
}

#[test]
fn an_outdated_proposer_learns_the_latest_decision() {
    let deleted = Goal::Delete.next_decision(&undecided(1)).unwrap();
    let mut acceptor = new_acceptor(0);
    acceptor.handle(&VoteRequest::learn(deleted.clone()));

    let mut proposer = Proposer::new(Goal::End(Position::default()), undecided(1), 1);
    assert_eq!(run_round(&mut proposer, &mut acceptor), Step::Continue);
    assert_eq!(run_round(&mut proposer, &mut acceptor), Step::Confirmed);
    assert_eq!(proposer.request().decided, deleted);
}

fn goals() -> impl Strategy<Value = Goal> {
    let end = |byte| Position::default().after(&Entry::Value(Section::Event, vec![byte].into()));
    prop_oneof![
        Just(Goal::Read),
        Just(Goal::Delete),
        any::<u8>().prop_map(move |byte| Goal::End(end(byte))),
        (0..3u64, subsequence(voters(0..4), 1..=MAX_VOTERS))
            .prop_map(|(after, voters)| Goal::Reconfigure { after, voters }),
    ]
}

struct Attempt {
    proposer: Proposer,
    replied: Vec<u64>,
    /// The latest version that was known anywhere at the first request.
    floor: Option<usize>,
}

proptest! {
    #[test]
    fn decisions_hold_despite_rivals_lost_replies_and_restarts(
        num_voters in 1..=3u64,
        goals in vec(goals(), 8),
        deliveries in vec((0..3usize, 0..6usize, 0..60u8), 300),
    ) {
        let mut history = vec![undecided(num_voters)];
        let mut acceptors = [0, 1, 2, 3].map(new_acceptor);
        let start = |(goal, id)| Attempt {
            proposer: Proposer::new(goal, undecided(num_voters), id),
            replied: Vec::new(),
            floor: None,
        };
        let mut attempts: Vec<_> = goals.into_iter().zip(1..).map(start).collect();

        for (index, target, fault) in deliveries {
            let Some(attempt) = attempts.get_mut(index) else { continue };
            let floor = *attempt.floor.get_or_insert(history.len() - 1);
            let request = attempt.proposer.request().clone();
            let voter = &request.decided.voters[target % request.decided.voters.len()];

            let acceptor = &mut acceptors[voter.token as usize];
            if fault == 0 {
                *acceptor = new_acceptor(u64::MAX);
            }
            let has_exited = (1..=2).contains(&fault);
            if has_exited {
                acceptor.session += 1;
            } else {
                acceptor.handle(&request);
            }
            if fault > 45 || attempt.replied.contains(&voter.token) {
                continue;
            }

            attempt.replied.push(voter.token);
            let step = if has_exited {
                attempt.proposer.on_exit(voter)
            } else {
                attempt.proposer.on_reply(voter, Some(acceptor.clone()))
            };
            let Some(step) = step else {
                // A round without a quorum is repeated.
                if attempt.replied.len() == request.decided.voters.len() {
                    attempt.replied.clear();
                    attempt.proposer.enter(request.phase);
                }
                continue;
            };
            attempt.replied.clear();

            let decided = &attempt.proposer.request().decided;
            let version = decided.version as usize;
            if version == history.len() {
                let before = history[version - 1].outcome;
                let holds = [before, Outcome::Deleted].contains(&decided.outcome);
                prop_assert!(holds || before == Outcome::Undecided);
                history.push(decided.clone());
            }
            prop_assert_eq!(decided, &history[version]);

            if matches!(step, Step::Confirmed | Step::Chosen | Step::Lost) {
                prop_assert!(step != Step::Confirmed || version >= floor, "stale read");
                attempts.remove(index);
            }
        }
    }
}
