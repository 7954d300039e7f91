//! `corelog top`: a live view of the load of cores, topics and clients.
//!
//! Invariant: the view only moves the cursor and clears text, and changes no mode of the terminal. The terminal is
//! therefore in its usual state however the process ends or is suspended.

use std::io;
use std::time::Duration;

use clap::Args;
use console::Term;
use corelog_broker::stats::report::{MAX_REPORT_ROWS, NodeStatsRequest};

use super::args::ClientArgs;
use super::client::{library, text_or_dash, user};
use super::outcome::{Outcome, SUCCESS};
use super::output;
use crate::admin::clock::sleep;
use crate::admin::node_stats::{Activity, ClientActivity, CoreActivity, NodeActivity, TopicActivity};
use crate::admin::values;

/// The least number of topics and of connections that are requested from each broker. A broker selects them by its own
/// traffic, so the view needs more of them than it shows.
const MIN_REQUESTED_ROWS: usize = 200;
/// The longest time for which a broker that does not respond can freeze the live view.
const LIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags of `corelog top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Print one measurement and exit. This is the default with --json, or if the output is not a terminal
    #[arg(long)]
    once: bool,
    /// Time over which each rate is measured
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_interval)]
    interval: Duration,
    /// Show only this broker
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    /// Maximum number of topics, and of connections
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    client: ClientArgs,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let is_valid = |interval: &Duration| (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(interval);
    Some(values::duration(text)?).filter(is_valid).ok_or("expected a duration from 100ms to 1h".to_owned())
}

pub(super) fn run(TopArgs { once, interval, node, limit, mut client }: TopArgs) -> Outcome {
    let terminal = Term::buffered_stdout();
    let is_live = !once && !client.json && terminal.is_term();
    if is_live {
        client.timeout = client.timeout.min(LIVE_TIMEOUT);
    }
    let (admin, rows) = (client.connect()?, limit.clamp(MIN_REQUESTED_ROWS, MAX_REPORT_ROWS));
    let read = || admin.cluster_stats(node, NodeStatsRequest { max_topics: rows, max_clients: rows });
    let mut earlier = read()?;
    loop {
        sleep(interval);
        let mut activity = match read() {
            Ok(later) => Activity::between(&std::mem::replace(&mut earlier, later), &earlier),
            Err(error) if is_live => Activity { warnings: vec![error.message], ..Activity::default() },
            Err(error) => return Err(error.into()),
        };
        activity.topics.truncate(limit);
        activity.clients.truncate(limit);
        if !is_live {
            client.print(&activity, |activity| render(activity, usize::MAX));
            return SUCCESS;
        }
        if draw(&terminal, &activity).is_err() {
            // The terminal has been closed.
            return SUCCESS;
        }
    }
}

/// Replaces the screen's contents with one write, so that the view does not flicker.
fn draw(terminal: &Term, activity: &Activity) -> io::Result<()> {
    let (height, width) = terminal.size();
    // The last line is for the cursor, so that the screen does not scroll.
    let height = usize::from(height).saturating_sub(1);
    terminal.move_cursor_to(0, 0)?;
    terminal.clear_to_end_of_screen()?;
    for line in render(activity, height).lines().take(height) {
        terminal.write_line(&console::truncate_str(line, usize::from(width).saturating_sub(1), ""))?;
    }
    terminal.flush()
}

/// Renders the warnings and four tables. If they do not fit in `height` lines, the tables keep their busiest rows.
fn render(activity: &Activity, height: usize) -> String {
    let mut cores: Vec<_> =
        activity.nodes.iter().flat_map(|node| node.cores.iter().map(|core| (node.node_id, core))).collect();
    let wanted = [activity.nodes.len(), cores.len(), activity.topics.len(), activity.clients.len()];
    // Each table has a header, and an empty line between it and the next.
    let rows = share_rows(wanted, height.saturating_sub(activity.warnings.len() + 2 * wanted.len() - 1));
    cores.sort_by(|a, b| b.1.busy_share.unwrap_or(1.0).total_cmp(&a.1.busy_share.unwrap_or(1.0)));
    cores.truncate(rows[1]);
    cores.sort_by_key(|(node, core)| (*node, core.core));
    let tables = [
        output::table(
            ["NODE", "REQUESTS/S", "IN/S", "OUT/S", "CONNECTIONS", "PRODUCE P99", "FLUSH P99", "DISK FREE"],
            activity.nodes.iter().take(rows[0]).map(node_row),
        ),
        output::table(
            ["NODE", "CORE", "CPU", "BUSY", "LONGEST TASK", "PARTITIONS", "CONNECTIONS", "IN/S", "OUT/S", "CROSS-CORE"],
            cores.into_iter().map(|(node, core)| core_row(node, core)),
        ),
        output::table(
            ["TOPIC", "RECORDS IN/S", "IN/S", "RECORDS OUT/S", "OUT/S", "ERRORS/S", "SIZE"],
            activity.topics.iter().take(rows[2]).map(topic_row),
        ),
        output::table(
            ["CLIENT ID", "NODE", "REQUESTS/S", "IN/S", "OUT/S", "THROTTLED", "USER", "ADDRESS", "LIBRARY"],
            activity.clients.iter().take(rows[3]).map(client_row),
        ),
    ];
    activity.warnings.iter().map(|warning| output::escape(warning) + "\n").collect::<String>() + &tables.join("\n\n")
}

/// Divides `available` rows evenly among tables, of which none gets more than it wants.
fn share_rows<const N: usize>(wanted: [usize; N], available: usize) -> [usize; N] {
    let mut rows = [0; N];
    for _ in 0..available {
        match (0..N).filter(|table| rows[*table] < wanted[*table]).min_by_key(|table| rows[*table]) {
            Some(table) => rows[table] += 1,
            None => break,
        }
    }
    rows
}

fn node_row(node: &NodeActivity) -> [String; 8] {
    let sum = |select: fn(&CoreActivity) -> f64| node.cores.iter().map(select).sum::<f64>();
    [
        node.node_id.to_string(),
        rate(sum(|core| core.requests_per_s)),
        bytes(sum(|core| core.bytes_in_per_s)),
        bytes(sum(|core| core.bytes_out_per_s)),
        output::number(node.cores.iter().map(|core| core.connections).sum::<u64>()),
        output::or_dash(node.produce_p99_us.map(milliseconds)),
        output::or_dash(node.flush_p99_us.map(milliseconds)),
        percent(node.free_share),
    ]
}

fn core_row(node_id: i32, core: &CoreActivity) -> [String; 10] {
    [
        node_id.to_string(),
        if core.is_shard { core.core.to_string() } else { "meta".to_owned() },
        output::or_dash(core.cpu),
        percent(core.busy_share),
        milliseconds(core.longest_task_us),
        output::number(core.partitions),
        output::number(core.connections),
        bytes(core.bytes_in_per_s),
        bytes(core.bytes_out_per_s),
        percent(core.remote_share),
    ]
}

fn topic_row(topic: &TopicActivity) -> [String; 7] {
    [
        topic.name.clone(),
        rate(topic.records_in_per_s),
        bytes(topic.bytes_in_per_s),
        rate(topic.records_out_per_s),
        bytes(topic.bytes_out_per_s),
        rate(topic.errors_per_s),
        output::size(topic.size_bytes),
    ]
}

fn client_row(activity: &ClientActivity) -> [String; 9] {
    let connection = &activity.client.connection;
    [
        text_or_dash(&connection.client_id),
        activity.client.node_id.to_string(),
        rate(activity.requests_per_s),
        bytes(activity.bytes_in_per_s),
        bytes(activity.bytes_out_per_s),
        percent(Some(activity.throttled_share)),
        user(connection).to_owned(),
        connection.address.clone(),
        library(connection),
    ]
}

/// Formats a rate. A small one keeps a decimal, so that rare events do not show as 0.
fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 9.95 {
        format!("{per_second:.1}")
    } else {
        output::number(per_second.round() as u64)
    }
}

fn bytes(per_second: f64) -> String {
    output::size(per_second.round() as u64)
}

fn percent(share: Option<f64>) -> String {
    output::or_dash(share.map(|share| format!("{:.0}%", share * 100.0)))
}

fn milliseconds(us: u64) -> String {
    format!("{:.*} ms", usize::from(us < 10_000), us as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_screen_shows_every_table() {
        let topics = (0..50).map(|n| TopicActivity { name: format!("t{n}"), ..TopicActivity::default() }).collect();
        let activity = Activity { topics, warnings: vec!["one\x1b[2J\ntwo".to_owned()], ..Activity::default() };
        let text = render(&activity, 20);
        assert_eq!(text.lines().count(), 20, "{text}");
        assert!(text.lines().last().unwrap().starts_with("CLIENT ID") && !text.contains('\x1b'), "{text}");
        assert_eq!(share_rows([3, 40, 0, 40], 12), [3, 5, 0, 4]);
    }
}
