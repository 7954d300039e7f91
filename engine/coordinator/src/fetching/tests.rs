//! Scripted tests of fetch sessions.
//!
//! A script line is `at SECONDS fetch ID EPOCH [+PARTITION@OFFSET…] [-PARTITION…] : PARTITION=HIGH_WATERMARK/BYTES…`.
//! The part after the colon gives the fetch results; `PARTITION=!` is an error. Unlisted partitions have high watermark
//! 10 and no records.

use engine_runtime::limits::{FETCH_SESSION_PARTITION_BYTES, MIN_MEMORY_PER_CORE};
use watch::{VisibleEnd, WatchList};
use wire::protocol::Uuid;

use super::*;

fn request(session_id: i32, epoch: i32, requested: Vec<(PartitionKey, FetchParams)>) -> FetchSessionRequest {
    let requested = requested.into();
    FetchSessionRequest { session_id, epoch, by_id: true, mode: ReadMode::default(), requested, forgotten: Vec::new() }
}

fn at_offset(offset: i64) -> FetchParams {
    FetchParams { offset, max_bytes: 1, current_leader_epoch: -1, last_fetched_epoch: -1 }
}

fn key(partition: i32) -> PartitionKey {
    PartitionKey { topic: TopicKey::Id(Uuid([7; 16])), partition }
}

fn session_id(finished: Finished) -> i32 {
    if let Finished::InSession(id) = finished { id } else { NO_SESSION }
}

/// Returns the marked partitions in the order of the response.
fn marked(fetch: &Fetch) -> Vec<Slot> {
    let subscription = &fetch.partitions.subscription;
    let mut slots = subscription.marked().to_vec();
    slots.sort_by_key(|slot| subscription[*slot].position());
    slots
}

struct Client {
    sessions: FetchSessions,
    principal: &'static str,
    by_id: bool,
    drawn: u64,
}

impl Client {
    fn new(slots: usize) -> Client {
        let memory = MemoryBudget::new(MIN_MEMORY_PER_CORE);
        Client {
            sessions: FetchSessions::new(slots, Duration::from_secs(120), memory, Arc::default()),
            principal: "User:a",
            by_id: true,
            drawn: 0,
        }
    }

    fn key(&self, partition: &str) -> PartitionKey {
        let partition = partition.parse().expect("the partition is a number");
        let topic = if self.by_id { TopicKey::Id(Uuid([7; 16])) } else { TopicKey::Name("t".into()) };
        PartitionKey { topic, partition }
    }

    /// Runs one script line. Returns `SESSION: INCLUDED_PARTITIONS`, or the error name.
    fn line(&mut self, line: &str) -> String {
        let (request, results) = line.split_once(" :").unwrap_or((line, ""));
        let words: Vec<&str> = request.split_whitespace().collect();
        let now = Instant(words[1].parse::<u64>().expect("the time is a number") * 1_000_000_000);
        let (session_id, epoch) =
            (words[3].parse().expect("the session id is a number"), words[4].parse().expect("the epoch is a number"));
        let mut session_request =
            FetchSessionRequest { by_id: self.by_id, ..self::request(session_id, epoch, Vec::new()) };
        for word in &words[5..] {
            if let Some(added) = word.strip_prefix('+') {
                let (partition, offset) = added.split_once('@').expect("an added partition has an offset");
                let offset = offset.parse().expect("the offset is a number");
                let wanted = FetchParams { offset, max_bytes: 1, current_leader_epoch: -1, last_fetched_epoch: -1 };
                session_request.requested.push((self.key(partition), wanted));
            } else {
                session_request.forgotten.push(self.key(&word[1..]));
            }
        }
        let mut fetch = if session_request.is_full() {
            self.sessions.close(self.principal, session_id);
            Fetch::full(session_request, FetchPartitions::default())
        } else {
            match self.sessions.begin(now, self.principal, session_request) {
                Ok(fetch) => fetch,
                Err(error) => return format!("{error:?}"),
            }
        };
        // No partition gets an observation, so all stay marked.
        let mut sent = Vec::new();
        for slot in marked(&fetch) {
            let entry = &fetch.partitions.subscription[slot];
            let text = format!("{}@{}", entry.key.partition, entry.value.params.offset);
            let result = summary(entry.key.partition, results);
            sent.extend(fetch.record_result(slot, &result).then_some(text));
        }
        let drawn = &mut self.drawn;
        let random = || {
            *drawn += 1;
            *drawn
        };
        format!("{}: {}", self::session_id(self.sessions.finish(now, self.principal, fetch, random)), sent.join(" "))
    }

