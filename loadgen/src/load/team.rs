//! Lets the processes of one sweep exchange messages, through a topic with one partition on the cluster under test.
//!
//! The processes take *turns*: each writes one message, and reads until it has that of every member. All get the same
//! messages in the same order, so all make the same decisions, and no process leads.
//!
//! Invariant: a process writes its next message only after it has read a whole turn. The turns thus do not mix in the
//! log, except for the repeats that retries leave.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use bytes::Bytes;
use engine_client::admin::{CreatedTopic, TopicSettings, create_topic};
use engine_client::connection::Connection;
use engine_client::error::{check, check_with_message, code_of, is_retriable, retriable, within};
use engine_client::metadata::Topic;
use engine_client::{Client, metadata};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::protocol::{ErrorCode, Records};
use wire::record::{BatchBuilder, Scratch, batches};

use super::{CHECK_INTERVAL, lock};
use crate::failure::Cause;

/// A message holds the result of a step, whose size grows with its duration and with the brokers' cores.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
const FETCH_WAIT_MS: i32 = 500;
/// A turn may last this many times `--timeout`, because another process may wait for each of its own steps that long.
const TURN_TIMEOUT_FACTOR: u32 = 4;
/// How long a process that leaves waits for the others. The topic counts as deleted if it is unknown for this long.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The error of a turn that another process will not complete.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Departure {
    /// A sentence.
    pub(crate) reason: String,
    pub(crate) is_failure: bool,
}

impl fmt::Display for Departure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Another process has ended the sweep. {}", self.reason)
    }
}

impl std::error::Error for Departure {}

#[derive(Serialize, Deserialize)]
struct Message {
    sender: u64,
    body: Body,
}

#[derive(Serialize, Deserialize)]
enum Body {
    Turn(u64, Value),
    Left(Departure),
}

#[derive(Clone, Default)]
struct Position {
    turn: u64,
    /// The offset after the previous turn.
    offset: i64,
    /// The senders of the first turn. Empty until it is complete.
    members: BTreeSet<u64>,
}

/// One process's access to the others.
pub(crate) struct Team {
    topic: String,
    size: usize,
    id: u64,
    position: Mutex<Position>,
    /// The topic, if this process has created it and must delete it.
    created: Mutex<Option<CreatedTopic>>,
}

impl Team {
    /// Creates the topic, unless another of the `size` processes has. The caller must end with [`Team::leave`].
    pub(crate) async fn open(client: &Client, topic: String, replication_factor: i16, size: usize) -> Result<Team> {
        let configs = [("max.message.bytes", MAX_MESSAGE_BYTES.to_string()), ("cleanup.policy", "delete".to_owned())];
        let configs = configs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let settings = TopicSettings { partitions: 1, replication_factor, configs };
        let created = create_topic(client, &topic, &settings).await?.into();
        Ok(Team { topic, size, id: client.io.random_u64(), position: Mutex::default(), created })
    }

    /// Takes a turn, and returns the value of every member.
    ///
    /// # Errors
    /// A [`Departure`] if a member has left. Another error if one stays silent.
    pub(crate) async fn exchange(&self, client: &Client, value: Value) -> Result<Vec<Value>> {
        self.exchange_within(client, value, client.cluster.timeout * TURN_TIMEOUT_FACTOR).await
    }

    /// Like [`Team::exchange`], with another timeout.
    pub(crate) async fn exchange_within(&self, client: &Client, value: Value, timeout: Duration) -> Result<Vec<Value>> {
        let deadline = client.io.now() + timeout;
        let mut position = lock(&self.position).clone();
        self.write(client, Body::Turn(position.turn, value)).await?;
        let mut values = BTreeMap::new();
        let mut connection = None;
        while values.len() < self.size {
            ensure!(
                client.io.now() < deadline,
                Cause::OtherProcess.with(format!(
                    "only {} of {} processes reported within {} s; {}",
                    values.len(),
                    self.size,
                    timeout.as_secs(),
                    match position.turn {
                        0 => "all need the same --start-at, --prefix and cluster".to_owned(),
                        _ => format!("if one was killed, delete the topic {} and that process's topics", self.topic),
                    }
                ))
            );
            for (offset, Message { sender, body }) in self.read(client, &mut connection, &position).await? {
                if values.len() == self.size {
                    break;
                }
                position.offset = offset + 1;
                match body {
                    _ if position.turn > 0 && !position.members.contains(&sender) => {}
                    Body::Turn(turn, value) if turn == position.turn => drop(values.insert(sender, value)),
                    Body::Turn(..) => {}
                    Body::Left(departure) => return Err(departure.into()),
                }
            }
        }
        ensure!(
            values.contains_key(&self.id),
            "{} other processes have joined this sweep; check --split, and restart all with a new --start-at",
            self.size
        );
        position.turn += 1;
        position.members = values.keys().copied().collect();
        *lock(&self.position) = position;
        Ok(values.into_values().collect())
    }

