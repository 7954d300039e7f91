//! Reads a history of client events from standard input and reports violations of the broker's guarantees.
//!
//! The input has one event per line, in the order in which clients observed them. Topics, streams, values, transactions
//! and queries are identified by numbers, and `T P` is a topic and partition. A query is logged when it is sent and its
//! response refers back to it, so that the response is compared only with earlier observations.
//!
//! | event | meaning |
//! |---|---|
//! | `topic T`, `deleting T`, `deleted T` | topic created; deletion about to be requested; deletion acknowledged |
//! | `stream S T P idempotent` or `plain` | declares a stream: one producer writing to one partition |
//! | `sent S FIRST COUNT` | values are about to be sent for the first time |
//! | `acked T P FIRST COUNT OFFSET` | values were acknowledged, starting at `OFFSET` |
//! | `read T P FROM [OFFSET FIRST COUNT]...` | a read from `FROM` returned these values at consecutive offsets |
//! | `garbage T P OFFSET`, `damaged T P OFFSET` | a read returned bytes that were never sent; returned CORRUPT_MESSAGE |
//! | `asks Q T P`, `end Q T P END` | a query for the partition's end offset; its response |
//! | `sweep`, `swept T...` | a full re-read starts; it has finished, and these topics exist |
//! | `begin X W`, `within X V T P` | writer `W` begins transaction `X`; value `V` is about to be sent in it |
//! | `placed V OFFSET` | the transactional value was acknowledged |
//! | `ending X commit` or `abort`, `ended X ...` | a commit or abort is about to be requested; was acknowledged |
//! | `producer W` | a writer is about to initialise a new producer |
//! | `shown T P [OFFSET V]...`, `hidden ...` | records that `read_committed` returned; filtered out |
//! | `all T P [OFFSET V]...` | records that `read_uncommitted` returned |
//! | `commit G T P OFFSET`, `committed G T P OFFSET` | a group's offset commit is about to be sent; was acknowledged |
//! | `asks-offset Q G T P`, `offset Q G T P OFFSET` | a query for the committed offset; its response, −1 for none |
//! | `broken RULE WORDS` | a violation that the client detected, named as in [`Rule`] |
//!
//! The last output line is `N lost, N duplicated, N reordered`, preceded by the counts of any other violations. The
//! exit status is 1 if there were violations, and 2 if the input is invalid.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;
use std::process::ExitCode;
use std::str::{FromStr, SplitAsciiWhitespace};

use checker::{CommittedRead, Groups, History, Partition, Rule, Summary, Transactions, Violation};

/// Maximum number of violations printed per rule. The rest are only counted.
const MAX_PRINTED_VIOLATIONS: u64 = 20;

fn main() -> ExitCode {
    match check_log(std::io::stdin().lock()) {
        Ok(report) => {
            println!("{report}");
            ExitCode::from(u8::from(!report.violations.is_empty()))
        }
        Err(reason) => {
            eprintln!("check-history: {reason}");
            ExitCode::from(2)
        }
    }
}

/// Checks the event log and returns a report.
///
/// # Errors
/// Fails if a line is not a valid event, or if the log is empty.
fn check_log(log: impl BufRead) -> Result<Report, String> {
    let mut checker = Checker::default();
    let mut events = 0;
    for (at, line) in log.lines().enumerate() {
        let line = line.map_err(|error| format!("line {}: {error}", at + 1))?;
        let event = checker.apply_event(&mut Words(line.split_ascii_whitespace()));
        event.map_err(|reason| format!("line {}, {:?}: {reason}", at + 1, line.get(..100).unwrap_or(&line)))?;
        events += 1;
    }
    if events == 0 {
        return Err("the event log is empty".to_owned());
    }
    Ok(checker.finish())
}

/// The checker state accumulated from the events so far.
#[derive(Default)]
struct Checker {
    history: History,
    transactions: Transactions,
    groups: Groups,
    /// The lowest offset that each pending query may return, by query id.
    floors: BTreeMap<u64, i64>,
}

struct Report {
    summary: Summary,
    /// Numbers of committed transactions, aborted transactions and transactional values read.
    transactions: (u64, u64, u64),
    /// Numbers of offset commits acknowledged, offsets fetched and assignments received.
    groups: (u64, u64, u64),
    violations: Vec<Violation>,
}

