//! A seeded test of a standby on its worst day. The checks are the rules M16, and M25 to M28.
//!
//! 1. An application copies [`TOPIC`] into [`OUTPUT`] on the source, while ACLs and configs change. The standby
//!    crashes. It may have a topic of its own under `--max-disk`, a narrow link, and an ACL that it cannot copy.
//!    The source may have offsets that Fetch never returns.
//! 2. The source is restored from a backup, returns on empty disks, or is cut off while it gets further records. The
//!    backup may have every record, and miss only a revocation.
//! 3. The standby fails over, possibly on full disks, and after a decision on a denial of Write to every user.
//! 4. If the source has kept its history, it follows the standby, and is promoted again.

use std::collections::{BTreeMap, BTreeSet};

use checker::Summary;
use engine::mirror::api::{Action, MirrorStatus};
use engine_runtime::io::Instant;
use engine_runtime::io::sim::CrashKind;
use testkit::TestRng;

use super::faults::{Acl, allow, deny, with_acls};
use super::pair::{BULK, OUTPUT, Pair, ReadLog, TOPIC};
use super::settings;
use crate::replicated::ms;
use crate::seed::Outcome;

/// The fewest records that a seed writes.
pub(crate) const MIN_RECORDS: u64 = 4;
const OWN_TOPIC: &str = "local";
const OWN_RECORDS: usize = 4;
const SMALL_SEGMENTS: [(&str, &str); 1] = [("segment.bytes", "1048576")];
const LARGE_VALUE_BYTES: usize = 400_000;
const SPACE_BELOW_MAX_DISK: u64 = 8 << 20;
const RETENTIONS: [&str; 3] = ["86400000", "172800000", "-1"];

/// Everything that a standby has from its source.
#[derive(Debug, PartialEq)]
struct Copied {
    acls: BTreeSet<Acl>,
    configs: BTreeMap<String, String>,
    offset: i64,
    logs: [ReadLog; 2],
}

struct Run {
    pair: Pair,
    rng: TestRng,
    has_own_topic: bool,
    /// True if the source denies Write on [`OUTPUT`] to every user. The test's clients are super users.
    has_denial: bool,
    records: u64,
    crashes: u64,
    tally: BTreeMap<&'static str, u64>,
}

/// Runs one seed.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let pair = Pair::with_authorizers(seed, *rng.pick(&[1, 1, 3]));
    let has_own_topic = rng.one_in(2);
    let has_denial = rng.one_in(2);
    let mut run = Run { pair, rng, has_own_topic, has_denial, records: 0, crashes: 0, tally: BTreeMap::new() };
    run.set_up();
    let disaster = run.rng.below(5);
    let crash_step = run.rng.below(6);
    for step in 0..6 {
        if step == 3 && disaster == 0 {
            run.pair.source.back_up();
        }
        run.disturb(step == crash_step);
    }
    if run.has_own_topic && run.rng.one_in(2) {
        run.exceed_max_disk();
    }
    if run.rng.one_in(3) {
        run.add_obstacle();
    }
    run.process(1);
    run.pair.mirror.sync();
    match disaster {
        0 | 1 => run.damage_source(disaster == 0),
        2 => run.restore_metadata(),
        _ => run = run.lose_source_and_fail_back(),
    }
    let Run { pair, records, crashes, tally, .. } = run;
    assert_eq!([&pair.source, &pair.mirror].map(|side| side.cluster.take_failures()).concat(), [""; 0]);
    Outcome {
        summary: Summary { sent: records, acknowledged: records, ..Summary::default() },
        crashes,
        starts: crashes,
        coverage: pair.world.coverage(),
        excused: BTreeMap::new(),
        violations: Vec::new(),
        trace: pair.world.trace_hash(),
        virtual_time: pair.world.now().since(Instant::default()),
        tally,
    }
}

impl Run {
    fn count(&mut self, event: &'static str) {
        *self.tally.entry(event).or_default() += 1;
    }

    fn set_up(&mut self) {
        let Pair { source, mirror, .. } = &self.pair;
        source.create_topic(TOPIC, &[1], &[("preallocate", "true")]);
        source.create_topic(OUTPUT, &[1], &[]);
        source.add_acl(allow("User:reader"));
        if self.has_denial {
            source.deny_writes(OUTPUT);
        }
        if self.has_own_topic {
            mirror.create_topic(OWN_TOPIC, &[1], &SMALL_SEGMENTS);
            mirror.produce_to(OWN_TOPIC, OWN_RECORDS, LARGE_VALUE_BYTES);
        }
        if mirror.cluster.brokers().len() > 1 {
            mirror.set_setting("default.replication.factor", "3");
            (1..=3).for_each(|node| mirror.crash(node, CrashKind::Kill));
            mirror.start();
        }
        mirror.create_mirror(with_acls());
        self.add_gaps();
        self.process(1);
        self.pair.mirror.sync();
    }

