//! Figures as Prometheus' text, version 0.0.4.
//!
//! The invariant: each family is told once, with its help and type before its samples; the README's table names them all,
//! and `tests/process` holds that. It decides what a figure is called and nothing else.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::Arc;
use std::time::Duration;

use engine::accounts::Class;
use engine::io::Instant;
use engine::protocol::{ApiKey, ErrorCode};
use engine::stats::{ApiStats, BOUNDS_US, BUCKETS, CoreStats, Counter, Gauge, Histogram, PeerStats};

use super::process::ProcessFigures;
use crate::apis::SERVED;

/// Picks a figure of an API, or of a core.
type OfApi = fn(&ApiStats) -> &Counter;
type CounterOf = fn(&CoreStats) -> &Counter;
type HistogramOf = fn(&CoreStats) -> &Histogram;

/// The type of such a text.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// What belongs to the node and to none of its cores.
pub(super) struct Node {
    pub(super) is_ready: bool,
    pub(super) memory_limit_bytes: u64,
    pub(super) shards: usize,
    pub(super) now: Instant,
}

/// All figures. Those of cores are their sums, but for what says which core it is of.
pub(super) fn render(cores: &[Arc<CoreStats>], node: &Node, process: &ProcessFigures) -> String {
    let mut text = Text { out: String::with_capacity(32 << 10), cores };
    text.requests();
    text.produce();
    text.journal();
    text.replication();
    text.connections();
    text.node(node);
    text.process(process);
    text.out
}

struct Text<'a> {
    out: String,
    cores: &'a [Arc<CoreStats>],
}

