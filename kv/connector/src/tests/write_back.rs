//! The host cache below a connector that writes back. It has 32 blocks of 2 tokens.

use super::*;
use crate::TransferRole;
use crate::session::messages::SaveKind;

/// Returns a prompt of `num_blocks` and one more token, which shares nothing with another session's.
fn session(number: u32, num_blocks: u32) -> Vec<u32> {
    (0..=2 * num_blocks)
        .map(|index| 1_000 * number + index)
        .collect()
}

fn hashes(prompt: &[u32]) -> Vec<starling_ids::BlockHash> {
    starling_kv::hash::block_hashes(SEED, prompt, BLOCK_SIZE as usize)
}

impl Fixture {
    fn writing_back() -> Self {
        Self::writing_back_with(description()["groups"].take())
    }

    /// Adds a recurrent state of one host block.
    fn writing_back_hybrid() -> Self {
        let groups = [Value::Null, json!("recurrent")].map(|kind| group(&kind, &sharded(0)));
        Self::writing_back_with(json!(groups))
    }

    fn writing_back_with(groups: Value) -> Self {
        let process = EngineProcess {
            writes_back: true,
            ..EngineProcess::default()
        };
        Self::start(groups, process)
    }

    fn save_job(&self, id: u64, prompt: &[u32], kind: SaveKind) -> Job {
        let ids = Vec::from_iter(0..prompt.len() as u32 / 2);
        let mut blocks = prefix(&ids);
        if self.manager.cache.groups.is_hybrid() && kind == SaveKind::Incremental {
            blocks.push(json!([1, ids.len() - 1, [15]]));
        }

        let mut job = self.job(JobKind::Save, id, 2 * ids.len(), &blocks);
        job.request.save = kind;
        job
    }

    fn save(&mut self, id: u64, prompt: &[u32], kind: SaveKind) {
        self.manager.add_job(self.save_job(id, prompt, kind));
        self.wait_for_copy(id);
    }

    fn wait_for_copy(&mut self, id: u64) {
        while self.manager.is_copying(SequenceId(id)) {
            self.wakeups.recv_timeout(Duration::from_secs(30)).unwrap();
            self.manager.poll(Instant::now()).unwrap();
        }
        self.manager.poll(Instant::now()).unwrap();
        self.manager.cache.pool().check_invariants();
    }

    fn run_until_idle(&mut self, id: u64, prompt: &[u32]) {
        self.add_sequence(id, prompt);
        self.save(id, prompt, SaveKind::Incremental);
        self.manager.end_sequence(SequenceId(id), Instant::now());
        self.manager.record_idle(SequenceId(id));
    }

    fn run_until_evicted(&mut self, id: u64, prompt: &[u32]) {
        self.run_until_idle(id, prompt);
        self.save(id, prompt, SaveKind::WriteBack);
    }

    fn num_cached(&self, prompt: &[u32]) -> usize {
        self.manager.cache.count_cached(&hashes(prompt))
    }

    /// Returns the messages to the connector that are not about a job.
    fn control_messages(&self) -> Vec<Value> {
        self.engine_socket.set_nonblocking(true).unwrap();
        let lines = BufReader::new(&self.engine_socket)
            .lines()
            .map_while(Result::ok);
        let messages = lines.map(|line| line.parse::<Value>().unwrap());
        messages
            .filter(|message| message.get("job").is_none())
            .collect()
    }
}

#[test]
fn copy_of_a_block_on_the_device_evicts_nothing() {
    let mut fixture = Fixture::writing_back();
    let [first, second, third] = [1, 2, 3].map(|number| session(number, 16));
    fixture.run_until_evicted(1, &first);
    fixture.run_until_evicted(2, &second);

    fixture.run_until_idle(3, &third);

    assert_eq!(
        [&first, &second, &third].map(|it| fixture.num_cached(it)),
        [16, 16, 0]
    );
}

