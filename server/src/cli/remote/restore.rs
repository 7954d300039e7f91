//! `corelog remote restore` and `corelog remote resume-retention`. The engine's [`procedure`] makes the decisions.

use engine::node::remote_admin::procedure::{self, Brokers, Preview, Report};
use engine::node::remote_admin::{RemoteRequest, Resumption};
use engine_metadata::acls::GROUP_PREFIX;
use futures_lite::future::block_on;
use indicatif::{HumanBytes, ProgressBar};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use units::count;

use super::Survey;
use crate::admin::{AdminClient, Target};
use crate::cli::acl::warn_unless_groups_are_read;
use crate::cli::args::{ClientArgs, ConfirmArgs, ask};
use crate::cli::outcome::{Failure, with_period};
use crate::cli::output::{escape, progress, table, timestamp};

/// The new cluster, and the bar that shows the current phase.
struct Connection {
    admin: AdminClient,
    bar: Option<(&'static str, ProgressBar)>,
}

impl Connection {
    fn clear_progress(&mut self) {
        self.bar.take().into_iter().for_each(|(_, bar)| bar.finish_and_clear());
    }
}

impl Brokers for Connection {
    async fn call<T: DeserializeOwned>(&mut self, broker: Option<i32>, request: &RemoteRequest) -> Result<T, String> {
        Ok(self.admin.remote(broker.map_or(Target::Any, Target::Broker), request)?)
    }

