//! `corelog client`: the connections of clients to the brokers.

use std::time::Duration;

use clap::Subcommand;
use corelog_broker::stats::report::ClientReport;

use super::args::Family;
use super::outcome::{Outcome, SUCCESS};
use super::output;
use crate::admin::node_stats::{ClientList, NodeClient};

/// The subcommands of `corelog client`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// List the client connections, highest traffic first
    ///
    /// Needs Corelog brokers, and Describe on the cluster
    List {
        /// List only the connections to this broker
        #[arg(long, value_name = "ID")]
        node: Option<i32>,
        /// List only the connections of this user
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// List only the connections whose client id contains this text
        #[arg(long, value_name = "TEXT")]
        client_id: Option<String>,
        /// Maximum number of connections to list
        #[arg(long, value_name = "COUNT", default_value_t = 100)]
        limit: usize,
    },
}

pub(super) fn run(Family { command, client }: Family<ClientCommand>) -> Outcome {
    let ClientCommand::List { node, user, client_id, limit } = command;
    let principal = user.map(|user| format!("User:{}", user.strip_prefix("User:").unwrap_or(&user)));
    let is_wanted = |it: &ClientReport| {
        principal.as_ref().is_none_or(|principal| it.principal == *principal)
            && client_id.as_deref().is_none_or(|text| it.client_id.contains(text))
    };
    let list = client.connect()?.clients(node, limit, is_wanted)?;
    list.warnings.iter().for_each(|warning| output::note(warning));
    client.print(&list, render);
    SUCCESS
}

fn render(list: &ClientList) -> String {
    let head = [
        "NODE",
        "CORE",
        "USER",
        "ADDRESS",
        "CLIENT ID",
        "LIBRARY",
        "LISTENER",
        "AGE",
        "REQUESTS",
        "IN",
        "OUT",
        "THROTTLED",
    ];
    let row = |NodeClient { node_id, connection: it }: &NodeClient| {
        [
            node_id.to_string(),
            it.core.to_string(),
            user(it).to_owned(),
            it.address.clone(),
            text_or_dash(&it.client_id),
            library(it),
            it.listener.clone(),
            output::duration(Duration::from_secs(it.age_ms / 1_000)),
            output::number(it.requests),
            output::size(it.request_bytes),
            output::size(it.response_bytes),
            output::duration(Duration::from_millis(it.throttled_ms)),
        ]
    };
    let table = output::table(head, list.clients.iter().map(row));
    match list.omitted {
        0 => table,
        omitted => {
            format!("{table}\nNot listed: {} with less traffic; see --limit.", output::count(omitted, "connection"))
        }
    }
}

pub(super) fn user(client: &ClientReport) -> &str {
    client.principal.strip_prefix("User:").unwrap_or(&client.principal)
}

pub(super) fn library(client: &ClientReport) -> String {
    text_or_dash(format!("{} {}", client.software_name, client.software_version).trim())
}

pub(super) fn text_or_dash(text: &str) -> String {
    output::or_dash(Some(text).filter(|text| !text.is_empty()))
}