#[test]
fn transient_sequences_replace_each_other_and_leave_an_older_session() {
    let mut fixture = Fixture::writing_back();
    let paused = session(1, 16);
    fixture.run_until_evicted(1, &paused);

    for id in 2..6 {
        let line = session(id as u32, 16);
        fixture.add_sequence(id, &line);
        fixture.manager.mark_transient(SequenceId(id));
        fixture.manager.end_sequence(SequenceId(id), Instant::now());
        fixture.save(id, &line, SaveKind::WriteBack);
        assert_eq!([&paused, &line].map(|it| fixture.num_cached(it)), [16, 16]);
    }
}

#[test]
fn write_back_evicts_a_running_session_and_its_replaced_end_before_an_older_one() {
    let mut fixture = Fixture::writing_back();
    let [oldest, running, newest] = [1, 2, 3].map(|number| session(number, 16));
    fixture.run_until_evicted(1, &oldest);
    fixture.run_until_evicted(2, &running);
    let next_turn = [&running[..28], &[7, 7, 7]].concat();
    fixture.add_sequence(4, &next_turn);
    fixture.save(4, &next_turn, SaveKind::Incremental);

    fixture.run_until_evicted(3, &newest);

    assert_eq!(
        [&oldest, &running, &newest].map(|it| fixture.num_cached(it)),
        [16, 0, 16]
    );
}

#[test]
fn moved_session_is_evicted_first_except_for_a_shared_prefix() {
    let mut fixture = Fixture::writing_back();
    let staying = session(1, 16);
    let moved = [&staying[..8], &session(2, 12)].concat();
    fixture.run_until_evicted(1, &staying);
    fixture.run_until_evicted(2, &moved);

    fixture.manager.demote_prefix(&hashes(&moved));
    fixture.run_until_evicted(3, &session(3, 16));

    assert_eq!([&staying, &moved].map(|it| fixture.num_cached(it)), [16, 4]);
}

/// Fills the host cache, and leaves one more session on the device only, as sequence 3.
fn overflow(fixture: &mut Fixture) -> Vec<u32> {
    fixture.run_until_evicted(1, &session(1, 16));
    fixture.run_until_evicted(2, &session(2, 16));
    fixture.run_until_idle(3, &session(3, 8));
    session(3, 8)
}

#[test]
fn peer_gets_a_session_from_the_device_which_then_discards_it() {
    let mut fixture = Fixture::writing_back();
    let prompt = overflow(&mut fixture);
    let now = Instant::now();

    let holder = fixture.manager.flush_prefix(&hashes(&prompt), now).unwrap();
    assert_eq!(
        fixture.control_messages(),
        [json!({"type": "flush", "sequence": 3})]
    );
    assert!(fixture.manager.is_flushing(holder, now));
    assert!(
        !fixture
            .manager
            .is_flushing(holder, now + Duration::from_secs(5))
    );

    fixture.save(3, &prompt, SaveKind::Flush);
    assert!(!fixture.manager.is_flushing(holder, now));
    assert_eq!(fixture.num_cached(&prompt), 8);
    assert!(
        fixture.control_messages().is_empty(),
        "the move may yet fail"
    );

    fixture.manager.demote_prefix(&hashes(&prompt));
    assert_eq!(
        fixture.control_messages(),
        [json!({"type": "discard", "sequence": 3})]
    );
}

#[test]
fn queued_turn_loads_blocks_that_the_device_evicts_before_it_runs() {
    let mut fixture = Fixture::writing_back();
    let prompt = overflow(&mut fixture);
    assert_eq!(fixture.add_sequence(4, &prompt), 16);

    let write_back = fixture.save_job(3, &prompt, SaveKind::WriteBack);
    let load = fixture.job(JobKind::Load, 4, 16, &prefix(&Vec::from_iter(8..16)));
    fixture.manager.add_job(write_back);
    fixture.manager.add_job(load);
    fixture.wait_for_copy(3);
    fixture.wait_for_copy(4);

    assert_eq!(fixture.manager.cache.stats().host.fetched, 8);
    assert_eq!(fixture.engine_block(15), fixture.engine_block(7));
}