    fn show_progress(&mut self, phase: &'static str, done: usize, total: usize) {
        if self.bar.as_ref().is_some_and(|(shown, _)| *shown != phase) {
            self.clear_progress();
        }
        let (_, bar) = self.bar.get_or_insert_with(|| (phase, progress(phase, total as u64, "{percent}%")));
        bar.set_position(done as u64);
    }
}

/// Restores the cluster. Returns false if a part is not restored.
pub(super) fn run(
    client: &ClientArgs,
    confirm: Option<String>,
    is_dry_run: bool,
    skips_failures: bool,
) -> Result<bool, Failure> {
    let mut connection = Connection { admin: client.connect()?, bar: None };
    let preview = block_on(procedure::preview(&mut connection));
    connection.clear_progress();
    let preview = preview?;
    if preview.acls.iter().any(|acl| acl.contains(&format!(" to {GROUP_PREFIX}"))) {
        warn_unless_groups_are_read(&connection.admin);
    }
    if is_dry_run {
        client.print(&preview, render_preview);
        return Ok(preview.problems.is_empty());
    }
    client.say(&render_preview(&preview));
    let typed = confirm.unwrap_or_else(|| ask("Type the old cluster's id to continue:"));
    let id = escape(&preview.cluster_id);
    if typed.is_empty() {
        // Unlike the cluster id, the instance id is safe to paste into a shell.
        let id = &preview.instance_id;
        return Err(Failure::usage(format!("Nothing was changed. To restore the cluster, add --confirm={id}")));
    }
    if !preview.is_confirmed_by(&typed) {
        return Err(format!(
            "You confirmed with \"{typed}\", but the old cluster's id is {id} and the fingerprint is {}; nothing \
                 was changed",
            preview.fingerprint
        )
        .into());
    }
    let report = block_on(procedure::restore(&mut connection, &preview, skips_failures));
    connection.clear_progress();
    let report = report.map_err(|error| format!("{} Run the command again to continue", with_period(&error)))?;
    client.print(&report, render_report);
    Ok(report.problems.is_empty() && report.failures.is_empty())
}

fn render_preview(preview: &Preview) -> String {
    let Preview { cluster_id, instance_id, groups, settings, acls, .. } = preview;
    let cluster_id = escape(cluster_id);
    let cluster = match cluster_id == *instance_id {
        true => format!("Cluster {cluster_id}"),
        false => format!("Cluster {cluster_id} (instance id {instance_id})"),
    };
    let mut lines = vec![match preview.backup_time_ms {
        Some(ms) => format!("{cluster} last changed its backup at {}.", timestamp(ms)),
        None => format!("{cluster} has no valid backup, so only its tiered topics can be restored."),
    }];
    if !preview.topics.is_empty() {
        let rows = preview.topics.iter().map(|topic| {
            [
                topic.name.clone(),
                topic.partitions.to_string(),
                topic.records.to_string(),
                HumanBytes(topic.bytes).to_string(),
                topic.retention.to_string(),
                topic.expired.to_string(),
            ]
        });
        let head = ["TOPIC", "PARTITIONS", "RECORDS", "SIZE", "RETENTION", "PAST RETENTION"];
        lines.push(format!("\n{}\n", table(head, rows)));
    }
    for topic in preview.topics.iter().filter(|topic| !topic.added_configs.is_empty()) {
        let configs: Vec<_> = topic.added_configs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        lines.push(format!(
            "Topic {} gets {}, because it could inherit a shorter retention here than in the old cluster.",
            escape(&topic.name),
            configs.join(" and ")
        ));
    }
    if preview.topics.iter().any(|topic| topic.name == engine::node::schema_log::TOPIC) {
        lines.push("The records of _schemas are not counted above. They return from their own backup.".to_owned());
    }
    let topic_configs = preview.topics.iter().flat_map(|topic| {
        topic.configs.iter().map(|(name, value)| format!("topic config {name}={value} of {}", topic.name))
    });
    let listed: Vec<_> = topic_configs.chain(settings.iter().chain(acls).cloned()).collect();
    if !listed.is_empty() {
        lines.push("Check these settings. Everyone who can write to the store could have changed them:".to_owned());
        lines.extend(listed.iter().map(|setting| format!("  {}", escape(setting))));
        lines.push(String::new());
    }
    lines.extend(preview.problems.iter().map(|problem| escape(problem)));
    lines.push(format!(
        "The restore brings back the offsets of {}, {} and {}.\n\
         Records that were not uploaded and the positions of share groups are lost, and topics without tiered storage\n\
         return empty. No restored record expires until you resume the retention. If the old cluster still runs, it can\n\
         no longer use the store. The fingerprint of these topics and settings is {}.",
        count(groups, "group"),
        count(settings.len(), "setting"),
        count(acls.len(), "ACL"),
        preview.fingerprint
    ));
    lines.join("\n")
}

fn render_report(report: &Report) -> String {
    let Report { topics, groups, paused_topics, .. } = report;
    let mut lines = vec![format!(
        "Restored {} and the offsets of {}. Create the SCRAM users again, if there were any.",
        count(topics, "topic"),
        count(groups, "group")
    )];
    if *paused_topics > 0 {
        lines.push(format!(
            "The retention of {} is paused. Check it, and then run `corelog remote resume-retention`.",
            count(paused_topics, "topic")
        ));
    }
    lines.extend(report.problems.iter().chain(&report.failures).map(|text| escape(&with_period(text))));
    if !report.is_finished {
        lines.push(
            "The restore is not finished, so this cluster writes no backups. Remove the causes and run the command\n\
             again. To do without the rest, add --skip-failed."
                .to_owned(),
        );
    }
    lines.join("\n")
}

/// The partitions of one topic whose retention is paused.
#[derive(Serialize)]
struct PausedTopic {
    topic: String,
    partitions: Vec<i32>,
    /// The retention on each leader, without duplicates.
    retention: Vec<String>,
    /// The number of uploaded records that are past the retention by the old cluster's clocks. They may expire at once.
    expired: u64,
}

/// Resumes the retention of restored topics. Returns false if a partition could not be reached.
pub(super) fn resume_retention(
    mut survey: Survey<'_>,
    topic: Option<&str>,
    confirm: ConfirmArgs,
) -> Result<bool, Failure> {
    survey.select(topic)?;
    survey.partitions.retain(|it| it.tier.is_retention_paused);
    let bar = progress("Checking retention", survey.partitions.len() as u64, "{percent}%");
    let mut topics = Vec::new();
    let mut failures = Vec::new();
    for partitions in survey.partitions.chunk_by(|one, two| one.tier.topic == two.tier.topic) {
        let topic = partitions[0].tier.topic.clone();
        let mut paused = PausedTopic { topic, partitions: Vec::new(), retention: Vec::new(), expired: 0 };
        for partition in partitions {
            bar.inc(1);
            let tier = &partition.tier;
            let request = RemoteRequest::PlanResumption(tier.topic.clone(), tier.partition, tier.local_only_bytes);
            match survey.admin.remote::<Resumption>(Target::Broker(partition.leader), &request) {
                Ok(resumption) => {
                    paused.partitions.push(tier.partition);
                    paused.retention.push(resumption.retention.to_string());
                    paused.expired += resumption.expired;
                }
                Err(error) => failures.push(format!("The retention of {} stays paused: {error}", partition.name())),
            }
        }
        paused.retention.sort();
        paused.retention.dedup();
        topics.extend(Some(paused).filter(|it| !it.partitions.is_empty()));
    }
    bar.finish_and_clear();
    let client = survey.client;
    let expired: u64 = topics.iter().map(|topic| topic.expired).sum();
    let row = |it: &PausedTopic| {
        [it.topic.clone(), it.partitions.len().to_string(), it.retention.join(" or "), it.expired.to_string()]
    };
    if !topics.is_empty() {
        client.say(&table(["TOPIC", "PARTITIONS", "RETENTION", "PAST RETENTION"], topics.iter().map(row)));
    }
    let question = format!(
        "Resume the retention of {}? This deletes up to {} at once. To keep records, first raise the retention \
         with `corelog topic alter`.",
        count(topics.len(), "topic"),
        count(expired, "uploaded record")
    );
    let resumes = !topics.is_empty() && confirm.confirm(&question)?;
    for paused in topics.iter().filter(|_| resumes) {
        let request = RemoteRequest::ResumeRetention(paused.topic.clone(), paused.partitions.clone());
        if let Err(error) = survey.admin.remote::<()>(Target::Any, &request) {
            failures.push(format!("The retention of {} may still be paused: {error}", paused.topic));
        }
    }
    client.print(&json!({ "topics": topics, "resumed": resumes, "failures": failures }), |_| match () {
        () if !failures.is_empty() => failures.join("\n"),
        () if topics.is_empty() => "No retention is paused.".to_owned(),
        () if resumes => format!(
            "Resumed the retention of {}. It deletes up to {} now.",
            count(topics.len(), "topic"),
            count(expired, "record")
        ),
        () => format!("Up to {} would expire now. Nothing was changed.", count(expired, "record")),
    });
    Ok(failures.is_empty() && survey.problems.is_empty())
}
