//! The `corelog remote` subcommands, which inspect and repair tiered storage. The brokers access the store.

mod restore;

use std::collections::BTreeSet;

use clap::Subcommand;
use engine::node::remote_admin::{
    AdoptionEffect, AdoptionPlan, BrokerStatus, ManifestChoice, RemoteRequest, TierStatus, Verified,
};
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, ask};
use super::outcome::{Outcome, health};
use super::output::{note, progress, table};
use crate::admin::{AdminClient, Target, in_parallel};

/// The subcommands of `corelog remote`.
#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Show each tiered topic's size in the store, its upload lag, and any stalled partitions. Exits with status 3 if a
    /// partition is stalled, a broker cannot use the store, or reads, purges or backups keep failing
    Status {
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Check that every object exists and passes its checksum. This reads all remote records. Exits with status 3 if an
    /// object is missing, corrupt or unreadable
    Verify {
        /// The topic to check [default: all tiered topics]
        topic: Option<String>,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Write the cluster's owner marker to the store again, after it was deleted. Check the bucket or the mount first
    Claim {
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Continue frozen partitions with the newest manifest in the store. Shows the records that would be lost, and asks
    Adopt {
        /// The topic whose frozen partitions to continue
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        topic: Option<String>,
        /// Continue the frozen partitions of all topics
        #[arg(long)]
        all: bool,
        /// Only this partition, even if it is not frozen
        #[arg(long, value_name = "INDEX", requires = "topic")]
        partition: Option<i32>,
        /// File name of the manifest to adopt in place of the newest
        #[arg(long, value_name = "NAME", requires = "partition")]
        manifest: Option<String>,
        /// Adopt no manifest, which deletes the partition's remote records
        #[arg(long, requires = "partition", conflicts_with = "manifest")]
        empty: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restore the topics, group offsets, configs, quotas and ACLs of a lost cluster into a new cluster that has the same
    /// --remote-store. Shows the data and its retention, and asks. The old cluster can no longer use the store
    /// afterwards. No restored record expires before resume-retention. Exits with status 3 if a part is not restored
    Restore {
        /// The old cluster's id, or the instance id in the store's owner marker. Passing it confirms the restore
        /// without the interactive prompt. The fingerprint from --dry-run confirms only the settings shown there
        #[arg(long, value_name = "ID")]
        confirm: Option<String>,
        /// Show what would be restored, but change nothing
        #[arg(long)]
        dry_run: bool,
        /// Finish the restore even if topics or offsets cannot be restored, so that the new cluster begins its backups
        #[arg(long)]
        skip_failed: bool,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Let the records of restored topics expire again. Shows the retention and the number of records that it may
    /// delete at once, and asks
    ResumeRetention {
        /// The topic whose retention to resume [default: all restored topics]
        topic: Option<String>,
        /// How the change is confirmed.
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// How to connect to the cluster.
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Runs a `corelog remote` subcommand and prints its result.
///
/// # Errors
/// A message for the operator that explains the failure.
pub(super) fn run(command: RemoteCommand) -> Outcome {
    health(match command {
        RemoteCommand::Status { client } => Survey::collect(&client)?.print(),
        RemoteCommand::Verify { topic, client } => Survey::collect(&client)?.verify(topic.as_deref())?,
        RemoteCommand::Claim { client } => {
            client.connect()?.remote::<()>(Target::Any, &RemoteRequest::Claim)?;
            client
                .print(&json!({ "claimed": true }), |_| "The remote store has this cluster's owner marker.".to_owned());
            true
        }
        RemoteCommand::Adopt { topic, partition, manifest, empty, yes, client, .. } => {
            let choice = manifest
                .map_or(if empty { ManifestChoice::Empty } else { ManifestChoice::Newest }, ManifestChoice::Named);
            Survey::collect(&client)?.adopt(topic.as_deref(), partition, &choice, yes)?
        }
        RemoteCommand::Restore { confirm, dry_run, skip_failed, client } => {
            restore::run(&client, confirm, dry_run, skip_failed)?
        }
        RemoteCommand::ResumeRetention { topic, confirm, client } => {
            restore::resume_retention(Survey::collect(&client)?, topic.as_deref(), confirm)?
        }
    })
}

/// A tiered partition, as its leader reports it.
#[derive(Serialize)]
struct Partition {
    leader: i32,
    #[serde(flatten)]
    tier: TierStatus,
}

impl Partition {
    fn name(&self) -> String {
        format!("{}-{}", self.tier.topic, self.tier.partition)
    }
}

/// The state of tiered storage on all brokers.
#[derive(Serialize)]
struct Survey<'a> {
    #[serde(skip)]
    client: &'a ClientArgs,
    #[serde(skip)]
    admin: AdminClient,
    partitions: Vec<Partition>,
    /// The reasons why partitions may be missing from the list, or why brokers cannot use the store.
    problems: Vec<String>,
    /// The reasons why reads, purges or backups keep failing. Only the status reports them.
    #[serde(skip)]
    failures: Vec<String>,
}

impl Survey<'_> {
    fn collect(client: &ClientArgs) -> Result<Survey<'_>, String> {
        let admin = client.connect()?;
        let status = |target| admin.remote::<BrokerStatus>(target, &RemoteRequest::Status);
        // This also turns a missing permission into an error.
        let mut leaderless = BTreeSet::from_iter(status(Target::Any)?.leaderless);
        let responses = in_parallel(admin.cluster()?.live_brokers(), |id| status(Target::Broker(*id)));
        let mut survey = Survey { client, admin, partitions: Vec::new(), problems: Vec::new(), failures: Vec::new() };
        for (leader, response) in responses {
            match response {
                Ok(status) => {
                    survey.problems.extend(
                        status.store_error.map(|error| format!("Broker {leader} cannot use the store: {error}.")),
                    );
                    survey
                        .failures
                        .extend(status.failures.iter().map(|reason| format!("On broker {leader}, {reason}.")));
                    survey.partitions.extend(status.partitions.into_iter().map(|tier| Partition { leader, tier }));
                    leaderless.extend(status.leaderless);
                }
                Err(error) => survey.problems.push(format!("Broker {leader} does not respond: {error}")),
            }
        }
        survey
            .problems
            .extend(leaderless.iter().map(|(topic, index)| format!("Partition {topic}-{index} has no leader.")));
        survey.partitions.sort_by(|a, b| (&a.tier.topic, a.tier.partition).cmp(&(&b.tier.topic, b.tier.partition)));
        Ok(survey)
    }

    /// Keeps only the partitions of `topic`, if one is given.
    fn select(&mut self, topic: Option<&str>) -> Result<(), String> {
        self.problems.iter().for_each(|problem| note(problem));
        let Some(topic) = topic else { return Ok(()) };
        self.partitions.retain(|it| it.tier.topic == topic);
        if self.partitions.is_empty() {
            Err(format!("No broker leads a partition of a tiered topic {topic}"))
        } else {
            Ok(())
        }
    }

    fn print(mut self) -> bool {
        let stalled = self.partitions.iter().filter_map(|it| Some((it.name(), it.tier.stall_reason.as_ref()?)));
        let stalled: Vec<_> = stalled.map(|(name, reason)| format!("Partition {name} is stalled: {reason}.")).collect();
        self.problems.extend(stalled);
        self.problems.append(&mut self.failures);
        self.client.print(&self, Survey::render);
        self.problems.is_empty()
    }

    fn render(&self) -> String {
        let row = |topic: &[Partition]| {
            let sum = |of: fn(&TierStatus) -> u64| topic.iter().map(|it| of(&it.tier)).sum::<u64>();
            let [local, remote, lag] = [sum(|it| it.local_bytes), sum(|it| it.remote_bytes), sum(|it| it.lag_bytes)]
                .map(|it| HumanBytes(it).to_string());
            let (at_risk, stalled) = (sum(|it| it.local_only_records), sum(|it| it.stall_reason.is_some().into()));
            [
                topic[0].tier.topic.clone(),
                topic.len().to_string(),
                local,
                remote,
                lag,
                at_risk.to_string(),
                stalled.to_string(),
            ]
        };
        let head = ["TOPIC", "PARTITIONS", "LOCAL", "REMOTE", "UPLOAD LAG", "RECORDS NOT UPLOADED", "STALLED"];
        let table = match self.partitions.is_empty() {
            true => "No broker leads a partition with remote.storage.enable=true.".to_owned(),
            false => table(head, self.partitions.chunk_by(|a, b| a.tier.topic == b.tier.topic).map(row)),
        };
        let describe = |it: &Partition| Some(format!("Partition {}: {}.", it.name(), it.tier.space_wait.as_ref()?));
        let mut notes: Vec<_> = self.partitions.iter().filter_map(describe).collect();
        let paused = self.partitions.iter().filter(|it| it.tier.is_retention_paused).count();
        if paused > 0 {
            notes.push(format!(
                "The retention of {paused} restored partition(s) is paused. Run `corelog remote resume-retention`."
            ));
        }
        notes.extend_from_slice(&self.problems);
        if notes.is_empty() { table } else { format!("{table}\n\n{}", notes.join("\n")) }
    }

    fn verify(mut self, topic: Option<&str>) -> Result<bool, String> {
        self.select(topic)?;
        let total = self.partitions.iter().map(|it| it.tier.remote_bytes).sum();
        let (bar, mut problems) =
            (progress("Verifying", total, "{bytes} of {total_bytes}, {bytes_per_sec}"), Vec::new());
        for partition in &self.partitions {
            let mut next = Some(0);
            while let Some(offset) = next {
                let request = RemoteRequest::Verify(partition.tier.topic.clone(), partition.tier.partition, offset);
                let verified: Verified = self.admin.remote(Target::Broker(partition.leader), &request)?;
                bar.inc(verified.bytes);
                for problem in verified.problems {
                    bar.suspend(|| self.client.say(&format!("{}: {problem}", partition.name())));
                    problems.push(format!("{}: {problem}", partition.name()));
                }
                next = verified.next_offset;
            }
        }
        let (bytes, count) = (HumanBytes(bar.position()), self.partitions.len());
        bar.finish_and_clear();
        let partitions = units::count(count, "partition");
        let result = json!({ "bytes": bytes.0, "partitions": count, "corrupt": problems, "problems": self.problems });
        self.client.print(&result, |_| match problems.len() {
            0 => format!("Verified {bytes} in {partitions}. No object is missing or corrupt."),
            ranges => {
                format!(
                    "Verified {bytes} in {partitions}. Ranges with missing, corrupt or unreadable objects: {ranges}."
                )
            }
        });
        Ok(problems.is_empty() && self.problems.is_empty())
    }

    fn adopt(
        mut self,
        topic: Option<&str>,
        index: Option<i32>,
        choice: &ManifestChoice,
        yes: bool,
    ) -> Result<bool, String> {
        self.select(topic)?;
        self.partitions.retain(|it| index.map_or(it.tier.is_frozen, |index| it.tier.partition == index));
        if self.partitions.is_empty() {
            return match index {
                Some(index) => Err(format!("No broker leads partition {index} of the topic")),
                None => {
                    self.client
                        .print(&json!({ "continued": 0, "partitions": 0 }), |_| "No partition is frozen.".to_owned());
                    Ok(self.problems.is_empty())
                }
            };
        }
        let (mut adoptions, bar) =
            (Vec::new(), progress("Searching", self.partitions.len() as u64, "{pos} of {len} partitions"));
        for partition in bar.wrap_iter(self.partitions.iter()) {
            let (topic, index) = (partition.tier.topic.clone(), partition.tier.partition);
            let request = RemoteRequest::PlanAdoption(topic.clone(), index, choice.clone());
            match self.admin.remote::<AdoptionPlan>(Target::Broker(partition.leader), &request) {
                Ok(plan) => {
                    bar.suspend(|| self.client.say(&format!("{}: {}", partition.name(), describe(&plan))));
                    let choice = plan.manifest.map_or(ManifestChoice::Empty, ManifestChoice::Named);
                    adoptions.push((partition.leader, RemoteRequest::Adopt(topic, index, choice, plan.sequence)));
                }
                Err(error) => bar.suspend(|| self.client.say(&format!("{}: {error}", partition.name()))),
            }
        }
        bar.finish_and_clear();
        if adoptions.is_empty() || !yes && ask("Type yes to continue:") != "yes" {
            return Err("Nothing was changed".to_owned());
        }
        let bar = progress("Adopting", adoptions.len() as u64, "{pos} of {len} partitions");
        for (leader, request) in bar.wrap_iter(adoptions.iter()) {
            self.admin.remote::<()>(Target::Broker(*leader), request)?;
        }
        bar.finish_and_clear();
        let (continued, partitions) = (adoptions.len(), self.partitions.len());
        let result = json!({ "continued": continued, "partitions": partitions });
        self.client.print(&result, |_| format!("Continued {continued} of {partitions} partitions."));
        Ok(adoptions.len() == self.partitions.len() && self.problems.is_empty())
    }
}

fn describe(plan: &AdoptionPlan) -> String {
    let offsets = |range: &std::ops::Range<i64>| format!("offsets {} to {}", range.start, range.end - 1);
    let source = match &plan.manifest {
        Some(name) if plan.offsets.is_empty() => format!("{name} has no records"),
        Some(name) => format!("{name} has the {}", offsets(&plan.offsets)),
        None => "all remote records are DELETED".to_owned(),
    };
    let effect = match &plan.effect {
        AdoptionEffect::None => "the local log is kept".to_owned(),
        AdoptionEffect::DiscardsLog(range) if range.is_empty() => {
            "the local log is empty and restarts after them".to_owned()
        }
        AdoptionEffect::DiscardsLog(range) => {
            format!("the local log with the {} does not continue them and is DISCARDED", offsets(range))
        }
        AdoptionEffect::Overlaps(range) => format!(
            "the local log is kept, but its {} are REPLACED by the store's. These differ if producers have written them \
             since the cluster was started on old disks",
            offsets(range)
        ),
        AdoptionEffect::LeavesGap(range) => {
            format!("neither tier has the {}, so all earlier records are DELETED", offsets(range))
        }
    };
    match plan.missing_objects {
        0 => format!("{source}; {effect}."),
        missing => format!("{source}, but {missing} of its objects are missing; {effect}."),
    }
}