    fn play(&mut self, script: &[(&str, &str)]) {
        for (line, expected) in script {
            assert_eq!(self.line(line), *expected, "{line}");
        }
    }
}

fn summary(partition: i32, results: &str) -> FetchResultSummary {
    let mut summary = FetchResultSummary {
        error: ErrorCode::None,
        high_watermark: 10,
        log_start_offset: 0,
        bytes: 0,
        must_include: false,
    };
    for entry in results.split_whitespace() {
        let (of, value) = entry.split_once('=').expect("a result names its partition");
        if of.parse() != Ok(partition) {
            continue;
        }
        match value.split_once('/') {
            Some((high_watermark, bytes)) => {
                summary.high_watermark = high_watermark.parse().expect("the high watermark is a number");
                summary.bytes = bytes.parse().expect("the byte count is a number");
            }
            None => {
                summary = FetchResultSummary {
                    error: ErrorCode::OffsetOutOfRange,
                    high_watermark: -1,
                    log_start_offset: -1,
                    ..summary
                }
            }
        }
    }
    summary
}

#[test]
fn incremental_fetch_omits_unchanged_and_rotates_partitions() {
    Client::new(10).play(&[
        ("at 0 fetch 0 0 +0@0 +1@0 +2@0", "1: 0@0 1@0 2@0"),
        ("at 0 fetch 1 1", "1: "),
        ("at 0 fetch 1 2 : 0=11/5 1=11/0", "1: 0@0 1@0"),
        // Partition 0 returned records, so it is now served last. Partition 1 is unchanged and omitted.
        ("at 0 fetch 1 3 +0@11 : 0=12/5 1=11/0 2=12/5", "1: 2@0 0@11"),
        ("at 0 fetch 1 4 -1 : 0=13/1 2=13/1", "1: 2@0 0@11"),
        ("at 0 fetch 1 5 : 0=! 2=13/0", "1: 0@11"),
        ("at 0 fetch 1 6 : 0=! 2=13/0", "1: 0@11"),
        // The error clears, so the partition is included although nothing else changed.
        ("at 0 fetch 1 7 : 0=13/0 2=13/0", "1: 0@11"),
        ("at 0 fetch 1 8 : 0=13/0 2=13/0", "1: "),
    ]);
}

#[test]
fn invalid_epoch_or_id_leaves_session_intact() {
    let mut client = Client::new(10);
    client.play(&[
        ("at 0 fetch 0 0 +0@0", "1: 0@0"),
        ("at 0 fetch 1 7", "InvalidFetchSessionEpoch"),
        ("at 0 fetch 12345 3", "FetchSessionIdNotFound"),
        ("at 0 fetch 0 3", "FetchSessionIdNotFound"),
    ]);
    client.by_id = false;
    client.play(&[("at 0 fetch 1 1", "FetchSessionTopicIdError")]);
    client.by_id = true;
    client.play(&[("at 0 fetch 1 1", "1: ")]);
}

#[test]
fn other_principal_can_neither_use_nor_close_a_session() {
    let mut client = Client::new(10);
    client.play(&[("at 0 fetch 0 0 +0@0", "1: 0@0")]);
    client.principal = "User:b";
    client.play(&[("at 0 fetch 1 1", "FetchSessionIdNotFound"), ("at 0 fetch 1 -1", "0: ")]);
    client.principal = "User:a";
    client.play(&[("at 0 fetch 1 1", "1: ")]);
}

#[test]
fn session_closes_on_final_epoch_empty_set_or_full_request() {
    let mut client = Client::new(10);
    client.play(&[
        ("at 0 fetch 0 -1 +0@0", "0: 0@0"),
        ("at 0 fetch 0 0 +0@0", "1: 0@0"),
        ("at 0 fetch 1 -1", "0: "),
        ("at 0 fetch 1 1", "FetchSessionIdNotFound"),
        ("at 0 fetch 0 0 +0@0", "2: 0@0"),
        ("at 0 fetch 2 1 -0", "0: "),
        ("at 0 fetch 2 2", "FetchSessionIdNotFound"),
        ("at 0 fetch 0 0 +0@0", "3: 0@0"),
        ("at 0 fetch 3 0 +1@0", "4: 1@0"),
        ("at 0 fetch 3 1", "FetchSessionIdNotFound"),
    ]);
    assert_eq!(client.sessions.len(), 1);
}

