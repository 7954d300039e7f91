//! `corelog mirror resync` and `attach`, which make topics that this cluster already has follow the source.

use engine::mirror::api::{MirrorStatus, State, TopicOutcome, TopicStatus};
use serde_json::json;

use super::status::or_unknown;
use super::{has_state, matching, obstacles, short_table};
use crate::admin::clock::Backoff;
use crate::admin::{AdminClient, AdminResult};
use crate::cli::args::{ClientArgs, ConfirmArgs};
use crate::cli::outcome::{Failure, Outcome, SUCCESS, with_period};
use crate::cli::output::{DRY_RUN, count, max_records, progress};

/// The most topics in one request. The broker handles them one after the other.
const MAX_TOPICS_PER_REQUEST: usize = 50;

/// The way in which a local topic comes to follow the source.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replacement {
    /// The topic is deleted and copied again (mirroring M11: a mirror never deletes a topic by itself).
    Resync,
    /// The topic keeps its records (mirroring M21: its log ends must not exceed the other side's cuts).
    Attach,
}

/// The topics of a command, by their fate.
#[derive(Default)]
struct Outcomes {
    accepted: Vec<TopicOutcome>,
    refused: Vec<TopicOutcome>,
}

impl Replacement {
    /// Shows the plan for the topics that match `pattern`, or else for the default ones, asks, and carries it out.
    pub(super) fn run(self, client: &ClientArgs, name: &str, pattern: Option<&str>, confirm: ConfirmArgs) -> Outcome {
        let admin = client.connect()?;
        let (status, mut topics) = read_after_first_round(&admin, name)?;
        match (pattern, self) {
            (Some(pattern), _) => topics = matching(name, topics, pattern)?,
            (None, Replacement::Resync) => topics.retain(|topic| has_state(topic, State::Stopped)),
            (None, Replacement::Attach) => topics.retain(|topic| topic.ignored_because.is_some() && topic.is_read_only),
        }
        if topics.is_empty() {
            let reason = match self {
                Replacement::Resync => "No partition has stopped. Select other topics with --topics.",
                Replacement::Attach => "The mirror ignores no topic that has read.only=true. Set that config first.",
            };
            return Err(Failure::from(reason).with_details(obstacles(&status).unwrap_or_default().lines()));
        }
        let mut plan = Outcomes::default();
        let mut names = Vec::new();
        for TopicStatus { name: topic, ignored_because, is_read_only, .. } in topics {
            // An ignored topic may not exist here, which would fail the whole request.
            match ignored_because.filter(|_| !is_read_only) {
                Some(reason) => {
                    let refusal = format!("It needs read.only=true on this cluster. It is ignored because {reason}");
                    let refusal = Some(with_period(&refusal));
                    plan.refused.push(TopicOutcome { topic, offsets: None, stranded_offsets: None, refusal });
                }
                None => names.push(topic),
            }
        }
        self.send(&admin, name, &names, true, &mut plan)?;
        let mut result = Outcomes { accepted: Vec::new(), refused: plan.refused.clone() };
        let mut failure = None;
        if !plan.accepted.is_empty() {
            client.say(&self.render_plan(&status, &plan));
            if confirm.confirm(&self.question(&plan.accepted))? {
                let names = Vec::from_iter(plan.accepted.iter().map(|it| it.topic.clone()));
                failure = self.send(&admin, name, &names, false, &mut result).err();
            } else {
                result = plan;
            }
        }
        let Outcomes { accepted, refused } = &result;
        let done = count(accepted.len(), "topic");
        client.print(&json!({ "dry_run": confirm.dry_run, "topics": accepted, "refused": refused }), |_| match self {
            _ if accepted.is_empty() => String::new(),
            _ if confirm.dry_run => DRY_RUN.to_owned(),
            Replacement::Resync => format!("Deleted {done}. Wait for the new copy with `corelog mirror sync {name}`."),
            Replacement::Attach => format!("Attached {done}. Follow the mirror with `corelog mirror status {name}`."),
        });
        let failure = failure.map(|error| error.and("Run the command again for the remaining topics").message);
        let mut left = refused.iter().map(describe_refusal).chain(failure);
        left.next().map_or(SUCCESS, |first| Err(Failure::unfinished(!accepted.is_empty(), first).with_details(left)))
    }