/// The parts.
impl Text<'_> {
    fn requests(&mut self) {
        let of_api: [(_, _, OfApi); 3] = [
            ("corelog_requests_total", "Requests whose header was read, by API.", |api| &api.requests),
            ("corelog_request_bytes_total", "Bytes of requests, by API.", |api| &api.request_bytes),
            ("corelog_response_bytes_total", "Bytes of answers, by API.", |api| &api.response_bytes),
        ];
        for (name, help, of) in of_api {
            self.family(name, "counter", help);
            for api in SERVED {
                let total = self.sum(|core| of(core.api(api.code())));
                self.sample_if_any(name, "api", ApiKey::name(*api), total);
            }
        }
        let help = "Time from a request's header until its answer is ready. Fetches may wait for news.";
        self.histograms(
            "corelog_request_seconds",
            help,
            "api",
            &[
                ("Produce", |core| &core.requests.produce),
                ("Fetch", |core| &core.requests.fetch),
                ("other", |core| &core.requests.other),
            ],
        );
        let help = "Time of each stage of a request; flush has one sample a journal group.";
        self.histograms(
            "corelog_stage_seconds",
            help,
            "stage",
            &[
                ("receive", |core| &core.stages.receive),
                ("queue", |core| &core.stages.queue),
                ("append", |core| &core.stages.append),
                ("flush", |core| &core.stages.flush),
                ("respond", |core| &core.stages.respond),
            ],
        );
        let help = "Requests that closed their connection instead of being answered, by reason.";
        self.counters(
            "corelog_requests_refused_total",
            help,
            "reason",
            &[
                ("size", |core| &core.refusals.size),
                ("malformed", |core| &core.refusals.malformed),
                ("not_served", |core| &core.refusals.not_served),
                ("slow", |core| &core.refusals.slow),
                ("unanswerable", |core| &core.refusals.unanswerable),
            ],
        );
    }

    fn produce(&mut self) {
        let name = "corelog_produce_refused_total";
        self.family(name, "counter", "Batches that were refused, by the error that the producer was told.");
        for error in ErrorCode::ALL.iter().filter(|error| error.code() != 0) {
            let total = self.cores.iter().map(|core| core.produce_errors.get(error.code())).sum();
            self.sample_if_any(name, "error", error.name(), total);
        }
        let help = "Records acknowledged before they were durable, and still not: 0 but for durability=relaxed.";
        self.gauge("corelog_acknowledged_not_durable_records", help, |core| &core.acknowledged_not_durable);
        self.gauge("corelog_partitions", "Partitions of this broker.", |core| &core.partitions);
        let help = "Requests that wait at shards: for stable storage, or for news.";
        self.gauge("corelog_waiting_requests", help, |core| &core.waiting);
    }

    fn journal(&mut self) {
        let help = "Bytes of batches appended to the journal.";
        self.counter("corelog_journal_appended_bytes_total", help, |core| &core.journal.appended_bytes);
        let help = "Bytes written to the journal, directories and padding of groups included.";
        self.counter("corelog_journal_written_bytes_total", help, |core| &core.journal.written_bytes);
        self.counter("corelog_journal_groups_total", "Groups that became durable.", |core| &core.journal.groups);
        let help = "Journal files in use; mostly eight at most for each core.";
        self.gauge("corelog_journal_files", help, |core| &core.journal.files);
        self.family("corelog_journal_flush_seconds", "histogram", "Time of a group's write with its flush.");
        self.histogram("corelog_journal_flush_seconds", "", |core| &core.journal.flush);
        let help = "Bytes that left the tail cache to keep its bound.";
        self.counter("corelog_evicted_bytes_total", help, |core| &core.housekeeping.evicted_bytes);
        let help = "Bytes of segments given up, by retention or by clients.";
        self.counter("corelog_given_up_bytes_total", help, |core| &core.housekeeping.given_up_bytes);
        let help = "Bytes of segments that compaction has gone through.";
        self.counter("corelog_compacted_bytes_total", help, |core| &core.housekeeping.compacted_bytes);
        let help = "What compaction has left of them.";
        self.counter("corelog_compacted_left_bytes_total", help, |core| &core.housekeeping.compacted_left_bytes);
        let help = "Partitions that compaction cannot go through; the log says why.";
        self.gauge("corelog_uncleanable_partitions", help, |core| &core.housekeeping.uncleanable);
        let help = "Bytes at rest that were read to look for damage.";
        self.counter("corelog_scrubbed_bytes_total", help, |core| &core.housekeeping.scrubbed_bytes);
        let help = "Ranges of records at rest that are damaged; the log names them.";
        self.gauge("corelog_damaged_ranges", help, |core| &core.housekeeping.damaged_ranges);
        self.counter("corelog_drains_total", "Writes to segments.", |core| &core.housekeeping.drains);
        self.counter("corelog_drained_bytes_total", "Bytes written to segments.", |core| {
            &core.housekeeping.drained_bytes
        });
        let help = "Time of a checkpoint, the flushes of segments before it included.";
        self.family("corelog_checkpoint_seconds", "histogram", help);
        self.histogram("corelog_checkpoint_seconds", "", |core| &core.housekeeping.checkpoints);
    }

    fn replication(&mut self) {
        let help = "Partitions that this broker leads with a replica that is not in sync.";
        self.gauge("corelog_under_replicated_partitions", help, |core| &core.replication.under_replicated);
        let help = "Partitions that it leads with too few replicas in sync to commit anything.";
        self.gauge("corelog_under_min_isr_partitions", help, |core| &core.replication.under_min_isr);
        let help = "Partitions of the cluster that nobody leads.";
        self.gauge("corelog_offline_partitions", help, |core| &core.replication.offline);
        let help = "Brokers of the cluster that are registered and do not count as alive.";
        self.gauge("corelog_fenced_brokers", help, |core| &core.replication.fenced_brokers);
        let help =
            "Brokers that were heard after their ports had refused connections: only a lease tells of their death.";
        self.gauge("corelog_refusing_brokers", help, |core| &core.replication.refusing_brokers);
        let help = "1 while this node is the active controller of a cluster.";
        self.gauge("corelog_active_controller", help, |core| &core.replication.is_controller);
        let help = "The last entry of a cluster's metadata that clients see here.";
        self.gauge("corelog_metadata_offset", help, |core| &core.replication.metadata_offset);
        let help = "Entries of the metadata that are known to be committed, and that clients do not see here yet.";
        self.gauge("corelog_metadata_lag_entries", help, |core| &core.replication.metadata_lag);
        let help = "Requests that wait at the active controller.";
        self.gauge("corelog_controller_queued_requests", help, |core| &core.replication.controller_queue);
        let help = "Time from the proposal of an entry until the active controller has applied it.";
        self.family("corelog_controller_commit_seconds", "histogram", help);
        self.histogram("corelog_controller_commit_seconds", "", |core| &core.replication.controller_commits);
        let help = "Times that a partition has got this broker for its leader.";
        self.counter("corelog_leader_changes_total", help, |core| &core.replication.leader_changes);
        let help = "Followers that have left the ISR of a partition that it leads.";
        self.counter("corelog_isr_shrinks_total", help, |core| &core.replication.isr_shrinks);
        let help = "Followers that have joined one.";
        self.counter("corelog_isr_expands_total", help, |core| &core.replication.isr_expands);
        let help = "Bytes of batches sent to each follower.";
        self.by_peer("corelog_replication_sent_bytes_total", "counter", help, |peer| peer.sent_bytes.get().into());
        let help = "Bytes of batches received from each leader.";
        self.by_peer("corelog_replication_received_bytes_total", "counter", help, |peer| {
            peer.received_bytes.get().into()
        });
        let help = "Records of partitions that this broker leads which each follower lacks on stable storage.";
        self.by_peer("corelog_replication_lag_records", "gauge", help, |peer| peer.lag.get().into());
        let help = "Damaged runs that were written again from another replica.";
        self.counter("corelog_repaired_runs_total", help, |core| &core.replication.repaired_runs);
    }

    fn connections(&mut self) {
        self.gauge("corelog_connections", "Connections open.", |core| &core.connections.open);
        let help = "Connections accepted.";
        self.counter("corelog_connections_accepted_total", help, |core| &core.connections.accepted);
        let help = "Connections not served, by reason.";
        self.counters(
            "corelog_connections_refused_total",
            help,
            "reason",
            &[
                ("rate", |core| &core.connections.refused.rate),
                ("resources", |core| &core.connections.refused.resources),
                ("address", |core| &core.connections.refused.address),
                ("authentication", |core| &core.connections.refused.authentication),
                ("slow", |core| &core.connections.refused.slow),
            ],
        );
        let name = "corelog_account_bytes";
        self.family(name, "gauge", "Memory by class.");
        for (index, class) in Class::ALL.iter().enumerate() {
            let bytes: i64 = self.cores.iter().map(|core| core.accounts[index].get()).sum();
            self.sample(name, &label("class", class_name(*class)), bytes);
        }
    }

    fn node(&mut self, node: &Node) {
        let help = "1 while clients can connect and produce, as /ready says.";
        self.one("corelog_ready", "gauge", help, u8::from(node.is_ready));
        self.one("corelog_memory_limit_bytes", "gauge", "Memory that the broker was given.", node.memory_limit_bytes);
        let scrubbed = self.cores.iter().map(|core| core.housekeeping.scrubbed_s.get()).filter(|time| *time > 0);
        let last = if scrubbed.clone().count() < node.shards { None } else { scrubbed.min() };
        let help = "When all that was at rest had last been read, in seconds since 1970; 0 before the first time.";
        self.one("corelog_last_scrub_timestamp_seconds", "gauge", help, last.unwrap_or(0));
        let name = "corelog_core_silent_seconds";
        self.family(name, "gauge", "Time since each core last ran its tasks; the last one keeps the metadata.");
        for (index, core) in self.cores.iter().enumerate() {
            self.sample(name, &label("core", &index.to_string()), super::since(core, node.now).as_secs_f64());
        }
        self.family("corelog_build_info", "gauge", "1, with the version.");
        self.sample("corelog_build_info", &label("version", env!("CARGO_PKG_VERSION")), 1);
    }

    fn process(&mut self, process: &ProcessFigures) {
        let cpu = process.cpu_seconds;
        self.one_if_known("process_cpu_seconds_total", "counter", "Processor time of this process.", cpu);
        let resident = process.resident_bytes;
        self.one_if_known("process_resident_memory_bytes", "gauge", "Memory of this process.", resident);
        self.one_if_known("process_open_fds", "gauge", "Open file descriptors.", process.open_descriptors);
        self.one_if_known("process_max_fds", "gauge", "The most there may be.", process.most_descriptors);
        self.one_if_known("process_threads", "gauge", "Threads of this process.", process.threads);
    }
}

