//! Lists and aborts transactions, and finds hanging ones (KIP-664).
//!
//! A transaction *hangs* if it is open in a partition, but no coordinator will ever write its marker there. It then
//! blocks `read_committed` consumers and compaction permanently.
//!
//! A marker from an operator in a transaction that does not hang would abort one part of a transaction whose other
//! parts commit. A transaction therefore counts as hanging only with this evidence:
//!
//! 1. It is open in the partition, at the same offset, before and after the coordinators are asked. A coordinator holds
//!    a partition from before the first record until after the marker, so a working transaction is listed in between.
//! 2. Every partition of `__transaction_state` has the same leader throughout, and every broker responds.
//! 3. No ACL hides a transactional id from the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_coordinator::CoordinatorKind;
use serde::Serialize;
use units::count;
use wire::protocol::messages::describe_acls::DescribeAclsRequest;
use wire::protocol::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use wire::protocol::messages::describe_transactions::{DescribeTransactionsRequest, TransactionState};
use wire::protocol::messages::init_producer_id::InitProducerIdRequest;
use wire::protocol::messages::list_transactions::ListTransactionsRequest;
use wire::protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};
use wire::protocol::{ApiKey, ErrorCode, Uuid};

use super::client::{AdminClient, CoordinatorType, Target};
use super::clock::{Backoff, wall_clock_ms};
use super::connection::random_bytes;
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource, did_you_mean};
use super::metadata::{TopicPartition, as_value};
use super::offsets::OffsetSpec;
use super::routing::{MAX_BATCH, Results, in_parallel, omitted};

const ONGOING: &str = "Ongoing";
/// The states in which a coordinator has yet to write a transaction's markers.
const UNFINISHED_STATES: [&str; 4] = [ONGOING, "PrepareCommit", "PrepareAbort", "PrepareEpochFence"];

/// A transactional id, as its coordinator describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Transaction {
    pub transactional_id: String,
    /// Kafka's name of the state, such as `Ongoing` or `CompleteCommit`.
    pub state: String,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub timeout_ms: i32,
    /// When the latest transaction began, in milliseconds since the Unix epoch.
    pub started_ms: Option<i64>,
    /// The time since then by this client's clock. `None` once the transaction has ended.
    pub age_ms: Option<u64>,
    /// The partitions that have yet to get a marker, as far as the caller may describe them.
    pub partitions: Vec<TopicPartition>,
}

impl Transaction {
    /// Returns true if the transaction has neither been committed nor been aborted.
    pub(crate) fn is_ongoing(&self) -> bool {
        self.state == ONGOING
    }

    fn is_unfinished(&self) -> bool {
        UNFINISHED_STATES.contains(&self.state.as_str())
    }

    fn from_response(it: &TransactionState<'_>) -> AdminResult<Transaction> {
        check_resource(ApiKey::DescribeTransactions, &it.transactional_id, it.error_code, None)?;
        let partitions = it
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| TopicPartition::new(&*topic.topic, *index)));
        let mut transaction = Transaction {
            transactional_id: it.transactional_id.to_string(),
            state: it.transaction_state.to_string(),
            producer_id: it.producer_id,
            producer_epoch: it.producer_epoch,
            timeout_ms: it.transaction_timeout_ms,
            started_ms: Some(it.transaction_start_time_ms).filter(|ms| *ms >= 0),
            age_ms: None,
            partitions: partitions.collect(),
        };
        transaction.partitions.sort();
        let started_ms = transaction.started_ms.filter(|_| transaction.is_unfinished());
        transaction.age_ms = started_ms.map(|ms| (wall_clock_ms() - ms).max(0) as u64);
        Ok(transaction)
    }
}

/// A transaction that is open in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct OpenTransaction {
    #[serde(flatten)]
    pub partition: TopicPartition,
    pub producer_id: i64,
    pub producer_epoch: i32,
    /// The epoch of the coordinator that wrote the producer's last marker, or -1.
    pub coordinator_epoch: i32,
    /// The offset of the transaction's first record. `read_committed` consumers stop there.
    pub start_offset: i64,
    /// The partition's high watermark.
    pub end_offset: i64,
    /// The timestamp that the producer gave its last record.
    pub last_timestamp_ms: Option<i64>,
    pub owner: Owner,
}