impl Checker {
    fn apply_event(&mut self, words: &mut Words<'_>) -> Result<(), String> {
        let history = &mut self.history;
        match words.next()? {
            "topic" => history.topic_seen(words.topic()?, false),
            "deleting" => history.topic_delete_sent(words.topic()?),
            "deleted" => history.topic_deleted(words.topic()?),
            "stream" => {
                let (stream, partition) = (words.number()?, words.partition()?);
                history.open_stream(stream, partition, words.one_of("idempotent", "plain")?);
            }
            "sent" => {
                let (stream, first, count): (u64, u64, u64) = (words.number()?, words.number()?, words.number()?);
                history.sent(stream, first..first + count);
            }
            "acked" => {
                let partition = words.partition()?;
                let (first, count): (u64, u64) = (words.number()?, words.number()?);
                history.acknowledged(partition, first..first + count, words.number()?);
            }
            "read" => {
                let (partition, from) = (words.partition()?, words.number()?);
                let mut records: Vec<(i64, u64)> = Vec::new();
                while let Some(offset) = words.optional_number::<i64>()? {
                    let (first, count): (u64, u64) = (words.number()?, words.number()?);
                    records.extend((offset..).zip(first..first + count));
                }
                // Client libraries do not expose the fetch response's high watermark.
                history.read(partition, from, i64::MAX, &records);
            }
            "garbage" => {
                history.read_garbage(words.partition()?, words.number()?, "read bytes that no producer sent".to_owned())
            }
            "damaged" => history.read_corrupt(words.partition()?, words.number()?),
            "asks" => {
                let (query, partition) = (words.number()?, words.partition()?);
                self.floors.insert(query, history.end(partition));
            }
            "end" => {
                let (query, partition) = (words.number()?, words.partition()?);
                history.end_seen(partition, floor(&mut self.floors, query)?, words.number()?);
            }
            "sweep" => {
                history.begin_sweep();
                self.transactions.begin_sweep();
            }
            "swept" => {
                let mut topics = BTreeSet::new();
                while let Some(topic) = words.optional_number()? {
                    topics.insert(id(topic));
                }
                history.end_sweep(&topics);
                self.transactions.end_sweep(&BTreeMap::new());
            }
            "broken" => {
                let name = words.next()?;
                let rule = rule(name).ok_or_else(|| format!("unknown rule {name}"))?;
                history.report_violation(rule, None, words.rest());
            }
            event => return self.apply_transaction_event(event, words),
        }
        words.end()
    }

    fn apply_transaction_event(&mut self, event: &str, words: &mut Words<'_>) -> Result<(), String> {
        let transactions = &mut self.transactions;
        match event {
            // The clients' transaction timeouts are longer than any of their waits.
            "begin" => transactions.begin(words.number()?, words.number()?, false),
            "within" => transactions.sent(words.number()?, words.number()?, words.partition()?),
            "placed" => transactions.acknowledged(words.number()?, words.number()?),
            "ending" => transactions.end_sent(words.number()?, words.one_of("commit", "abort")?),
            "ended" => transactions.ended(words.number()?, words.one_of("commit", "abort")?),
            "producer" => transactions.producer_sent(words.number()?),
            // Client libraries do not expose the fetch response's last stable offset.
            "shown" => {
                let (partition, shown) = (words.partition()?, words.records()?);
                transactions.read_committed(
                    partition,
                    i64::MAX,
                    &CommittedRead { committed: shown, aborted: Vec::new() },
                );
            }
            "hidden" => {
                let (partition, hidden) = (words.partition()?, words.records()?);
                transactions.read_committed(
                    partition,
                    i64::MAX,
                    &CommittedRead { committed: Vec::new(), aborted: hidden },
                );
            }
            "all" => transactions.read_uncommitted(words.partition()?, &words.records()?),
            event => return self.apply_group_event(event, words),
        }
        words.end()
    }

    fn apply_group_event(&mut self, event: &str, words: &mut Words<'_>) -> Result<(), String> {
        let groups = &mut self.groups;
        match event {
            "commit" => groups.commit_sent(words.next()?, words.partition()?, words.number()?),
            "committed" => groups.commit_acknowledged(words.next()?, words.partition()?, words.number()?),
            "asks-offset" => {
                let (query, group) = (words.number()?, words.next()?);
                self.floors.insert(query, groups.observed_offset(group, words.partition()?));
            }
            "offset" => {
                let (query, group, partition) = (words.number()?, words.next()?, words.partition()?);
                groups.offset_fetched(group, partition, floor(&mut self.floors, query)?, words.number()?);
            }
            event => return Err(format!("unknown event {event}")),
        }
        words.end()
    }