/// The format.
impl Text<'_> {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        self.line(format_args!("{name}{labels} {value}"));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.out, "{line}").expect("a String takes all");
    }

    fn sum(&self, of: impl Fn(&CoreStats) -> &Counter) -> u64 {
        self.cores.iter().map(|core| of(core).get()).sum()
    }

    /// A sample for each of a hundred names that never occur would only be read past.
    fn sample_if_any(&mut self, name: &str, key: &str, value: &str, total: u64) {
        if total > 0 {
            self.sample(name, &label(key, value), total);
        }
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, "", value);
    }

    fn one_if_known(&mut self, name: &str, kind: &str, help: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.one(name, kind, help, value);
        }
    }

    fn counter(&mut self, name: &str, help: &str, of: fn(&CoreStats) -> &Counter) {
        let total = self.sum(of);
        self.one(name, "counter", help, total);
    }

    fn gauge(&mut self, name: &str, help: &str, of: fn(&CoreStats) -> &Gauge) {
        let value: i64 = self.cores.iter().map(|core| of(core).get()).sum();
        self.one(name, "gauge", help, value);
    }

    fn by_peer(&mut self, name: &str, kind: &str, help: &str, of: fn(&PeerStats) -> i128) {
        self.family(name, kind, help);
        let mut totals: BTreeMap<i32, i128> = BTreeMap::new();
        for (broker, peer) in self.cores.iter().flat_map(|core| core.replication.peers()) {
            *totals.entry(broker).or_default() += of(&peer);
        }
        totals.into_iter().for_each(|(broker, total)| self.sample(name, &label("peer", &broker.to_string()), total));
    }

    fn counters(&mut self, name: &str, help: &str, key: &str, values: &[(&str, CounterOf)]) {
        self.family(name, "counter", help);
        for (value, of) in values {
            let total = self.sum(of);
            self.sample(name, &label(key, value), total);
        }
    }

    fn histograms(&mut self, name: &str, help: &str, key: &str, values: &[(&str, HistogramOf)]) {
        self.family(name, "histogram", help);
        for (value, of) in values {
            self.histogram(name, &format!("{key}=\"{value}\""), *of);
        }
    }

    /// The samples of one; `label` is empty or one pair. Counts are cumulative, and their last one is the whole count,
    /// whatever a core adds meanwhile.
    fn histogram(&mut self, name: &str, label: &str, of: fn(&CoreStats) -> &Histogram) {
        let (mut counts, mut sum) = ([0; BUCKETS + 1], Duration::ZERO);
        for histogram in self.cores.iter().map(|core| of(core)) {
            counts.iter_mut().zip(histogram.counts()).for_each(|(all, own)| *all += own);
            sum += histogram.sum();
        }
        let comma = if label.is_empty() { "" } else { "," };
        let mut count = 0;
        for (bucket, of_bucket) in counts.into_iter().enumerate() {
            count += of_bucket;
            let bound = match BOUNDS_US.get(bucket) {
                Some(us) => (*us as f64 / 1e6).to_string(),
                None => "+Inf".to_owned(),
            };
            self.line(format_args!("{name}_bucket{{{label}{comma}le=\"{bound}\"}} {count}"));
        }
        let labels = if label.is_empty() { String::new() } else { format!("{{{label}}}") };
        self.line(format_args!("{name}_sum{labels} {}", sum.as_secs_f64()));
        self.line(format_args!("{name}_count{labels} {count}"));
    }
}

fn label(key: &str, value: &str) -> String {
    format!("{{{key}=\"{value}\"}}")
}

fn class_name(class: Class) -> &'static str {
    match class {
        Class::ReceivedSmall => "received_small",
        Class::Received => "received",
        Class::ReceivedLarge => "received_large",
        Class::AnswersSmall => "answers_small",
        Class::Answers => "answers",
        Class::Undrained => "undrained",
        Class::TailCache => "tail_cache",
        Class::Partitions => "partitions",
        Class::Compaction => "compaction",
        Class::AnswersWaiting => "answers_waiting",
        Class::OpenSegments => "open_segments",
        Class::Connections => "connections",
        Class::Producers => "producers",
        Class::FetchSessions => "fetch_sessions",
        Class::ShareSessions => "share_sessions",
        Class::Waiters => "waiters",
        Class::Groups => "groups",
        Class::Transactions => "transactions",
        Class::Indexes => "indexes",
        Class::Replies => "replies",
    }
}