/// Whether a coordinator will end an [`OpenTransaction`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Owner {
    /// All partitions of a transaction share its description, which lists them all.
    Coordinator(#[serde(serialize_with = "as_value")] Arc<Transaction>),
    Hanging,
    /// The transaction may hang, but the evidence is incomplete for this reason.
    Unknown(String),
}

/// Transactions, with one sentence for each part of the cluster that could not be searched.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TransactionList<T> {
    pub transactions: Vec<T>,
    pub warnings: Vec<String>,
}

impl AdminClient {
    /// Lists the transactional ids with an unfinished transaction, or all of them, sorted by id.
    ///
    /// # Errors
    /// If no broker responds.
    pub(crate) fn transactions(&self, include_finished: bool) -> AdminResult<TransactionList<Transaction>> {
        let listed = self.ask_coordinators(if include_finished { &[] } else { &UNFINISHED_STATES }, &[])?;
        let mut list = TransactionList { transactions: Vec::new(), warnings: Vec::new() };
        if listed.values().all(Result::is_err) {
            return Err(listed.into_values().find_map(Result::err).unwrap_or_else(omitted));
        }
        for (broker, result) in listed {
            match result {
                Ok(found) => list.transactions.extend(found),
                Err(error) => list.warnings.push(format!("The transactions of node {broker} are missing: {error}")),
            }
        }
        let offline = self.coordinator_epochs().err().filter(|error| error.kind == ErrorKind::Unavailable);
        list.warnings.extend(offline.map(|error| format!("Some transactions may be missing: {error}")));
        list.transactions.retain(|it| include_finished || it.is_unfinished());
        list.transactions.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
        Ok(list)
    }

    /// Describes one transactional id. If it is unknown, the error suggests a similar one.
    pub(crate) fn transaction(&self, id: &str) -> AdminResult<Transaction> {
        let request = DescribeTransactionsRequest { transactional_ids: vec![id.into()] };
        // Looking up a coordinator would create the state topic.
        let described = match self.coordinator_epochs() {
            Ok(epochs) if epochs.is_empty() => Err(AdminError::from_code(ErrorCode::TransactionalIdNotFound, None)),
            _ => self.read(Target::Coordinator(CoordinatorType::Transaction, id), &request, 0..=0, |response| {
                Transaction::from_response(response.transaction_states.first().ok_or_else(omitted)?)
            }),
        };
        described.map_err(|error| {
            if error.kind != ErrorKind::NotFound {
                return error;
            }
            let open = self.transactions(false).map(|list| list.transactions).unwrap_or_default();
            let similar = did_you_mean(id, open.iter().map(|it| it.transactional_id.as_str()));
            let message = format!("The transactional id {id} does not exist.{similar} See `corelog txn list`");
            AdminError::new(ErrorKind::NotFound, message)
        })
    }

    /// Describes the transactional ids of each live broker. An empty filter matches every id.
    fn ask_coordinators(&self, states: &[&str], producer_ids: &[i64]) -> AdminResult<Results<i32, Vec<Transaction>>> {
        Ok(in_parallel(self.cluster()?.live_brokers(), |broker| {
            let request = ListTransactionsRequest {
                state_filters: states.iter().map(|state| (*state).into()).collect(),
                producer_id_filters: producer_ids.to_vec(),
                ..Default::default()
            };
            let ids: Vec<String> = self.read(Target::Broker(*broker), &request, 0..=1, |response| {
                check_error(response.error_code, None)?;
                Ok(response.transaction_states.iter().map(|it| it.transactional_id.to_string()).collect())
            })?;
            let described = self.describe_transactions(Target::Broker(*broker), &ids)?;
            described.into_iter().filter(|it| !matches!(it, Err(error) if error.kind == ErrorKind::NotFound)).collect()
        }))
    }

    fn describe_transactions(&self, target: Target<'_>, ids: &[String]) -> AdminResult<Vec<AdminResult<Transaction>>> {
        let mut described = Vec::new();
        for ids in ids.chunks(MAX_BATCH) {
            let transactional_ids = ids.iter().map(|id| id.as_str().into()).collect();
            self.read(target, &DescribeTransactionsRequest { transactional_ids }, 0..=0, |response| {
                let topics = response.transaction_states.iter().flat_map(|it| it.topics.iter());
                self.reserve_entries(
                    topics.map(|it| (&*it.topic, it.partitions.len())),
                    3 * size_of::<TopicPartition>(),
                )?;
                described.extend(response.transaction_states.iter().map(Transaction::from_response));
                Ok(())
            })?;
        }
        Ok(described)
    }

