//! Brokers that join, fall silent and come back: which records that becomes, for them and for their partitions.
//!
//! When it is so, [`super::sessions`] says. Each partition's change is written out: no reader of the log derives it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Context;
use super::seats::{Change, is_pending};
use crate::log::PartitionId;
use crate::metadata::brokers::{Broker, Fence, Standing};
use crate::metadata::image::Topic;
use crate::metadata::partitions::PartitionState;
use crate::metadata::{MetadataImage, MetadataRecord};
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// So many partitions are passed for a cost of one (see [`crate::io::Pace`]).
const PARTITIONS_PER_COST: usize = 16;

/// A process that wants to be its broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// What it is. Epoch, directories and standing are the controller's to say.
    pub broker: Broker,
    /// Each data directory's id, with the incarnations that it knows to have used it: the last one that was registered, and all since.
    pub directories: BTreeMap<Uuid, Vec<Uuid>>,
    /// What its start has found wrong with its logs.
    pub doubts: Doubts,
    /// Whether an operator has said that its disk is gone for good. Else it may only not be mounted.
    pub is_disk_replaced: bool,
}

/// What a start has found wrong with a broker's logs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Doubts {
    /// Partitions of which it may have lost the end.
    pub unproved: BTreeSet<PartitionId>,
    /// If it may have lost partitions without a trace: the only ones that it knows to have.
    pub only_known: Option<BTreeSet<PartitionId>>,
    /// Partitions of which the journal has lost some records, and with them which epochs wrote these. It gives up its seat to have them
    /// anew, unless that is the last one.
    pub holed: BTreeSet<PartitionId>,
    /// What its disk says of [`Profile::age`](crate::metadata::brokers::Profile::age), if that can be read.
    pub age: Option<u64>,
}

impl Doubts {
    /// Whether the broker of that id has lived on since its disk was as it is.
    pub fn is_older_copy(&self, image: &MetadataImage, id: i32) -> bool {
        self.age.zip(image.profiles.get(&id)).is_some_and(|(age, profile)| age < profile.age)
    }

    fn cost_seat(&self, id: PartitionId, is_last: bool) -> bool {
        let is_unknown = self.only_known.as_ref().is_some_and(|known| !known.contains(&id));
        is_unknown || self.unproved.contains(&id) || (self.holed.contains(&id) && !is_last)
    }
}

impl Registration {
    /// Whether it has all disks as that process has left them. Nobody knows here which partition was on which.
    pub fn succeeds(&self, registered: &Broker) -> bool {
        // A voter that goes on alone has forgotten the processes.
        let knows_it = |incarnations: &Vec<Uuid>| {
            incarnations.contains(&registered.incarnation) || registered.incarnation.is_zero()
        };
        // One that was alone has named no directories.
        self.directories.values().any(knows_it)
            && registered.directories.iter().all(|id| self.directories.get(id).is_some_and(knows_it))
    }
}

/// Brokers that are to be fenced, and what is known of who has outlived them (R20, R23).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fencing {
    /// Each with the reason.
    pub brokers: BTreeMap<i32, Fence>,
    /// For these and for those that are fenced already: who has answered what the controller sent after their removal fell due.
    pub witnesses: BTreeMap<i32, BTreeSet<i32>>,
}

