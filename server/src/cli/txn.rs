//! The `corelog txn` commands.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::args::{ClientArgs, ConfirmArgs, Family};
use super::outcome::{Outcome, SUCCESS, health};
use super::output::{self, count, duration, number, or_dash, table, timestamp};
use crate::admin::transactions::{OpenTransaction, Owner, Transaction};
use crate::admin::values;
use crate::admin::{AdminClient, TopicPartition};

/// The most partitions that a row or a question names.
const MAX_NAMED_PARTITIONS: usize = 3;

/// The subcommands of `corelog txn`.
#[derive(Debug, Subcommand)]
pub enum TxnCommand {
    /// List the open transactions, or search the partitions for hanging ones
    List {
        /// Also list the transactional ids without an open transaction
        #[arg(long, conflicts_with = "hanging")]
        all: bool,
        /// Search for transactions that no coordinator will end. Exits with status 3 if there are any
        #[arg(long)]
        hanging: bool,
        /// Search only this topic
        #[arg(long, requires = "hanging")]
        topic: Option<String>,
    },
    /// Abort a transaction, so that read_committed consumers can continue
    ///
    /// A transaction that its coordinator knows is aborted in all its partitions, and its producer is fenced. Only a
    /// hanging transaction gets an abort marker written directly to the partition
    Abort(AbortArgs),
}

/// The arguments of `corelog txn abort`.
#[derive(Debug, Args)]
pub struct AbortArgs {
    /// The transactional id
    #[arg(required_unless_present = "partition", conflicts_with = "partition", value_name = "TRANSACTIONAL_ID")]
    id: Option<String>,
    /// The partition in which the transaction is open, such as orders-3
    #[arg(long, value_name = "TOPIC-N", requires = "producer_id", value_parser = values::partition)]
    partition: Option<TopicPartition>,
    /// The id of the transaction's producer
    #[arg(long, value_name = "ID", requires = "partition")]
    producer_id: Option<i64>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) fn run(Family { command, client }: Family<TxnCommand>) -> Outcome {
    let admin = client.connect()?;
    match command {
        TxnCommand::List { hanging: true, topic, .. } => list_hanging(&client, &admin, topic.as_deref()),
        TxnCommand::List { all, .. } => list(&client, &admin, all),
        TxnCommand::Abort(AbortArgs { id: Some(id), confirm, .. }) => {
            abort(&client, &admin, &admin.transaction(&id)?, confirm)
        }
        TxnCommand::Abort(AbortArgs { partition, producer_id, confirm, .. }) => {
            let (partition, producer_id) = partition.zip(producer_id).expect("clap requires both flags");
            abort_in(&client, &admin, &partition, producer_id, confirm)
        }
    }
}

fn list(client: &ClientArgs, admin: &AdminClient, all: bool) -> Outcome {
    let list = admin.transactions(all)?;
    client.print(&list, |list| {
        let rows = list.transactions.iter().map(|it| {
            [
                it.transactional_id.clone(),
                it.state.clone(),
                it.producer_id.to_string(),
                it.producer_epoch.to_string(),
                or_dash(it.age_ms.map(|ms| duration(Duration::from_millis(ms)))),
                duration(Duration::from_millis(it.timeout_ms.max(0) as u64)),
                name_partitions(&it.partitions),
            ]
        });
        match list.transactions.is_empty() {
            true if all => "There are no transactional ids.".to_owned(),
            true => "No transaction is open.".to_owned(),
            false => table(["TRANSACTIONAL ID", "STATE", "PRODUCER", "EPOCH", "AGE", "TIMEOUT", "PARTITIONS"], rows),
        }
    });
    list.warnings.iter().for_each(|warning| output::note(warning));
    SUCCESS
}

fn name_partitions(partitions: &[TopicPartition]) -> String {
    let named = output::list(partitions.iter().take(MAX_NAMED_PARTITIONS));
    match partitions.len().saturating_sub(MAX_NAMED_PARTITIONS) {
        0 => named,
        more => format!("{named} and {} more", number(more)),
    }
}