    /// Ends the sweep of the other processes, and deletes the topic if this process has created it.
    pub(crate) async fn leave(&self, client: &Client, departure: Departure) -> Result<()> {
        let created = lock(&self.created).take();
        let announce = async {
            self.write(client, Body::Left(departure)).await?;
            let mut position = lock(&self.position).clone();
            let mut left = BTreeSet::new();
            let mut connection = None;
            // The others may still read the last turn.
            while created.is_some() && left.len() < self.size {
                for (offset, message) in self.read(client, &mut connection, &position).await? {
                    position.offset = offset + 1;
                    left.extend(matches!(message.body, Body::Left(_)).then_some(message.sender));
                }
            }
            Ok(())
        };
        // Without the message, the others end when they find the topic deleted, or after their timeout.
        drop(within(&client.io, LEAVE_TIMEOUT, announce).await);
        let Some(created) = created else { return Ok(()) };
        created.delete(client).await.with_context(|| format!("cannot delete topic {}", self.topic))
    }

    async fn write(&self, client: &Client, body: Body) -> Result<()> {
        let mut batch = BatchBuilder::new();
        let value = serde_json::to_vec(&Message { sender: self.id, body })?;
        batch.append(client.io.wall_clock_ms(), None, Some(&value), &[]);
        let batch = Bytes::from(batch.finish());
        let send = async |connection: &mut Connection, topic: &Topic| {
            let partition_data = [PartitionProduceData { index: 0, records: Some(batch.clone().into()) }].into();
            let data = TopicProduceData { name: topic.name.as_str().into(), topic_id: topic.id, partition_data };
            let timeout_ms = client.cluster.timeout.as_millis().try_into().unwrap_or(i32::MAX);
            let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms, topic_data: [data].into() };
            let written = connection.call(&request, |response| {
                let result = response.responses.first().and_then(|topic| topic.partition_responses.first());
                let result = result.context("the Produce response is empty")?;
                check_with_message(result.error_code, result.error_message.as_deref())
            });
            written.await
        };
        self.at_leader(client, &mut None, send).await
    }

    /// Returns the next messages with their offsets, or none after a short wait.
    async fn read(
        &self,
        client: &Client,
        connection: &mut Option<(Connection, Topic)>,
        &Position { offset: fetch_offset, .. }: &Position,
    ) -> Result<Vec<(i64, Message)>> {
        let fetch = async |connection: &mut Connection, topic: &Topic| {
            let max_bytes = MAX_MESSAGE_BYTES as i32;
            let partitions =
                vec![FetchPartition { fetch_offset, partition_max_bytes: max_bytes, ..Default::default() }];
            let topics = vec![FetchTopic { topic: topic.name.as_str().into(), topic_id: topic.id, partitions }];
            let request =
                FetchRequest { max_wait_ms: FETCH_WAIT_MS, min_bytes: 1, max_bytes, topics, ..Default::default() };
            let fetched = connection.call(&request, |response| {
                check(response.error_code)?;
                let Some(data) = response.responses.first().and_then(|topic| topic.partitions.first()) else {
                    return Ok(Vec::new());
                };
                check(data.error_code)?;
                match &data.records {
                    Some(Records::Borrowed(records)) => parse(records),
                    _ => Ok(Vec::new()),
                }
            });
            fetched.await
        };
        self.at_leader(client, connection, fetch).await
    }

    /// Makes a request to the topic's leader, and repeats it after retriable errors. `open` keeps the connection.
    async fn at_leader<T>(
        &self,
        client: &Client,
        open: &mut Option<(Connection, Topic)>,
        request: impl AsyncFn(&mut Connection, &Topic) -> Result<T>,
    ) -> Result<T> {
        let began = client.io.now();
        loop {
            let attempt = async {
                let (mut connection, topic) = match open.take() {
                    Some(open) => open,
                    None => self.connect(client).await?,
                };
                let value = request(&mut connection, &topic).await?;
                *open = Some((connection, topic));
                Ok::<_, Error>(value)
            };
            let error = match attempt.await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let waited = client.io.now().since(began);
            if code_of(&error) == Some(ErrorCode::UnknownTopicOrPartition) && waited >= LEAVE_TIMEOUT {
                return Err(Departure { reason: "Its output has the reason.".into(), is_failure: true }.into());
            }
            if !is_retriable(&error) || waited >= client.cluster.timeout {
                return Err(error.context(format!("cannot reach the other processes through topic {}", self.topic)));
            }
            client.io.sleep(CHECK_INTERVAL).await;
        }
    }

    async fn connect(&self, client: &Client) -> Result<(Connection, Topic)> {
        let mut found = metadata::fetch(client, std::slice::from_ref(&self.topic)).await?;
        let topic = found.topics.pop().context("the Metadata response is empty")?;
        let leader = topic.leader(0).ok_or_else(|| retriable("the partition has no leader"))?;
        Ok((client.connect(leader).await?, topic))
    }
}

/// Each batch holds one message.
fn parse(records: &[u8]) -> Result<Vec<(i64, Message)>> {
    let mut messages = Vec::new();
    let mut scratch = Scratch::new();
    let mut plain = Vec::new();
    for batch in batches(records).map_while(Result::ok) {
        let record =
            batch.records(&mut scratch, &mut plain, MAX_MESSAGE_BYTES)?.next().context("a batch is empty")??;
        let message = serde_json::from_slice(record.value.unwrap_or_default());
        messages.push((batch.last_offset(), message.context("a message is not from this release of loadgen")?));
    }
    Ok(messages)
}
