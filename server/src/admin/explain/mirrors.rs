//! The rules for mirrors, and for topics that reject producers.

use std::collections::BTreeMap;

use engine::mirror::api::{MirrorStatus, PartitionStatus, State, Stop, StopReason};
use units::count;

use super::command::{Command, Subject};
use super::facts::{Facts, MirrorFacts};
use super::finding::{Cause, Finding};
use super::words::{agree, capitalized, count_is, join, millis};
use crate::admin::metadata::TopicPartition;

/// Returns the findings about the cluster, a topic or a partition.
pub(super) fn diagnose(facts: &Facts, subject: &Subject) -> Vec<Finding> {
    let of_mirrors = facts.mirrors.iter().flat_map(|mirror| match subject {
        Subject::Partition(id) => of_topic(mirror, Some(id.partition)),
        Subject::Topic(_) => of_topic(mirror, None),
        _ => of_mirror(&mirror.status),
    });
    of_mirrors.chain(read_only(facts)).collect()
}

fn of_mirror(status: &MirrorStatus) -> Vec<Finding> {
    let name = &status.name;
    let counts = status.partitions;
    let stops = status.some_stopped.iter().map(|(topic, index, stop)| (TopicPartition::new(topic, *index), stop));
    let total = (counts.stopped > status.some_stopped.len())
        .then(|| format!("The mirror has {} in all.", count(counts.stopped, "stopped partition")));
    let mut findings = Vec::from_iter(stopped(name, stops).map(|finding| finding.details(total.clone())));
    findings.extend(standstill(status));
    findings.extend(promotion(status));
    if counts.mirroring > 0 {
        let copies = count(counts.mirroring, "partition");
        let verb = agree(counts.mirroring, "rejects", "reject");
        let summary = format!("Mirror {name} copies {copies}, which {verb} producers.");
        findings.push(copy(status, summary, None));
    }
    findings
}

/// Returns the findings about [`MirrorFacts::topic`], or only about its partition `index`.
fn of_topic(MirrorFacts { status, topic }: &MirrorFacts, index: Option<i32>) -> Vec<Finding> {
    let Some(topic) = topic else { return Vec::new() };
    let partitions = || topic.partitions.iter().filter(|it| index.is_none_or(|index| it.partition == index));
    let has = |state: State| partitions().any(|it| it.state == state);
    let id = |it: &PartitionStatus| TopicPartition::new(&topic.name, it.partition);
    let stops = partitions().filter_map(|it| Some((id(it), it.stop.as_ref()?)));
    let mut findings = Vec::from_iter(stopped(&status.name, stops));
    if has(State::Mirroring) || has(State::Promoting) {
        findings.extend(standstill(status));
    }
    let summary = format!("Topic {} rejects producers: it is a copy that mirror {} keeps.", topic.name, status.name);
    if has(State::Promoting) {
        findings.extend(promotion(status).map(|finding| finding.detail(summary)));
    } else if has(State::Sealing) {
        let finding = Finding::new(Cause::MirroredTopic, summary)
            .detail("The copying has ended. Each partition becomes writable once its replicas have committed the end.");
        findings.push(finding.step("check the progress", Command::MirrorStatus(status.name.clone())));
    } else if has(State::Mirroring) && findings.iter().all(|it| it.cause != Cause::MirrorStopped) {
        findings.push(copy(status, summary, Some(&topic.name)));
    }
    findings
}

/// Returns one finding for each topic and reason, because both remedies apply to a whole topic.
fn stopped<'s>(mirror: &str, stops: impl Iterator<Item = (TopicPartition, &'s Stop)>) -> impl Iterator<Item = Finding> {
    let mut alike = BTreeMap::<_, Vec<Finding>>::new();
    for (id, stop) in stops {
        let topic = &id.topic;
        let condition = match stop.reason {
            StopReason::TopicDeleted => "once the source has the topic again, ",
            _ => "",
        };
        let finding = Finding::new(Cause::MirrorStopped, format!("Mirror {mirror} has stopped copying {id}."))
            .of(&id, &[])
            .detail(format!("{}.", capitalized(&stop.detail)))
            .detail("The partition stays readable, and rejects producers. It may have the last copy of its records.")
            .step(
                format!("keep the records and make {topic} writable, which leaves all its other records on the source"),
                Command::FailOver(mirror.to_owned(), topic.clone()),
            )
            .step(
                format!("{condition}delete {topic} here and copy it again, which loses the records that only it has"),
                Command::Resync(mirror.to_owned(), topic.clone()),
            );
        alike.entry((id.topic, stop.reason)).or_default().push(finding);
    }
    alike.into_values().flat_map(Finding::merge)
}

/// Returns the reason why a mirror falls behind. The problems of a paused mirror are no fault, because its source may
/// be down on purpose.
fn standstill(status: &MirrorStatus) -> Option<Finding> {
    let name = &status.name;
    let problems = status.problems.iter().map(|problem| format!("Problem: {problem}."));
    let lag = status.lag_ms.map(|ms| format!("Its lag is {}.", millis(ms)));
    if status.is_finished {
        None
    } else if status.settings.is_paused {
        let finding = Finding::new(Cause::MirrorPaused, format!("Mirror {name} is paused, and copies no records."));
        let finding = finding.details(lag).details(problems);
        Some(
            finding
                .step("resume it before the source's retention deletes records", Command::ResumeMirror(name.clone())),
        )
    } else if status.problems.is_empty() {
        None
    } else {
        let summary = format!("Mirror {name} has {}.", count(status.problems.len(), "problem"));
        let finding = Finding::new(Cause::MirrorFailing, summary).details(problems).details(lag);
        Some(finding.step("remove the cause, and watch the mirror catch up", Command::MirrorStatus(name.clone())))
    }
}

fn promotion(status: &MirrorStatus) -> Option<Finding> {
    let name = &status.name;
    let wait = status.promotion_wait.as_ref()?;
    let waiting = count_is(status.partitions.promoting, "partition");
    let finding = Finding::new(Cause::PromotionWaiting, format!("The promotion of mirror {name} is waiting: {wait}."))
        .detail(format!("{waiting} not writable until then."))
        .step("watch the promotion, which continues by itself", Command::MirrorStatus(name.clone()))
        .step("cancel it, and keep copying", Command::CancelPromotion(name.clone()));
    Some(finding)
}

fn copy(status: &MirrorStatus, summary: String, topic: Option<&str>) -> Finding {
    let promote = Command::Promote(status.name.clone(), topic.map(str::to_owned));
    Finding::new(Cause::MirroredTopic, summary)
        .detail("Producers get POLICY_VIOLATION. Consumers can read.")
        .step(format!("produce to the source, cluster {}", status.source_cluster_id), None)
        .step("to move the producers here, make the source reject them, and promote the copy", promote)
}

fn read_only(facts: &Facts) -> Option<Finding> {
    let topics = &facts.read_only_topics;
    let first = topics.first()?;
    let summary = match topics.len() {
        1 => format!("Topic {first} rejects producers: it has read.only=true."),
        _ => format!("Topics {} reject producers: they have read.only=true.", join(topics)),
    };
    let finding = Finding::new(Cause::ReadOnlyTopic, summary)
        .detail("Producers get POLICY_VIOLATION. Consumers can read.")
        .step("if the producers have moved to a mirror on another cluster, produce there", None)
        .step(format!("let {first} accept producers again"), Command::UnsetReadOnly(first.clone()));
    Some(finding)
}