fn list_hanging(client: &ClientArgs, admin: &AdminClient, topic: Option<&str>) -> Outcome {
    let partitions = admin.partitions_to_search(topic)?;
    let searched = count(partitions.len(), "partition");
    let mut list = admin.open_transactions(partitions)?;
    let mut undecided = list.transactions.iter().filter_map(|it| match &it.owner {
        Owner::Unknown(reason) => {
            Some(format!("The transaction of producer {} in {} may hang. {reason}", it.producer_id, it.partition))
        }
        _ => None,
    });
    list.warnings.extend(undecided.next());
    list.transactions.retain(|it| it.owner == Owner::Hanging);
    client.print(&list, |list| {
        let row = |it: &OpenTransaction| {
            [
                it.partition.to_string(),
                it.producer_id.to_string(),
                it.producer_epoch.to_string(),
                number(it.start_offset),
                number(it.end_offset - it.start_offset),
                or_dash(it.last_timestamp_ms.map(timestamp)),
            ]
        };
        match list.transactions.is_empty() {
            true if list.warnings.is_empty() => {
                format!("No transaction hangs in the {searched} that you may describe.")
            }
            true => String::new(),
            false => {
                let head = ["PARTITION", "PRODUCER", "EPOCH", "FIRST OFFSET", "BLOCKED", "LAST RECORD"];
                let remedy = "Abort each with `corelog txn abort --partition PARTITION --producer-id PRODUCER`.\n\
                              That discards its records. Save them first if its producer may have committed it.";
                format!("{}\n\n{remedy}", table(head, list.transactions.iter().map(row)))
            }
        }
    });
    if list.transactions.is_empty() && !list.warnings.is_empty() {
        return Err(format!("The search is incomplete. {}", list.warnings.join(" ")).into());
    }
    list.warnings.iter().for_each(|warning| output::note(warning));
    health(list.transactions.is_empty())
}

fn abort(client: &ClientArgs, admin: &AdminClient, transaction: &Transaction, confirm: ConfirmArgs) -> Outcome {
    let (id, state) = (output::escape(&transaction.transactional_id), &transaction.state);
    let effect = format!("the transaction of {id} in {}", count(transaction.partitions.len(), "partition"));
    let question = format!("Abort {effect} and fence its producer?");
    let (is_aborted, text) = match transaction.is_ongoing() {
        false => (false, format!("{id} has no transaction that can be aborted; its state is {state}.")),
        true if !confirm.confirm(&question)? => (false, format!("Would abort {effect} and fence its producer.")),
        true if admin.abort_transaction(transaction)? => (true, format!("Aborted {effect}, and fenced its producer.")),
        true => (false, format!("The transaction of {id} has ended in the meantime.")),
    };
    let result = json!({ "aborted": is_aborted, "dry_run": confirm.dry_run, "transaction": transaction });
    client.print(&result, |_| text);
    SUCCESS
}

fn abort_in(
    client: &ClientArgs,
    admin: &AdminClient,
    id: &TopicPartition,
    producer_id: i64,
    confirm: ConfirmArgs,
) -> Outcome {
    let open = admin.open_transaction(id, producer_id)?;
    let effect = format!("the hanging transaction of producer {producer_id} in {id}");
    let (is_aborted, text) = match &open {
        None => (false, format!("Producer {producer_id} has no open transaction in {id}.")),
        Some(OpenTransaction { owner: Owner::Coordinator(transaction), .. }) => {
            return abort(client, admin, transaction, confirm);
        }
        Some(open) => {
            open.check_is_hanging()?;
            let question =
                format!("Abort {effect}? Its records from offset {} on are discarded.", number(open.start_offset));
            match confirm.confirm(&question)? {
                false => (false, format!("Would abort {effect}.")),
                true if admin.abort_hanging(open)? => (true, format!("Aborted {effect}.")),
                true => (false, "The transaction has ended in the meantime.".to_owned()),
            }
        }
    };
    client.print(&json!({ "aborted": is_aborted, "dry_run": confirm.dry_run, "transaction": open }), |_| text);
    SUCCESS
}