/// Registers a process, fenced; gives its broker epoch (R14).
pub(super) async fn register(context: &mut Context<'_>, registration: &Registration) -> Result<i64, Refusal> {
    let (image, id) = (context.image, registration.broker.id);
    let registered = image.brokers.get(&id);
    if let Some(same) = registered.filter(|known| known.incarnation == registration.broker.incarnation) {
        return Ok(same.epoch);
    }
    // So a leader has lost its epoch before its next process can lead.
    let mut is_settled = image.is_fenced(id) && !pending(context, image).await.contains(&id);
    let mut fence = Some(Fence::Starting);
    if planted!(RegisterWhilePending) {
        is_settled = image.is_fenced(id);
    }
    if planted!(RestartKeepsEpoch) && !is_settled {
        (is_settled, fence) = (true, None);
    }
    if !is_settled {
        let why = format!("The process that was broker {id} before has not been taken out of all partitions yet.");
        return Err(Refusal::new(ErrorCode::DuplicateBrokerRegistration, why));
    }
    let is_same = registered.is_some_and(|known| registration.succeeds(known));
    let mut is_intact = is_same && !registration.doubts.is_older_copy(image, id);
    if planted!(BlankDiskStays) {
        is_intact = true;
    }
    let mut last_seats = 0;
    let unseated = change_partitions(context, image, image.topics.values(), |partition, state, change| {
        let is_last = state.seats().count() == 1;
        let is_lost =
            state.seats().any(|seat| seat == id) && (!is_intact || registration.doubts.cost_seat(partition, is_last));
        last_seats += usize::from(is_lost && is_last);
        is_lost.then(|| if is_last && !is_intact { change().unseat(id).put_last(id) } else { change().unseat(id) })
    });
    let unseated = unseated.await;
    if last_seats > 0 && !is_intact && !registration.is_disk_replaced {
        let why = format!(
            "Broker {id} has a blank or older data directory, and was the last one with all records of {last_seats} \
             partition(s). Give it its own directory back, or if this is lost start it with --accept-loss, and have other leaders elected uncleanly."
        );
        return Err(Refusal::new(ErrorCode::InvalidRegistration, why));
    }
    let broker = Broker {
        epoch: image.offset + 1,
        directories: registration.directories.keys().copied().collect(),
        standing: Standing { fence, outlived_refusal: false },
        ..registration.broker.clone()
    };
    context.records.push(MetadataRecord::RegisterBroker(broker));
    context.records.extend(unseated);
    Ok(image.offset + 1)
}

/// Forgets a broker that is gone for good.
pub(super) async fn unregister(context: &mut Context<'_>, id: i32) -> Result<(), Refusal> {
    let image = context.image;
    let invalid = |why: String| Err(Refusal::new(ErrorCode::InvalidRequest, why));
    if !image.brokers.contains_key(&id) {
        let why = format!("Broker ID {id} is not currently registered");
        return Err(Refusal::new(ErrorCode::BrokerIdNotRegistered, why));
    }
    if image.brokers.len() == 1 {
        return invalid("The only broker of the cluster cannot be unregistered.".to_owned());
    }
    if !image.is_fenced(id) || pending(context, image).await.contains(&id) {
        return invalid(format!("Broker {id} still counts as alive. Stop it first."));
    }
    let mut last_seats = 0;
    let unseated = change_partitions(context, image, image.topics.values(), |_, state, change| {
        state.seats().find(|seat| *seat == id)?;
        last_seats += usize::from(state.seats().count() == 1);
        Some(change().unseat(id))
    });
    let unseated = unseated.await;
    if last_seats > 0 {
        return invalid(format!(
            "Broker {id} is the last one with all records of {last_seats} partition(s). Start it again, or have other leaders \
             elected uncleanly, or delete their topics."
        ));
    }
    context.records.extend(unseated);
    context.records.push(MetadataRecord::UnregisterBroker { id });
    Ok(())
}