    /// Writes `count` records and their output on the source, and commits them.
    fn process(&mut self, count: usize) {
        let source = &self.pair.source;
        let value_bytes = *self.rng.pick(&[10, 10, 60_000]);
        source.produce(count);
        source.produce_to(OUTPUT, count, value_bytes);
        source.commit_offset(source.offsets(TOPIC).end);
        self.records += 2 * count as u64;
    }

    /// M4: the logs end with gaps until the application continues.
    fn add_gaps(&mut self) {
        if self.pair.source.relay.get().is_some() && !self.rng.one_in(3) {
            self.count("gaps in the source");
            [TOPIC, OUTPUT].into_iter().for_each(|topic| self.pair.source.add_gap(topic));
        }
    }

    fn disturb(&mut self, must_crash: bool) {
        let count = self.rng.between(1, 4) as usize;
        self.process(count);
        self.add_gaps();
        let Pair { source, mirror, world } = &self.pair;
        let user = format!("User:{}", self.rng.below(3));
        match if must_crash { 7 } else { self.rng.below(8) } {
            0 | 1 => source.add_acl(allow(&user)),
            2 => source.add_acl(deny(&user, "10.0.0.0/8")),
            3 => source.delete_acl(allow(&user)),
            4 => source.set_config("retention.ms", self.rng.pick::<&str>(&RETENTIONS)),
            5 => self.pair.narrow_link(self.rng.between(20_000, 200_000)),
            6 => drop(source.delete_records(source.offsets(TOPIC).end - 1)),
            _ => {
                let node = self.rng.between(1, mirror.cluster.brokers().len() as u64) as usize;
                mirror.crash(node, *self.rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
                mirror.start();
                self.crashes += 1;
            }
        }
        world.run_for(ms(self.rng.below(4_000)));
        let offset = mirror.committed_offset();
        assert!(offset <= mirror.offsets(OUTPUT).end, "M14: the offset {offset} is ahead of the group's output");
    }

    /// M25: a copy is larger than the space below `--max-disk`.
    fn exceed_max_disk(&mut self) {
        self.count("copies beyond --max-disk");
        let Pair { source, mirror, world } = &self.pair;
        world.heal();
        self.pair.narrow_link(100 << 20);
        mirror.limit_disk(SPACE_BELOW_MAX_DISK);
        source.create_topic(BULK, &[1], &SMALL_SEGMENTS);
        // Each node of a cluster gets its own replica.
        source.produce_to(BULK, 30, LARGE_VALUE_BYTES);
        world.run_for(ms(15_000));
        assert_eq!(mirror.offsets(OWN_TOPIC), 0..OWN_RECORDS as i64, "M25: a copy has displaced an only copy");
        source.delete(BULK);
        mirror.delete(BULK);
        mirror.lift_disk_limit();
        // The limit may have trimmed the other copies too. The status must then say so, and its remedy must work.
        for topic in [TOPIC, OUTPUT] {
            if mirror.offsets(topic).start > source.offsets(topic).start {
                mirror.wait_for_problem("that the source still has");
                assert_eq!(mirror.replace(topic, false).refusal, None);
            }
        }
    }

    /// M28: a denial that cannot be copied stops only the new permissions.
    fn add_obstacle(&mut self) {
        self.count("denials that cannot be copied");
        let Pair { source, mirror, .. } = &self.pair;
        source.add_acl(deny("Role:guest", "*"));
        mirror.wait_for_problem("no new Allow ACL is copied");
        source.add_acl(allow("User:late"));
        source.delete_acl(allow("User:reader"));
        self.process(1);
        let Pair { source, mirror, .. } = &self.pair;
        mirror.sync();
        mirror.sync();
        assert_eq!(mirror.committed_offset(), source.committed_offset(), "M28: the offsets wait for the ACLs");
        assert!(!mirror.acls().contains(&allow("User:reader")), "M28: a revocation waits for a denial");
        assert!(!mirror.acls().contains(&allow("User:late")), "M16: a permission precedes a denial");
    }

    fn copied(&self) -> Copied {
        let mirror = &self.pair.mirror;
        let logs = [TOPIC, OUTPUT].map(|topic| mirror.read(topic));
        Copied { acls: mirror.acls(), configs: mirror.configs(), offset: mirror.committed_offset(), logs }
    }

    /// M26: the source returns with another history, and its application continues.
    fn damage_source(&mut self, has_backup: bool) {
        self.count(if has_backup { "restored sources" } else { "rebuilt sources" });
        [TOPIC, OUTPUT].into_iter().for_each(|topic| self.pair.assert_equal(topic));
        self.pair.mirror.sync();
        let before = self.copied();
        self.pair.source.lose_history(has_backup);
        if self.rng.one_in(2) {
            self.pair.cut_link();
        }
        if has_backup || self.rng.one_in(2) {
            if !has_backup {
                [TOPIC, OUTPUT].into_iter().for_each(|topic| self.pair.source.create_topic(topic, &[1], &[]));
            }
            let count = self.rng.between(1, 40) as usize;
            self.process(count);
            self.pair.source.set_config("retention.ms", "1000000");
        }
        self.pair.source.add_acl(allow("User:intruder"));
        self.pair.world.heal();
        self.pair.world.run_for(ms(self.rng.between(25_000, 45_000)));
        assert_eq!(self.copied(), before, "M26: a damaged source has changed the standby");
        self.pair.mirror.wait_for("the report of the damage", |status| status.is_source_damaged);
        self.fail_over();
        let status = self.pair.mirror.status();
        assert!(status.uncounted > 0, "M27: the records of another history are counted: {status:?}");
    }

    /// M26: the source returns from a backup that has every record, and then passes its old metadata offset.
    fn restore_metadata(&mut self) {
        self.count("restores of only the metadata");
        let Pair { source, mirror, .. } = &self.pair;
        assert!(!mirror.status().is_source_damaged, "M26: an intact source counts as damaged");
        source.add_acl(allow("User:revoked"));
        source.back_up();
        source.delete_acl(allow("User:revoked"));
        source.set_config("retention.ms", "259200000");
        [TOPIC, OUTPUT].into_iter().for_each(|topic| self.pair.assert_equal(topic));
        mirror.sync();
        let before = self.copied();
        source.lose_history(true);
        mirror.wait_for_problem("--accept-source");
        (0..10).for_each(|user| source.add_acl(allow(&format!("User:late{user}"))));
        mirror.crash(self.rng.between(1, mirror.cluster.brokers().len() as u64) as usize, CrashKind::PowerLoss);
        mirror.start();
        self.crashes += 1;
        self.pair.world.run_for(ms(self.rng.between(10_000, 45_000)));
        assert_eq!(self.copied(), before, "M26: a restored source has changed the standby");
        self.fail_over();
    }

    fn fail_over(&mut self) {
        let keeps_denial = self.has_denial && self.rng.one_in(2);
        if self.has_denial {
            self.count("decisions on denials");
            let mirror = &self.pair.mirror;
            assert!(mirror.try_act(Action::Failover(None)).is_err(), "M16: a failover drops a denial unasked");
            let decided = if keeps_denial { mirror.decide(&[OUTPUT], &[]) } else { mirror.decide(&[], &[OUTPUT]) };
            decided.expect("the cluster has level 4");
        }
        let mirror = &self.pair.mirror;
        let is_full = self.rng.one_in(3);
        if is_full {
            mirror.cluster.brokers().iter().for_each(|broker| broker.fill_disks(None, 200_000));
            self.pair.world.run_for(ms(3_000));
        }
        mirror.fail_over();
        assert_eq!(mirror.write_denials().len(), usize::from(keeps_denial), "M16: the decision has no effect");
        if is_full {
            mirror.cluster.brokers().iter().for_each(|broker| broker.restore_disk_space());
            self.count("failovers on full disks");
        }
    }

    /// M27 and M21: the source gets records that the standby cannot see.
    fn lose_source_and_fail_back(mut self) -> Run {
        self.count("returns to the source");
        self.pair.cut_link();
        let count = self.rng.below(3) as usize;
        self.process(count);
        self.pair.world.run_for(ms(self.rng.below(20_000)));
        self.fail_over();
        let stranded = 2 * count as u64;
        let check = move |status: &MirrorStatus| {
            assert!(
                status.uncounted > 0 || status.stranded_offsets == stranded,
                "M27: unknown is shown as zero: {status:?}"
            );
            status.uncounted == 0
        };
        check(&self.pair.mirror.status());
        self.pair.world.heal();
        self.pair.mirror.wait_for("the stranded offsets", check);
        self.pair.mirror.produce(2);
        self.pair.mirror.act(Action::Delete { deletes_topics: false });

        self.pair = self.pair.reversed();
        let Pair { source, mirror, .. } = &self.pair;
        let mut configs = mirror.configs();
        configs.extend(source.configs());
        mirror.create_mirror(settings(&format!("{TOPIC}|{OUTPUT}")));
        for topic in [TOPIC, OUTPUT] {
            mirror.set_config_of(topic, "read.only", "true");
            let deleted = (source.offsets(topic).start - mirror.offsets(topic).start).max(0) as u64;
            let outcome = mirror.replace(topic, true);
            assert_eq!(outcome.stranded_offsets, Some(count as u64 + deleted), "M27: {outcome:?}");
            assert_eq!(outcome.refusal.is_some(), count > 0, "M21: {outcome:?}");
            if count > 0 {
                assert_eq!(mirror.replace(topic, false).refusal, None);
            }
        }
        mirror.act(Action::Promote { topics: None, needs_fence: false });
        mirror.wait_until_writable();
        assert_eq!(mirror.configs(), configs, "M13: the return has lost a config");
        assert_eq!(mirror.cut().map(|cut| cut.offset), Some(source.offsets(TOPIC).end), "M19: the tail is lost");
        assert_eq!(mirror.committed_offset(), source.committed_offset(), "M15: the group has another offset");
        self
    }
}