#[test]
fn full_cache_evicts_only_idle_or_smaller_sessions() {
    Client::new(2).play(&[
        ("at 0 fetch 0 0 +0@0 +1@0", "1: 0@0 1@0"),
        ("at 0 fetch 0 0 +0@0", "2: 0@0"),
        // Both sessions are too new to evict, so the third client gets none.
        ("at 100 fetch 0 0 +0@0 +1@0 +2@0", "0: 0@0 1@0 2@0"),
        ("at 100 fetch 1 1", "1: "),
        ("at 100 fetch 2 1", "2: "),
        // Both sessions are now old but active. The smaller one can be evicted only by a larger session.
        ("at 150 fetch 0 0 +0@0", "0: 0@0"),
        ("at 150 fetch 0 0 +0@0 +1@0 +2@0", "3: 0@0 1@0 2@0"),
        ("at 150 fetch 2 2", "FetchSessionIdNotFound"),
        // Session 1 has been idle since 100.
        ("at 221 fetch 0 0 +0@0", "4: 0@0"),
        ("at 221 fetch 1 2", "FetchSessionIdNotFound"),
    ]);
}

#[test]
fn epochs_wrap_to_one() {
    assert_eq!(next_epoch(i32::MAX), 1);
    assert_eq!(next_epoch(FIRST_EPOCH), 1);
}

#[test]
fn memory_limit_evicts_idle_sessions() {
    let memory = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let mut sessions = FetchSessions::new(1000, Duration::from_secs(120), memory.clone(), Arc::default());
    let capacity = memory.limit(Class::FetchSessions) / FETCH_SESSION_PARTITION_BYTES;
    let at = |seconds: u64| Instant(seconds * 1_000_000_000);
    let wanted = |partitions: std::ops::Range<usize>| -> Vec<_> {
        partitions.map(|partition| (key(partition as i32), at_offset(0))).collect()
    };
    let mut drawn = 0;
    let mut open = |sessions: &mut FetchSessions, now, partitions| {
        let fetch = Fetch::full(request(0, 0, wanted(0..partitions)), FetchPartitions::default());
        let draw = || {
            drawn += 1;
            drawn
        };
        session_id(sessions.finish(now, "User:a", fetch, draw))
    };
    assert_eq!(open(&mut sessions, at(0), capacity + 1), NO_SESSION, "a session larger than the budget is not created");
    let first = open(&mut sessions, at(0), capacity / 2);
    assert_ne!(first, NO_SESSION);
    assert_eq!(open(&mut sessions, at(60), capacity), NO_SESSION, "no session is idle enough to evict");
    let second = open(&mut sessions, at(60), capacity / 4);
    // The first session can grow into the remaining memory, and is closed when it exceeds it.
    let mut grow = |epoch, partitions: std::ops::Range<usize>| {
        let fetch = sessions.begin(at(61), "User:a", request(first, epoch, wanted(partitions)));
        fetch.map(|fetch| sessions.finish(at(61), "User:a", fetch, || 0)).err()
    };
    assert_eq!(grow(1, capacity / 2..3 * capacity / 4), None);
    assert_eq!(grow(2, capacity..capacity + capacity / 4 + 8), Some(ErrorCode::FetchSessionIdNotFound));
    assert!(memory.used(Class::FetchSessions) <= capacity / 4 * FETCH_SESSION_PARTITION_BYTES);
    assert_ne!(open(&mut sessions, at(181), capacity), NO_SESSION, "the idle second session is evicted");
    let evicted = request(second, 1, Vec::new());
    assert_eq!(sessions.begin(at(182), "User:a", evicted).err(), Some(ErrorCode::FetchSessionIdNotFound));
    drop(sessions);
    assert_eq!(memory.used(Class::FetchSessions), 0);
}

#[test]
fn session_keeps_the_last_parameters_of_a_repeated_partition() {
    Client::new(10)
        .play(&[("at 0 fetch 0 0 +0@0 +1@0 +0@5", "1: 0@0 1@0 0@5"), ("at 0 fetch 1 1 : 0=11/0 1=11/0", "1: 0@5 1@0")]);
}