    fn finish(self) -> Report {
        let (transactions, groups) = (self.transactions.counts(), self.groups.counts());
        let (summary, mut violations) = self.history.finish();
        violations.extend(self.transactions.finish());
        violations.extend(self.groups.finish());
        Report { summary, transactions, groups, violations }
    }
}

fn floor(floors: &mut BTreeMap<u64, i64>, query: u64) -> Result<i64, String> {
    floors.remove(&query).ok_or_else(|| format!("response to unknown query {query}"))
}

/// Converts a topic number from the event log to a topic id.
fn id(topic: u32) -> [u8; 16] {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&topic.to_be_bytes());
    id
}

/// Parses the name of a rule whose violation a client can detect by itself.
fn rule(name: &str) -> Option<Rule> {
    use Rule::{Corrupt, Duplicate, Hole, Lost, Order, Phantom, Producer, Stuck, Torn};
    let known = [Lost, Duplicate, Phantom, Order, Hole, Corrupt, Producer, Stuck, Torn];
    known.into_iter().find(|rule| format!("{rule:?}") == name)
}

/// The unparsed words of an event line.
struct Words<'a>(SplitAsciiWhitespace<'a>);

impl<'a> Words<'a> {
    fn next(&mut self) -> Result<&'a str, String> {
        self.0.next().ok_or_else(|| "unexpected end of line".to_owned())
    }

    fn number<N: FromStr>(&mut self) -> Result<N, String> {
        self.optional_number()?.ok_or_else(|| "unexpected end of line".to_owned())
    }

    /// Parses the next word as a number, or returns `None` at the end of the line.
    fn optional_number<N: FromStr>(&mut self) -> Result<Option<N>, String> {
        let Some(word) = self.0.next() else { return Ok(None) };
        word.parse().map(Some).map_err(|_| format!("invalid or out-of-range number {word}"))
    }

    fn topic(&mut self) -> Result<[u8; 16], String> {
        self.number().map(id)
    }

    fn partition(&mut self) -> Result<Partition, String> {
        Ok(Partition { topic: self.topic()?, number: self.number()? })
    }

    /// Consumes a word that must be `first` or `second`, and returns true if it is `first`.
    fn one_of(&mut self, first: &str, second: &str) -> Result<bool, String> {
        match self.next()? {
            word if word == first => Ok(true),
            word if word == second => Ok(false),
            word => Err(format!("found {word}, expected {first} or {second}")),
        }
    }

    fn records(&mut self) -> Result<Vec<(i64, u64)>, String> {
        let mut records = Vec::new();
        while let Some(offset) = self.optional_number()? {
            records.push((offset, self.number()?));
        }
        Ok(records)
    }

    fn rest(&mut self) -> String {
        self.0.by_ref().collect::<Vec<_>>().join(" ")
    }

    fn end(&mut self) -> Result<(), String> {
        self.0.next().map_or(Ok(()), |word| Err(format!("unexpected extra word {word}")))
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut counts: BTreeMap<Rule, u64> = BTreeMap::new();
        for violation in &self.violations {
            let count = counts.entry(violation.rule).or_default();
            *count += 1;
            if *count <= MAX_PRINTED_VIOLATIONS {
                writeln!(f, "{violation}")?;
            }
        }
        let Summary { sent, acknowledged, read } = self.summary;
        let ((committed, aborted, transactional_reads), (commits, shown, _)) = (self.transactions, self.groups);
        writeln!(f, "checked     {sent} values sent, {acknowledged} acknowledged, {read} read;")?;
        writeln!(
            f,
            "            {committed} transactions committed, {aborted} aborted, {transactional_reads} \
             transactional values read;"
        )?;
        writeln!(f, "            {commits} offsets committed, {shown} fetched")?;
        let (lost, twice, order) = (
            counts.remove(&Rule::Lost).unwrap_or(0),
            counts.remove(&Rule::Duplicate).unwrap_or(0),
            counts.remove(&Rule::Order).unwrap_or(0),
        );
        for (rule, count) in counts {
            write!(f, "{count} {rule:?}, ")?;
        }
        write!(f, "{lost} lost, {twice} duplicated, {order} reordered")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A history without violations: four values read twice, two transactions and a group offset commit.
    const CLEAN: &str = "\
topic 1
stream 5 1 0 idempotent
sent 5 50 4
acked 1 0 50 2 0
read 1 0 0 0 50 3
acked 1 0 52 2 2
asks 1 1 0
end 1 1 0 4
topic 2
begin 7 1
within 7 70 2 0
placed 70 0
ending 7 commit
ended 7 commit
shown 2 0 0 70
begin 8 1
within 8 71 2 0
ending 8 abort
ended 8 abort
commit g 1 0 3
committed g 1 0 3
asks-offset 2 g 1 0
offset 2 g 1 0 3
sweep
read 1 0 0 0 50 4
all 2 0 0 70 2 71
shown 2 0 0 70
hidden 2 0 2 71
swept 1 2";

    fn violated_rules(log: &str) -> Vec<Rule> {
        let report = check_log(log.as_bytes()).unwrap();
        assert!(report.to_string().lines().last().unwrap().ends_with(" reordered"));
        let rules: BTreeSet<_> = report.violations.iter().map(|violation| violation.rule).collect();
        rules.into_iter().collect()
    }

    #[test]
    fn clean_history_has_no_violations() {
        assert_eq!(violated_rules(CLEAN), []);
        let report = check_log(CLEAN.as_bytes()).unwrap().to_string();
        assert!(report.contains("4 values sent, 4 acknowledged, 7 read"), "{report}");
        assert!(report.ends_with("\n0 lost, 0 duplicated, 0 reordered"), "{report}");
    }

    #[test]
    fn detects_each_violation() {
        use Rule::{Changed, Corrupt, Duplicate, Gap, Hole, Lost, Offset, Phantom, Topic, Torn, WentBack};
        let sweep = "read 1 0 0 0 50 4";
        for (line, instead, rules) in [
            (sweep, "read 1 0 0 0 50 3", vec![Lost]),
            (sweep, "read 1 0 0 0 50 4 4 53 1", vec![Duplicate]),
            (sweep, "read 1 0 0 0 50 1 2 52 2", vec![Lost, Gap]),
            (sweep, "read 1 0 0 0 50 4\ngarbage 1 0 4", vec![Corrupt]),
            (sweep, "read 1 0 0 0 50 4 4 99 1", vec![Phantom]),
            ("acked 1 0 52 2 2", "acked 1 0 52 1 3\nacked 1 0 53 1 2", vec![Duplicate, Changed]),
            ("acked 1 0 50 2 0\n", "", vec![]),
            ("sent 5 50 4", "sent 5 49 5", vec![Hole]),
            ("end 1 1 0 4", "end 1 1 0 3", vec![WentBack]),
            ("offset 2 g 1 0 3", "offset 2 g 1 0 2", vec![Offset]),
            ("swept 1 2", "swept 2", vec![Topic]),
            ("hidden 2 0 2 71", "shown 2 0 2 71", vec![Rule::Dirty]),
            ("all 2 0 0 70 2 71", "all 2 0 2 71", vec![]),
            ("all 2 0 0 70 2 71\nshown 2 0 0 70", "all 2 0 2 71", vec![Lost, Torn]),
            ("swept 1 2", "broken Lost 3 records of a topic\nswept 1 2", vec![Lost]),
        ] {
            let at = if line == sweep { CLEAN.rfind(line) } else { CLEAN.find(line) }.unwrap();
            let log = [&CLEAN[..at], instead, &CLEAN[at + line.len()..]].concat();
            assert_eq!(violated_rules(&log), rules, "{line} -> {instead}");
        }
    }

    #[test]
    fn detects_reordering() {
        let log = "stream 5 1 0 plain\nsent 5 50 2\nread 1 0 0 0 51 1 1 50 1";
        assert_eq!(violated_rules(log), [Rule::Order]);
    }

    #[test]
    fn rejects_invalid_input() {
        for log in ["", "nonsense 1", "topic", "topic x", "topic 1 2", "ended 7 perhaps", "end 9 1 0 4", "broken Rule"]
        {
            assert!(check_log(log.as_bytes()).is_err(), "{log:?}");
        }
    }
}