    /// Checks or changes `topics`, and adds each to `outcomes`. After an error, the later topics are missing there.
    fn send(
        self,
        admin: &AdminClient,
        mirror: &str,
        topics: &[String],
        is_dry_run: bool,
        outcomes: &mut Outcomes,
    ) -> AdminResult<()> {
        let bar =
            progress(if is_dry_run { "Checking" } else { "Changing" }, topics.len() as u64, "{pos} of {len} topics");
        let sent = topics.chunks(MAX_TOPICS_PER_REQUEST).try_for_each(|topics| {
            let results = match self {
                Replacement::Resync => admin.resync_mirror_topics(mirror, topics, is_dry_run)?,
                Replacement::Attach => admin.attach_mirror_topics(mirror, topics, is_dry_run)?,
            };
            for outcome in results {
                let list = if outcome.refusal.is_some() { &mut outcomes.refused } else { &mut outcomes.accepted };
                list.push(outcome);
            }
            bar.inc(topics.len() as u64);
            Ok(())
        });
        bar.finish_and_clear();
        sent
    }

    fn render_plan(self, status: &MirrorStatus, plan: &Outcomes) -> String {
        let mirror = &status.name;
        let (steps, column) = match self {
            Replacement::Resync => (
                "delete these topics on this cluster, with their records and group offsets\n  - copy them again from \
                 the source, with the source's offsets, even for groups that have moved here",
                "OFFSETS TO DELETE",
            ),
            Replacement::Attach => {
                ("keep the records of these topics\n  - copy the later records from the source", "OFFSETS TO KEEP")
            }
        };
        let rows =
            plan.accepted.iter().map(|it| [it.topic.clone(), or_unknown(it.offsets), or_unknown(it.stranded_offsets)]);
        let table = short_table(["TOPIC", column, "NOT ON THE SOURCE"], rows);
        let mut parts = vec![format!("Plan for mirror {mirror}:\n  - {steps}"), table];
        if !plan.refused.is_empty() {
            parts.push(Vec::from_iter(plan.refused.iter().map(describe_refusal)).join("\n"));
        }
        if self == Replacement::Resync {
            parts.push("Warning: records that only this cluster has are lost. Save them first.".to_owned());
            let warning = "Warning: the source has lost its history. After the resync, the mirror copies its ACLs, configs \
                           and group offsets again, and removes those that the source has lost.";
            parts.extend(status.is_source_damaged.then(|| warning.to_owned()));
        } else if plan.accepted.iter().any(|it| it.stranded_offsets != Some(0)) {
            let warning = "Warning: a copy deletes the records that its source has deleted, for example by retention or \
                           --max-disk. The offsets that are NOT ON THE SOURCE are lost. Save them first.";
            parts.push(warning.to_owned());
        }
        parts.join("\n\n") + "\n"
    }

    fn question(self, topics: &[TopicOutcome]) -> String {
        let amount = count(topics.len(), "topic");
        let records = max_records(topics.iter().map(|it| it.offsets).sum());
        match self {
            Replacement::Resync => {
                let stranded = match topics.iter().map(|it| it.stranded_offsets).sum::<Option<u64>>() {
                    Some(0) => String::new(),
                    Some(offsets) => format!(" The source is missing at least {}.", count(offsets, "offset")),
                    None => " The records that the source does not have could not be counted.".to_owned(),
                };
                format!("Delete {amount} with {records}, and copy from the source again?{stranded}")
            }
            Replacement::Attach => format!("Attach {amount}?"),
        }
    }
}

fn describe_refusal(outcome: &TopicOutcome) -> String {
    format!("Topic {} is left unchanged: {}", outcome.topic, with_period(outcome.refusal.as_deref().unwrap_or("")))
}

/// Returns the mirror with its topics. A new mirror knows the topics that it ignores only after its first round, so
/// this waits for that round, at most for the client's timeout.
fn read_after_first_round(admin: &AdminClient, name: &str) -> AdminResult<(MirrorStatus, Vec<TopicStatus>)> {
    let has_had_round = |it: MirrorStatus| it.round.1 > 1 || it.completed_round != (0, 0) || !it.problems.is_empty();
    let mut backoff = Backoff::new(admin.timeout());
    while !has_had_round(admin.mirror(name)?) && backoff.wait() {}
    admin.mirror_with_topics(name)
}