/// Fences brokers, and takes the fenced out of each ISR of which a member has outlived them. Gives those that are left pending.
pub(super) async fn fence(context: &mut Context<'_>, fencing: &Fencing) -> BTreeSet<i32> {
    let fences = fencing.brokers.iter().filter(|(id, _)| !context.image.is_fenced(**id));
    let fences: Vec<_> = fences.map(|(id, why)| (*id, Some(*why))).collect();
    let image = set_fences(context, &fences);
    let has_outlived = |member: i32, other: i32| {
        if planted!(SettleWithoutEcho) {
            return true;
        }
        fencing.witnesses.get(&other).is_some_and(|witnesses| witnesses.contains(&member))
    };
    let mut pending = BTreeSet::new();
    let changes = change_partitions(context, &image, image.topics.values(), |_, state, change| {
        let fenced = || state.isr.iter().copied().filter(|member| image.is_fenced(*member));
        fenced().next()?;
        let is_witness = |member: &i32| {
            state.isr.contains(member)
                && !image.is_fenced(*member)
                && fenced().all(|other| has_outlived(*member, other))
        };
        let witness = state.replicas.iter().copied().find(is_witness);
        if witness.is_none() && is_pending(&image, state) {
            pending.extend(fenced());
        }
        Some(witness.into_iter().fold(change(), Change::settle))
    });
    let changes = changes.await;
    context.records.extend(changes);
    pending
}

/// Unfences brokers, which lead where nobody does and they have a seat. Gives those that are pending, and stay fenced (R23).
pub(super) async fn unfence(context: &mut Context<'_>, brokers: &BTreeSet<i32>) -> BTreeSet<i32> {
    let pending = pending(context, context.image).await;
    let is_due = |id: &&i32| context.image.brokers.contains_key(id) && context.image.is_fenced(**id);
    let back: Vec<_> = brokers.difference(&pending).filter(is_due).map(|id| (*id, None)).collect();
    let image = set_fences(context, &back);
    let is_back = |member: &i32| back.contains(&(*member, None));
    let changes = change_partitions(context, &image, image.topics.values(), |_, state, change| {
        state.seats().find(is_back)?;
        let member = state.replicas.iter().copied().find(|member| state.isr.contains(member) && is_back(member));
        Some(member.into_iter().fold(change(), Change::settle))
    });
    let changes = changes.await;
    context.records.extend(changes);
    pending
}

/// Writes the brokers' records; gives the image with them.
fn set_fences(context: &mut Context<'_>, fences: &[(i32, Option<Fence>)]) -> MetadataImage {
    let mut image = context.image.clone();
    for &(id, fence) in fences {
        let before = image.brokers[&id].standing;
        let outlived_refusal = before.outlived_refusal || (before.fence, fence) == (Some(Fence::Refused), None);
        if outlived_refusal && !before.outlived_refusal {
            tracing::warn!(
                "broker {id} lives although its ports refused connections (a firewall?): until it restarts, its death takes a whole lease to notice"
            );
        }
        let record = MetadataRecord::BrokerStanding { id, standing: Standing { fence, outlived_refusal } };
        image.apply(&record).expect("the broker is registered");
        context.records.push(record);
    }
    image
}

/// The fenced brokers that stand in an ISR beside unfenced ones.
async fn pending(context: &Context<'_>, image: &MetadataImage) -> BTreeSet<i32> {
    let mut pending = BTreeSet::new();
    for topic in image.topics.values() {
        context.pace.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
        let members = topic.partitions.iter().filter(|state| is_pending(image, state)).flat_map(|state| &state.isr);
        pending.extend(members.filter(|member| image.is_fenced(**member)));
    }
    pending
}

/// Goes through the partitions of these topics of the image; gives the records of what `decide` changes. It is given what begins a change.
pub(super) async fn change_partitions<'i>(
    context: &Context<'_>,
    image: &'i MetadataImage,
    topics: impl IntoIterator<Item = &'i Arc<Topic>>,
    mut decide: impl FnMut(PartitionId, &'i PartitionState, &dyn Fn() -> Change<'i>) -> Option<Change<'i>>,
) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for topic in topics {
        let (topic_id, min, before) = (topic.id, image.min_insync_replicas(topic), records.len());
        for (partition, state) in (0..).zip(&topic.partitions) {
            let change = decide(PartitionId { topic_id, partition }, state, &|| Change::of(image, state, min));
            let state = change.and_then(Change::conclude);
            records.extend(state.map(|state| MetadataRecord::Partition { topic_id, partition, state }));
        }
        context.pace.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST + records.len() - before).await;
    }
    records
}
