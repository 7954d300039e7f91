//! The `corelog cluster elect` command.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{self, count, number, or_dash, table};
use crate::admin::TopicPartition;
use crate::admin::elections::{ElectionType, UncleanPlan};
use crate::admin::values;

/// The most partitions that a message names.
const MAX_NAMED_PARTITIONS: usize = 10;

/// The arguments of `corelog cluster elect`.
#[derive(Debug, Args)]
pub struct ElectArgs {
    /// The partitions, such as orders-3 [default: all that need an election]
    #[arg(value_name = "TOPIC-N", value_parser = values::partition)]
    partitions: Vec<TopicPartition>,
    /// Select all partitions of this topic. Can be repeated
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Give offline partitions a leader that may be out of sync. Records that only the other replicas have are lost.
    /// An eligible leader replica comes first, and then the running replica with the newest log. --dry-run names it
    #[arg(long)]
    unclean: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(ElectArgs { partitions, topic, unclean, confirm, client }: ElectArgs) -> Outcome {
    let (admin, kind) = (client.connect()?, if unclean { ElectionType::Unclean } else { ElectionType::Preferred });
    let planned = admin.plan_elections(kind, &topic, &partitions)?;
    let plans = if unclean { admin.plan_unclean_leaders(&planned)? } else { Vec::new() };
    if !plans.is_empty() {
        client.say(&render_plans(&plans));
    }
    let leader = if unclean { "an out-of-sync leader" } else { "the preferred leader" };
    let effect = |partitions: &[TopicPartition]| {
        let more = if partitions.len() > MAX_NAMED_PARTITIONS { ",..." } else { "" };
        let names = output::list(partitions.iter().take(MAX_NAMED_PARTITIONS));
        format!("{leader} for {} ({names}{more})", count(partitions.len(), "partition"))
    };
    let question = format!(
        "Elect {}? Acknowledged records can be lost permanently. Only the offline replicas know how many.",
        effect(&planned)
    );
    let confirm = ConfirmArgs { yes: confirm.yes || !unclean, ..confirm };
    let (mut elected, mut failed) = (planned.clone(), Vec::new());
    if confirm.dry_run {
        let hopeless = BTreeSet::from_iter(plans.iter().filter(|it| it.leader.is_none()).map(|it| &it.id));
        elected.retain(|id| !hopeless.contains(id));
    }
    if !planned.is_empty() && confirm.confirm(&question)? {
        let results = admin.elect_leaders(kind, &planned)?;
        elected.retain(|id| results.get(id).is_some_and(Result::is_ok));
        failed.extend(results.into_iter().filter_map(|(id, result)| Some(result.err()?.about(id))));
    }
    let result =
        json!({ "type": kind, "dry_run": confirm.dry_run, "plans": plans, "elected": elected, "failed": failed });
    client.print(&result, |_| match () {
        () if planned.is_empty() => "No partition needs an election.".to_owned(),
        () if elected.is_empty() && confirm.dry_run => "No running replica can lead.".to_owned(),
        () if elected.is_empty() => String::new(),
        () if confirm.dry_run => format!("Would elect {}.", effect(&elected)),
        () => format!("Elected {}.", effect(&elected)),
    });
    match failed.first() {
        None => SUCCESS,
        Some(first) => {
            let partitions = count(failed.len(), "partition");
            let done = BTreeSet::from_iter(&elected);
            let rest = output::list(planned.iter().filter(|id| !done.contains(id)));
            let message =
                format!("The election failed for {partitions} ({rest}). {first} Run `corelog explain` for the cause");
            Err(Failure::unfinished(!elected.is_empty(), message))
        }
    }
}

/// Returns a row for each replica of the first partitions, followed by the replicas of any partition that are unknown.
fn render_plans(plans: &[UncleanPlan]) -> String {
    let rows = plans.iter().take(MAX_NAMED_PARTITIONS).flat_map(|plan| {
        plan.log_ends.iter().map(move |(node, end)| {
            let result = match end {
                _ if plan.leader == Some(*node) => "leads",
                None if plan.compares_logs => "no answer",
                _ => "",
            };
            let epoch = or_dash(end.map(|it| it.last_epoch).filter(|epoch| *epoch >= 0));
            let offset = or_dash(end.map(|it| number(it.end_offset)));
            [plan.id.to_string(), node.to_string(), epoch, offset, result.to_owned()]
        })
    });
    let mut lines = vec![table(["PARTITION", "NODE", "LAST EPOCH", "END OFFSET", "RESULT"], rows)];
    if plans.len() > MAX_NAMED_PARTITIONS {
        lines.push(format!("And {}; --json lists all.", count(plans.len() - MAX_NAMED_PARTITIONS, "more partition")));
    }
    let silent = plans.iter().flat_map(|plan| &plan.log_ends).filter(|(_, end)| end.is_none());
    let silent = BTreeSet::from_iter(silent.map(|(node, _)| *node));
    if plans.iter().any(|plan| !plan.compares_logs) {
        lines.push("Below corelog.version 4, no election compares the logs.".to_owned());
    } else if !silent.is_empty() {
        let nodes = if silent.len() == 1 { "Node" } else { "Nodes" };
        lines.push(format!("{nodes} {} did not answer, and may have newer records.", output::list(silent)));
    }
    lines.join("\n") + "\n"
}
