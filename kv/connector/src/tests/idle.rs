//! A device that holds many idle sequences.

use super::*;

const NUM_SESSIONS: u32 = 2_000;

/// A system prompt of one block, two blocks of the session's own, and a last token.
fn prompt(session: u32) -> [u32; 7] {
    [1, 2, session, 4, 5, 6, 7]
}

#[test]
fn steps_visit_no_idle_sequence_and_each_is_still_found() {
    let process = EngineProcess {
        writes_back: true,
        ..EngineProcess::default()
    };
    let mut fixture = Fixture::start(description()["groups"].take(), process);
    let now = Instant::now();
    for session in 0..NUM_SESSIONS {
        let id = SequenceId(session.into());
        fixture.add_sequence(id.0, &prompt(session));
        fixture
            .manager
            .add_job(fixture.job(JobKind::Save, id.0, 6, &[]));
        fixture.manager.end_sequence(id, now);
        fixture.manager.record_idle(id);
        fixture.manager.poll(now).unwrap();
        assert_eq!(fixture.manager.num_active(), 0);

        // The connector's replies would otherwise fill the socket.
        assert!(fixture.engine_socket.read(&mut [0; 256]).unwrap() > 0);
    }

    let hashes = |prompt: &[u32]| starling_kv::hash::block_hashes(SEED, prompt, 2);
    for session in (0..NUM_SESSIONS).step_by(97) {
        let id = SequenceId(session.into());
        let branch = hashes(&[1, 2, session, 4, session, 0]);
        assert_eq!(fixture.manager.flush_prefix(&branch, now), Some(id));
        assert!(fixture.manager.is_flushing(id, now));
    }

    fixture.manager.finish_saves(SequenceId(1));
    fixture.manager.poll(now).unwrap();
    assert_eq!(fixture.add_sequence(9_001, &prompt(1)), 2);
    assert_eq!(fixture.add_sequence(9_002, &prompt(2)), 6);

    fixture.manager.cancel_all_jobs();
    assert_eq!(fixture.add_sequence(9_003, &prompt(3)), 0);
}