/// Reads the marked partitions that need a read, all with high watermark 10. Returns their indexes.
fn read(fetch: &mut Fetch, lists: &[WatchList]) -> Vec<i32> {
    fetch.partitions.subscription.receive_marks();
    let mut read = Vec::new();
    for slot in marked(fetch) {
        let subscription = &mut fetch.partitions.subscription;
        let partition = subscription[slot].key.partition;
        if subscription[slot].offsets_if_at_end(ReadMode::default()).is_none() {
            let watch = lists[partition as usize].add(subscription.marks(), slot, false, VisibleEnd::default());
            let offsets = Some(PartitionOffsets { high_watermark: 10, last_stable_offset: 10, log_start_offset: 0 });
            subscription[slot].observation = Some(Observation { offsets, watch });
            read.push(partition);
        }
        fetch.record_result(slot, &summary(partition, ""));
    }
    read
}

#[test]
fn session_reads_only_changed_and_unfinished_partitions() {
    let mut sessions = Client::new(10).sessions;
    let lists: [WatchList; 3] = Default::default();
    let now = Instant::default();
    let requested = vec![(key(0), at_offset(10)), (key(1), at_offset(10)), (key(2), at_offset(5))];
    let mut fetch = Fetch::full(request(0, 0, requested), FetchPartitions::default());
    assert_eq!(read(&mut fetch, &lists), [0, 1, 2]);
    sessions.finish(now, "User:a", fetch, || 1);
    let mut next = |epoch, requested| {
        let mut fetch = sessions.begin(now, "User:a", request(1, epoch, requested)).expect("the session exists");
        let read = read(&mut fetch, &lists);
        let examined = marked(&fetch).len();
        sessions.finish(now, "User:a", fetch, || 0);
        (read, examined)
    };
    assert_eq!(next(1, vec![]), (vec![2], 1), "a partition with unread records must stay marked");
    assert_eq!(next(2, vec![(key(2), at_offset(10))]), (vec![], 1), "the known end needs no read");
    assert_eq!(next(3, vec![]), (vec![], 0));
    lists[1].mark_all();
    assert_eq!(next(4, vec![]), (vec![1], 1));
    let other_epoch = FetchParams { current_leader_epoch: 3, ..at_offset(10) };
    assert_eq!(next(5, vec![(key(0), other_epoch)]), (vec![0], 1));
    sessions.close("User:a", 1);
    assert_eq!(lists.each_ref().map(WatchList::count), [0; 3], "the watchers must end with the session");
}

#[test]
fn full_request_reuses_the_observations_of_the_previous_one() {
    let mut sessions = Client::new(10).sessions;
    let lists: [WatchList; 3] = Default::default();
    let mut previous = FetchPartitions::default();
    for (listed, expected) in [(&[0, 1][..], &[0, 1][..]), (&[1, 2, 0], &[2]), (&[2, 2], &[2]), (&[2], &[])] {
        let requested = listed.iter().map(|partition| (key(*partition), at_offset(10))).collect();
        let mut fetch = Fetch::full(request(0, LAST_EPOCH, requested), previous);
        let keys = marked(&fetch).into_iter().map(|slot| fetch.partitions.subscription[slot].key.partition);
        assert_eq!(keys.collect::<Vec<_>>(), listed);
        assert_eq!(read(&mut fetch, &lists), expected);
        let Finished::Sessionless(partitions) = sessions.finish(Instant::default(), "User:a", fetch, || 1) else {
            panic!("the last epoch must not open a session")
        };
        previous = partitions;
    }
    assert_eq!(lists.each_ref().map(WatchList::count), [0, 0, 1]);
    assert_eq!(previous.bytes(), FETCH_SESSION_PARTITION_BYTES);
}

#[test]
fn name_that_no_topic_can_have_is_not_indexed() {
    let topic = TopicKey::Name("t".repeat(32_000).into());
    let requested = (0..3).map(|partition| (PartitionKey { topic: topic.clone(), partition }, at_offset(0))).collect();
    let fetch = Fetch::full(request(0, LAST_EPOCH, requested), FetchPartitions::default());
    assert_eq!(fetch.partitions.subscription.unindexed(), [0, 1, 2]);
}
