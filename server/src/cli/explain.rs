//! The commands that show findings: `corelog explain`, `corelog cluster health` and `corelog node ok-to-stop`.

use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::ProgressBar;

use super::args::ClientArgs;
use super::denials::with_caller;
use super::outcome::{Failure, Outcome, health};
use super::output::{count, escape};
use crate::admin::clock::{now, sleep};
use crate::admin::explain::command::{Command, Subject};
use crate::admin::explain::facts::Thresholds;
use crate::admin::explain::finding::{Explanation, Finding, Severity};
use crate::admin::values;
use crate::admin::{AdminClient, AdminResult, ErrorKind, TopicPartition};

/// The most findings in the text output.
const MAX_SHOWN: usize = 10;
/// The pause between the checks of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `corelog explain`.
#[derive(Debug, Args)]
#[command(disable_help_subcommand = true)]
pub struct ExplainArgs {
    /// A partition such as orders-3, a topic, a group or a node id [default: the whole cluster]
    name: Option<String>,
    #[command(subcommand)]
    subject: Option<SubjectCommand>,
    /// Usual time between two commits of a consumer. A group that is behind is observed for this long. Unconsumed
    /// records and open transactions count as old after twice this time [default: 6s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_interval)]
    commit_interval: Option<Duration>,
    /// Time without progress after which a consumer or a transaction counts as stuck, and a node as possibly lost. No
    /// step that can lose data is offered earlier [default: 10m]
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::duration)]
    stuck_after: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The explicit forms, for a name that several things have.
#[derive(Debug, Subcommand)]
enum SubjectCommand {
    /// Explain a partition, even if something else has the same name
    Partition {
        /// The partition, such as orders-3
        #[arg(value_name = "TOPIC-N", value_parser = values::partition)]
        id: TopicPartition,
    },
    /// Explain all partitions of a topic
    Topic {
        /// The topic's name
        #[arg(value_name = "TOPIC")]
        topic: String,
    },
    /// Explain a consumer group or share group
    Group {
        /// The group's id
        #[arg(value_name = "GROUP")]
        group: String,
    },
    /// Explain a node
    Node {
        /// The node's id
        id: i32,
    },
}