    /// Returns the leader epoch of each partition of `__transaction_state`, or nothing if the topic does not exist.
    fn coordinator_epochs(&self) -> AdminResult<Vec<i32>> {
        let name = CoordinatorKind::Transaction.topic();
        let topic = match self.find_topics(&[name])?.remove(name).ok_or_else(omitted)? {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(Vec::new()),
            found => found?,
        };
        match topic.partitions.iter().find(|it| it.leader.is_none()) {
            None => Ok(topic.partitions.iter().map(|it| it.leader_epoch).collect()),
            Some(offline) => {
                let message =
                    format!("A transaction coordinator is offline; run `corelog explain {name}-{}`", offline.partition);
                Err(AdminError::new(ErrorKind::Unavailable, message))
            }
        }
    }

    /// Checks that the caller may describe every transactional id, since ListTransactions omits the others silently.
    ///
    /// The permission for an id follows from the ACLs that match it. It is therefore enough to try the name in each
    /// ACL, an id that extends each such name, and an id that matches no ACL.
    fn check_all_ids_are_visible(&self) -> AdminResult<()> {
        const ANY: i8 = 1;
        const TRANSACTIONAL_ID: i8 = 5;
        let request = DescribeAclsRequest {
            resource_type_filter: TRANSACTIONAL_ID,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        };
        let names = self.read(Target::Any, &request, 1..=3, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            Ok(response.resources.iter().map(|it| it.resource_name.to_string()).collect::<Vec<_>>())
        });
        let names = match names {
            Err(error) if error.code == Some(ErrorCode::SecurityDisabled) => return Ok(()),
            names => names?,
        };
        let unused = Uuid(random_bytes()?).to_string();
        let extended = names.iter().map(|name| format!("{name}{unused}"));
        let probes: Vec<String> = extended.chain(names.iter().cloned()).chain([unused.clone()]).collect();
        let results = self.describe_transactions(Target::Any, &probes)?;
        match results.into_iter().filter_map(Result::err).any(|error| error.kind == ErrorKind::Denied) {
            true => Err(AdminError::new(
                ErrorKind::Denied,
                "Permission denied: this needs Describe on every transactional id",
            )),
            false => Ok(()),
        }
    }

    /// Returns the transactions that hold back `read_committed` consumers in `partitions`, sorted by partition and
    /// offset. This needs Read on the topics that have such a transaction.
    pub(crate) fn open_transactions(
        &self,
        partitions: Vec<TopicPartition>,
    ) -> AdminResult<TransactionList<OpenTransaction>> {
        // In this order, a stable offset below the end cannot result from records that arrived in between.
        let ends = self.list_offsets(partitions, OffsetSpec::Latest)?;
        let mut errors = Results::new();
        let ends = successes(ends, &mut errors);
        let stable = successes(self.list_offsets(ends.keys().cloned(), OffsetSpec::LastStable)?, &mut errors);
        let blocked = stable.into_iter().filter(|(id, stable)| stable.offset < ends[id].offset).map(|(id, _)| id);
        let open = successes(self.open_producers(blocked)?, &mut errors);
        let mut transactions: Vec<_> = open.into_values().flatten().collect();
        transactions.iter_mut().for_each(|it| it.end_offset = ends[&it.partition].offset);
        if !transactions.is_empty() {
            self.find_owners(&mut transactions)?;
        }
        let warning = errors.iter().find_map(|(id, result)| {
            let (partitions, error) = (count(errors.len(), "partition"), result.as_ref().err()?);
            Some(format!("The open transactions of {partitions} are unknown. {id}: {error}"))
        });
        Ok(TransactionList { transactions, warnings: Vec::from_iter(warning) })
    }

    /// Returns the partitions of one topic, or of all that the caller may describe.
    pub(crate) fn partitions_to_search(&self, topic: Option<&str>) -> AdminResult<Vec<TopicPartition>> {
        let topics = topic.map_or_else(|| self.topics(), |name| Ok(vec![self.topic(name)?]))?;
        Ok(topics.iter().flat_map(|topic| topic.topic_partitions()).collect())
    }

    /// Sets the owner of each transaction, and removes those that have ended in the meantime.
    fn find_owners(&self, transactions: &mut Vec<OpenTransaction>) -> AdminResult<()> {
        let (epochs, producer_ids) =
            (self.coordinator_epochs(), BTreeSet::from_iter(transactions.iter().map(|it| it.producer_id)));
        let (mut known, mut failure) = (BTreeMap::<i64, Vec<Arc<Transaction>>>::new(), None);
        for (broker, result) in self.ask_coordinators(&[], &Vec::from_iter(producer_ids))? {
            match result {
                Ok(found) => found.into_iter().for_each(|it| known.entry(it.producer_id).or_default().push(it.into())),
                Err(error) => failure = Some(error.about(format!("Node {broker}"))),
            }
        }
        for open in transactions.iter_mut() {
            let mut candidates = known.get(&open.producer_id).into_iter().flatten();
            if let Some(owner) = candidates.find(|it| it.partitions.binary_search(&open.partition).is_ok()) {
                open.owner = Owner::Coordinator(owner.clone());
            }
        }
        let is_owned = |it: &OpenTransaction| matches!(it.owner, Owner::Coordinator(_));
        if transactions.iter().all(is_owned) {
            return Ok(());
        }
        let evidence = failure.map_or(epochs, Err).and_then(|epochs| {
            let moved =
                || AdminError::new(ErrorKind::Unavailable, "A transaction coordinator has just moved; try again");
            (self.coordinator_epochs()? == epochs).then_some(()).ok_or_else(moved)?;
            if epochs.is_empty() { Ok(()) } else { self.check_all_ids_are_visible() }
        });
        let later =
            self.open_producers(transactions.iter().filter(|it| !is_owned(it)).map(|it| it.partition.clone()))?;
        transactions.retain_mut(|open| {
            let Some(later) = later.get(&open.partition).filter(|_| !is_owned(open)) else { return true };
            open.owner = match evidence.as_ref().and(later.as_ref()) {
                Ok(_) => Owner::Hanging,
                Err(error) => Owner::Unknown(error.message.clone()),
            };
            later.as_ref().map_or(true, |later| later.iter().any(|it| it.is_same(open)))
        });
        Ok(())
    }

    /// Returns the open transactions of each partition, without their end offsets and owners.
    fn open_producers(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
    ) -> AdminResult<Results<TopicPartition, Vec<OpenTransaction>>> {
        self.per_leader(partitions, |leader, partitions| {
            let topics = TopicPartition::by_topic(partitions).map(|(name, partitions)| TopicRequest {
                name: name.into(),
                partition_indexes: partitions.iter().map(|it| it.partition).collect(),
            });
            self.read(
                Target::Broker(leader),
                &DescribeProducersRequest { topics: topics.collect() },
                0..=0,
                |response| {
                    let producers = response.topics.iter().map(|topic| {
                        (&*topic.name, topic.partitions.iter().map(|it| 1 + it.active_producers.len()).sum::<usize>())
                    });
                    self.reserve_entries(producers, 2 * size_of::<OpenTransaction>())?;
                    let mut results = Results::new();
                    for (topic, it) in
                        response.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)))
                    {
                        let id = TopicPartition::new(&*topic.name, it.partition_index);
                        let producers =
                            it.active_producers.iter().filter(|producer| producer.current_txn_start_offset >= 0);
                        let mut open = Vec::from_iter(producers.map(|producer| OpenTransaction {
                            partition: id.clone(),
                            producer_id: producer.producer_id,
                            producer_epoch: producer.producer_epoch,
                            coordinator_epoch: producer.coordinator_epoch,
                            start_offset: producer.current_txn_start_offset,
                            end_offset: -1,
                            last_timestamp_ms: Some(producer.last_timestamp).filter(|ms| *ms >= 0),
                            owner: Owner::Unknown(String::new()),
                        }));
                        open.sort_by_key(|it| it.start_offset);
                        let checked = check_resource(ApiKey::DescribeProducers, &topic.name, it.error_code, None);
                        results.insert(id, checked.map(|()| open));
                    }
                    Ok(results)
                },
            )
        })
    }

    /// Returns the open transaction of a producer in a partition, if it has one.
    pub(crate) fn open_transaction(
        &self,
        id: &TopicPartition,
        producer_id: i64,
    ) -> AdminResult<Option<OpenTransaction>> {
        self.topic(&id.topic)?.partition(id.partition)?;
        let TransactionList { transactions, warnings } = self.open_transactions(vec![id.clone()])?;
        match warnings.into_iter().next() {
            Some(warning) => Err(AdminError::new(ErrorKind::Unavailable, warning)),
            None => Ok(transactions.into_iter().find(|it| it.producer_id == producer_id)),
        }
    }

    /// Aborts `transaction` in all its partitions by fencing its producer, and waits for the markers. Returns false if
    /// it had been decided or had ended before.
    pub(crate) fn abort_transaction(&self, transaction: &Transaction) -> AdminResult<bool> {
        let id = transaction.transactional_id.as_str();
        let is_same =
            |it: &Transaction| (it.producer_id, it.started_ms) == (transaction.producer_id, transaction.started_ms);
        let (mut backoff, mut is_fenced) = (Backoff::new(self.timeout()), false);
        loop {
            let current = self.transaction(id)?;
            if !is_same(&current) || !current.is_unfinished() {
                return Ok(is_fenced && !(is_same(&current) && current.state == "CompleteCommit"));
            }
            if current.is_ongoing() {
                is_fenced = self.fence(&current)?;
            }
            if !backoff.wait() {
                let message = format!(
                    "The transaction is in the state {}, and its coordinator keeps trying to write the markers. One of \
                     its partitions is probably unavailable; run `corelog explain`",
                    current.state
                );
                return Err(AdminError::new(ErrorKind::Timeout, message));
            }
        }
    }

    /// Sends InitProducerId once. Returns true if the id still had an unfinished transaction.
    fn fence(&self, transaction: &Transaction) -> AdminResult<bool> {
        let id = transaction.transactional_id.as_str();
        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: transaction.timeout_ms,
            ..Default::default()
        };
        self.change_idempotent(Target::Coordinator(CoordinatorType::Transaction, id), &request, 1..=4, |response| {
            match response.error_code == ErrorCode::ConcurrentTransactions.code() {
                true => Ok(true),
                // Like Produce, this needs Write.
                false => check_resource(ApiKey::Produce, id, response.error_code, None).map(|()| false),
            }
        })
    }

    /// Writes an abort marker for a hanging transaction, after checking once more that it hangs. Returns false if the
    /// transaction has ended in the meantime.
    pub(crate) fn abort_hanging(&self, hanging: &OpenTransaction) -> AdminResult<bool> {
        let id = &hanging.partition;
        let Some(open) = self.open_transaction(id, hanging.producer_id)?.filter(|it| it.is_same(hanging)) else {
            return Ok(false);
        };
        open.check_is_hanging()?;
        let marker = WritableTxnMarker {
            producer_id: open.producer_id,
            producer_epoch: i16::try_from(open.producer_epoch).map_err(|_| omitted())?,
            transaction_result: false,
            topics: vec![WritableTxnMarkerTopic {
                name: id.topic.as_str().into(),
                partition_indexes: vec![id.partition],
            }],
            coordinator_epoch: open.coordinator_epoch.max(0),
            ..Default::default()
        };
        let request = WriteTxnMarkersRequest { markers: vec![marker] };
        self.change(Target::Leader(&id.topic, id.partition), &request, 1..=1, |response| {
            let mut results = response.markers.iter().flat_map(|it| &it.topics).flat_map(|it| &it.partitions);
            check_error(results.next().ok_or_else(omitted)?.error_code, None).map(|()| true)
        })
    }
}

impl OpenTransaction {
    fn is_same(&self, other: &OpenTransaction) -> bool {
        (self.producer_id, self.start_offset) == (other.producer_id, other.start_offset)
    }

    /// Returns an error unless it is safe to write a marker for this transaction.
    pub(crate) fn check_is_hanging(&self) -> AdminResult<()> {
        let reason = match &self.owner {
            Owner::Hanging => return Ok(()),
            Owner::Coordinator(it) => format!("It belongs to the transactional id {}.", it.transactional_id),
            Owner::Unknown(reason) => reason.clone(),
        };
        let message = format!("No marker was written, because the transaction is not known to hang. {reason}");
        Err(AdminError::new(ErrorKind::Conflict, message))
    }
}

/// Returns the successful results, and moves the others to `errors`.
fn successes<T>(
    results: Results<TopicPartition, T>,
    errors: &mut Results<TopicPartition, ()>,
) -> BTreeMap<TopicPartition, T> {
    let mut values = BTreeMap::new();
    for (id, result) in results {
        match result {
            Ok(value) => drop(values.insert(id, value)),
            Err(error) => drop(errors.insert(id, Err(error))),
        }
    }
    values
}