#[test]
fn move_discards_no_session_that_only_shares_a_system_prompt() {
    let mut fixture = Fixture::writing_back();
    let with_system_prompt = |number| [&session(0, 12)[..24], &session(number, 2)].concat();
    fixture.run_until_idle(1, &with_system_prompt(1));
    fixture.run_until_idle(2, &with_system_prompt(2));

    fixture
        .manager
        .demote_prefix(&hashes(&with_system_prompt(3)));
    assert!(fixture.control_messages().is_empty());

    fixture
        .manager
        .demote_prefix(&hashes(&with_system_prompt(2)));
    assert_eq!(
        fixture.control_messages(),
        [json!({"type": "discard", "sequence": 2})]
    );
}

#[test]
fn idle_sequence_unpins_its_partial_block() {
    let mut fixture = Fixture::writing_back();
    let prompt = &PROMPT[..4];
    fixture.add_sequence(1, prompt);
    fixture.copy(fixture.job(JobKind::Save, 1, 3, &prefix(&[0, 1])));

    fixture.manager.record_idle(SequenceId(1));

    assert_eq!(fixture.manager.cache.pool().counts().pinned, 0);
}

#[test]
fn checkpoint_stays_in_host_memory_while_its_prefix_is_on_the_device() {
    let mut fixture = Fixture::writing_back_hybrid();
    let prompt = session(1, 8);
    fixture.run_until_idle(1, &prompt);
    for number in 2..8 {
        fixture.run_until_evicted(number.into(), &session(number, 14));
    }
    assert_eq!(fixture.num_cached(&prompt), 0);

    fixture.save(1, &prompt, SaveKind::WriteBack);

    assert_eq!(fixture.hit(&prompt), 16);
}

#[test]
fn engine_that_has_lost_a_checkpoint_loads_after_a_flush() {
    let mut fixture = Fixture::writing_back_hybrid();
    let prompt = session(3, 6);
    fixture.run_until_evicted(1, &session(1, 15));
    fixture.run_until_evicted(2, &session(2, 15));
    fixture.run_until_idle(3, &prompt);
    assert_eq!(fixture.add_sequence(4, &prompt), 12);

    let mut blocks = prefix(&Vec::from_iter(6..12));
    blocks.push(json!([1, 5, [12]]));
    let load = fixture.job(JobKind::Load, 4, 12, &blocks);
    fixture.manager.add_job(load);
    let flush = json!({"type": "flush", "sequence": 3});
    assert_eq!(fixture.control_messages(), [flush]);
    fixture.save(3, &prompt, SaveKind::Flush);
    fixture.wait_for_copy(4);

    assert_eq!(fixture.engine_block(11), fixture.engine_block(5));
    assert_eq!(fixture.engine_block(12), fixture.engine_block(15));
}

#[test]
fn checkpoint_of_an_earlier_turn_does_not_keep_a_moved_session() {
    let mut fixture = Fixture::writing_back_hybrid();
    let [staying, moved, newest] = [1, 2, 3].map(|number| session(number, 14));
    fixture.run_until_evicted(1, &staying);
    fixture.run_until_evicted(2, &moved[..27]);
    fixture.run_until_evicted(3, &moved);

    let mut pulled = hashes(&moved);
    fixture.manager.cache.groups.append_checkpoint(&mut pulled);
    fixture.manager.demote_prefix(&pulled);
    fixture.run_until_evicted(4, &newest);

    assert_eq!([&staying, &moved].map(|it| fixture.hit(it)), [28, 0]);
}

#[test]
fn prefill_keeps_its_host_copy_only_until_the_hand_off() {
    let mut fixture = Fixture::writing_back();
    let [oldest, prefilled, newest] = [1, 2, 3].map(|number| session(number, 16));
    fixture.run_until_evicted(0, &session(0, 16));
    fixture.run_until_evicted(1, &oldest);

    let id = SequenceId(2);
    (fixture.manager).add_sequence(id, SEED, &prefilled, Some(TransferRole::Prefill));
    fixture.save(2, &prefilled, SaveKind::Incremental);
    fixture.manager.record_idle(id);
    assert_eq!(fixture.manager.saved_blocks(id, 32).count(), 16);

    fixture.manager.end_sequence(id, Instant::now());
    fixture.run_until_evicted(3, &newest);
    assert_eq!(
        [&oldest, &prefilled].map(|it| fixture.num_cached(it)),
        [16, 0]
    );
}