impl From<SubjectCommand> for Subject {
    fn from(command: SubjectCommand) -> Subject {
        match command {
            SubjectCommand::Partition { id } => Subject::Partition(id),
            SubjectCommand::Topic { topic } => Subject::Topic(topic),
            SubjectCommand::Group { group } => Subject::Group(group),
            SubjectCommand::Node { id } => Subject::Node(id),
        }
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let is_valid = |interval: &Duration| (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(interval);
    Some(values::duration(text)?).filter(is_valid).ok_or("expected a duration from 100ms to 1h".to_owned())
}

/// The arguments of `corelog cluster health`.
#[derive(Debug, Args)]
pub struct HealthArgs {
    /// Check again until the cluster is healthy, for at most this long
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The arguments of `corelog node ok-to-stop`.
#[derive(Debug, Args)]
pub struct OkToStopArgs {
    /// The ids of the nodes that would stop together
    #[arg(required = true, value_name = "ID", value_parser = clap::value_parser!(i32).range(0..))]
    ids: Vec<i32>,
    /// Check again until the nodes can stop, for at most this long
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    wait: Option<Duration>,
}

pub(super) fn explain(ExplainArgs { name, subject, commit_interval, stuck_after, client }: ExplainArgs) -> Outcome {
    if name.is_some() && subject.is_some() {
        return Err(Failure::usage("Name only one thing to explain"));
    }
    let default = Thresholds::default();
    let thresholds = Thresholds {
        commit_interval: commit_interval.unwrap_or(default.commit_interval),
        stuck_after: stuck_after.unwrap_or(default.stuck_after),
    };
    let (admin, spinner) = (client.connect()?, spinner());
    let explained = match name {
        Some(name) => admin.explain_name(&name, thresholds),
        None => admin.explain(&subject.map_or(Subject::Cluster, Subject::from), thresholds),
    };
    spinner.finish_and_clear();
    let explanation = explained.map_err(|error| match error.kind {
        ErrorKind::Conflict => Failure::usage(error.message),
        _ => error.into(),
    })?;
    // The first finding about a single subject says more than the summary.
    let has_summary = explanation.healthy || explanation.subject == Subject::Cluster;
    client.print(&explanation, |it| render(it, has_summary, &client.cluster.given()));
    // The missing facts may be all the partitions of the cluster or node.
    let is_broad = matches!(explanation.subject, Subject::Cluster | Subject::Node(_));
    if is_broad && explanation.healthy && !explanation.unknown.is_empty() {
        return Err(format!("Cannot tell whether {} is healthy, because facts are missing", explanation.subject).into());
    }
    health(explanation.healthy)
}

pub(super) fn cluster_health(HealthArgs { wait, client }: HealthArgs) -> Outcome {
    let explanation = poll(&client.connect()?, wait, AdminClient::health)?;
    client.print(&explanation, |it| verdict(it, client.cluster.given()));
    health(explanation.healthy)
}

/// Returns the verdict of `cluster health` and `cluster status`. `flags` select the cluster.
pub(super) fn verdict(explanation: &Explanation, flags: Vec<(&'static str, String)>) -> String {
    let problems = explanation.problems().into_iter().take(MAX_SHOWN).map(|sentence| format!("  {sentence}"));
    let command = Command::Explain(Subject::Cluster).line(&flags);
    let hint = (!explanation.healthy).then(|| format!("For the reasons and remedies, run: {command}"));
    escaped([explanation.summary.clone()].into_iter().chain(problems).chain(unknown_lines(explanation)).chain(hint))
}

pub(super) fn ok_to_stop(client: &ClientArgs, OkToStopArgs { mut ids, wait }: OkToStopArgs) -> Outcome {
    ids.sort_unstable();
    ids.dedup();
    let explanation = poll(&client.connect()?, wait, |admin| admin.check_stop(&ids))?;
    client.print(&explanation, |it| render(it, true, &client.cluster.given()));
    health(explanation.healthy)
}

/// Returns a spinner on stderr, which is drawn only in a terminal.
fn spinner() -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message("Examining the cluster");
    spinner.enable_steady_tick(Duration::from_millis(100));
    spinner
}

/// Repeats `check` until its result is healthy or `wait` has passed, and returns the last result. A cluster that is
/// still starting is waited for too.
fn poll(
    admin: &AdminClient,
    wait: Option<Duration>,
    check: impl Fn(&AdminClient) -> AdminResult<Explanation>,
) -> AdminResult<Explanation> {
    let (started, spinner) = (now(), spinner());
    loop {
        let result = check(admin);
        let may_improve = match &result {
            Ok(explanation) => !explanation.healthy,
            Err(error) => error.is_transient() || error.kind == ErrorKind::Timeout,
        };
        let left = wait.unwrap_or_default().saturating_sub(now() - started);
        if !may_improve || left.is_zero() {
            spinner.finish_and_clear();
            return result;
        }
        spinner.set_message(escape(result.as_ref().map_or_else(|error| &error.message, |it| &it.summary)));
        sleep(POLL_INTERVAL.min(left));
    }
}

/// Returns the paragraphs of an explanation. `flags` select the cluster, so that each command can be pasted.
fn render(explanation: &Explanation, has_summary: bool, flags: &[(&'static str, String)]) -> String {
    let summary = has_summary.then(|| escape(&explanation.summary));
    let findings = explanation.findings.iter().take(MAX_SHOWN).map(|it| render_finding(it, flags));
    let hidden = explanation.findings.len().saturating_sub(MAX_SHOWN) + explanation.omitted_findings;
    let hidden = (hidden > 0).then(|| format!("Not shown: {}; see --json.", count(hidden, "more finding")));
    let unknown = (!explanation.unknown.is_empty()).then(|| escaped(unknown_lines(explanation)));
    summary.into_iter().chain(findings).chain(hidden).chain(unknown).collect::<Vec<_>>().join("\n\n")
}

fn render_finding(finding: &Finding, flags: &[(&'static str, String)]) -> String {
    let prefix = if finding.severity == Severity::Notice { "Note: " } else { "" };
    let mut lines = vec![format!("{prefix}{}", finding.summary)];
    lines.extend(finding.details.iter().map(|sentence| format!("  {sentence}")));
    for (position, step) in finding.next.iter().enumerate() {
        let label = if position == 0 { "Next" } else { "  Or" };
        lines.push(format!("{label}: {}{}", step.action, if step.command.is_some() { ":" } else { "." }));
        lines.extend(step.command.iter().map(|command| format!("        {}", command.line(flags))));
    }
    escaped(lines)
}

fn unknown_lines(explanation: &Explanation) -> impl Iterator<Item = String> {
    explanation.unknown.iter().map(|text| format!("Not checked: {}", with_caller(text).as_ref().unwrap_or(text)))
}

/// Joins lines. A line break in a name from the cluster must not be able to forge a line with a command.
fn escaped(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| escape(&line)).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    /// Returns one command of each kind, with `name` as every topic, group and transactional id.
    fn all_commands(name: &str) -> Vec<Command> {
        let (name, id) = (|| name.to_owned(), || TopicPartition::new(name, 3));
        let subjects = [
            Subject::Cluster,
            Subject::Node(1),
            Subject::Topic(name()),
            Subject::Partition(id()),
            Subject::Group(name()),
        ];
        let others = [
            Command::Status,
            Command::WaitUntilHealthy,
            Command::WaitUntilOkToStop(vec![1, 2]),
            Command::Decommission(1),
            Command::Drain(1),
            Command::LeaveIsr(1),
            Command::Undrain(1),
            Command::ReplaceDisk(1),
            Command::AddController(1),
            Command::Rebalance,
            Command::WaitForMoves,
            Command::CancelMoves,
            Command::ElectPreferred(None),
            Command::ElectPreferred(Some(id())),
            Command::ElectUnclean(id()),
            Command::ListTopics,
            Command::ListQuotas,
            Command::SetReplicas(name(), 3),
            Command::SetPartitions(name(), 3),
            Command::SetMinIsr(name(), 1),
            Command::SetRelaxed(name()),
            Command::RemoveThrottle(name()),
            Command::SetOperationThrottle(7, 1),
            Command::ReadRecord(id(), 17),
            Command::DescribeGroup(name()),
            Command::DeleteGroup(name()),
            Command::DeleteGroupOffsets(name(), name()),
            Command::Seek(name(), id(), "+1".into()),
            Command::Seek(name(), id(), "earliest".into()),
            Command::AbortTransaction(name()),
            Command::AbortProducer(id(), 9),
            Command::FindHanging(name()),
            Command::RemoteStatus,
            Command::AdoptAll,
            Command::MirrorStatus(name()),
            Command::ResumeMirror(name()),
            Command::Promote(name(), None),
            Command::Promote(name(), Some(name())),
            Command::CancelPromotion(name()),
            Command::FailOver(name(), name()),
            Command::Resync(name(), name()),
            Command::UnsetReadOnly(name()),
        ];
        subjects.into_iter().map(Command::Explain).chain(others).collect()
    }

    #[test]
    fn every_recommended_command_parses() {
        let source = include_str!("../admin/explain/command.rs");
        let variants = source.split("enum Command {").nth(1).unwrap().lines().take_while(|line| *line != "}");
        let variants = variants
            .filter(|line| line.ends_with(','))
            .map(|line| line.trim().split(['(', ',']).next().unwrap().to_owned());
        let tested = all_commands("a").into_iter().map(|it| format!("{it:?}").split('(').next().unwrap().to_owned());
        assert_eq!(BTreeSet::from_iter(tested), BTreeSet::from_iter(variants), "all_commands must have every variant");
        for command in ["orders", "--yes"].into_iter().flat_map(all_commands) {
            for flags in [&[][..], &[("-b", "a:1".to_owned()), ("--context", "prod".to_owned())]] {
                let parsed = Cli::try_parse_from(["corelog".to_owned()].into_iter().chain(command.arguments(flags)));
                let parsed = parsed.unwrap_or_else(|error| panic!("{}: {error}", command.line(flags)));
                assert!(!format!("{parsed:?}").contains("yes: true"), "a name became a flag: {}", command.line(flags));
            }
        }
    }

    #[test]
    fn a_hostile_name_stays_one_shell_word() {
        let command = Command::DeleteGroup("a'; $(echo b) \"c\" *".to_owned());
        let script = format!("corelog() {{ printf '%s\\n' \"$@\"; }}; {}", command.line(&[]));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(Vec::from_iter(String::from_utf8(output.stdout).unwrap().lines()), command.arguments(&[]));
        assert_eq!(escaped(["a\nNext: b".to_owned()]).lines().count(), 1);
    }
}
