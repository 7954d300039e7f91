//! `corelog top`: a live view of the load of cores, topics and clients.

use std::io;
use std::time::Duration;

use clap::Args;
use console::Term;
use corelog_broker::stats::report::{MAX_REPORT_ROWS, NodeStatsRequest};

use super::args::ClientArgs;
use super::client::{library, text_or_dash, user};
use super::interrupt::Interrupt;
use super::keyboard::Keyboard;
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
/// The most columns of a name in the first column of a table that is too wide.
const MAX_NAME_COLUMNS: usize = 24;
/// The bars for the load of a core, from idle to saturated.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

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
    let read =
        || admin.cluster_stats(node, NodeStatsRequest { max_topics: rows, max_clients: rows, with_cpu_times: false });
    let mut earlier = read()?;
    let mut keyboard = is_live.then(|| Keyboard::new(Interrupt::catch()));
    loop {
        match keyboard.as_mut().map(|keyboard| keyboard.wait_unless_quit(interval)) {
            None => sleep(interval),
            Some(true) => {}
            Some(false) => return SUCCESS,
        }
        let mut activity = match read().map(|later| admin.with_slow_brokers(later)) {
            Ok(later) => Activity::between(&std::mem::replace(&mut earlier, later), &earlier),
            Err(error) if is_live => Activity { warnings: vec![error.message], ..Activity::default() },
            Err(error) => return Err(error.into()),
        };
        activity.topics.truncate(limit);
        activity.clients.truncate(limit);
        if !is_live {
            client.print(&activity, |activity| render(activity, usize::MAX, usize::MAX));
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
    let width = usize::from(width).saturating_sub(1);
    for line in render(activity, height, width).lines().take(height) {
        terminal.write_line(&console::truncate_str(line, width, "…"))?;
    }
    terminal.flush()
}

/// Renders the warnings and four tables. If they do not fit in `height` lines, the tables keep their busiest rows, and
/// bars show all cores. If they do not fit in `width` columns, the tables lose their last columns.
fn render(activity: &Activity, height: usize, width: usize) -> String {
    let mut cores: Vec<_> =
        activity.nodes.iter().flat_map(|node| node.cores.iter().map(|core| (node.node_id, core))).collect();
    let wanted = [activity.nodes.len(), cores.len(), activity.topics.len(), activity.clients.len()];
    // Each table has a header, and a line between it and the next.
    let available = height.saturating_sub(activity.warnings.len() + 2 * wanted.len() - 1);
    let mut bars = Vec::new();
    let mut rows = share_rows(wanted, available);
    if rows != wanted {
        if rows[1] < wanted[1] {
            bars.extend(activity.nodes.iter().flat_map(|node| core_bars(node, width)).take(available / 3));
        }
        // The last table may need a line for its omitted rows too.
        rows = share_rows(wanted, available.saturating_sub(bars.len() + usize::from(wanted[3] > 0)));
    }
    cores.sort_by(|a, b| b.1.busy_share.unwrap_or(1.0).total_cmp(&a.1.busy_share.unwrap_or(1.0)));
    cores.truncate(rows[1]);
    cores.sort_by_key(|(node, core)| (*node, core.core));
    let tables = [
        table_within(
            width,
            ["NODE", "REQUESTS/S", "IN/S", "OUT/S", "CONNECTIONS", "PRODUCE P99", "FLUSH P99", "DISK FREE"],
            activity.nodes.iter().take(rows[0]).map(node_row),
        ),
        table_within(
            width,
            ["NODE", "CORE", "CPU", "BUSY", "LONGEST TASK", "PARTITIONS", "CONNECTIONS", "IN/S", "OUT/S", "CROSS-CORE"],
            cores.into_iter().map(|(node, core)| core_row(node, core)),
        ),
        table_within(
            width,
            ["TOPIC", "RECORDS IN/S", "IN/S", "RECORDS OUT/S", "OUT/S", "ERRORS/S", "SIZE"],
            activity.topics.iter().take(rows[2]).map(topic_row),
        ),
        table_within(
            width,
            ["CLIENT ID", "NODE", "REQUESTS/S", "IN/S", "OUT/S", "THROTTLED", "USER", "ADDRESS", "LIBRARY"],
            activity.clients.iter().take(rows[3]).map(client_row),
        ),
    ];
    let mut lines = Vec::from_iter(activity.warnings.iter().map(|warning| output::escape(warning)));
    for (index, (table, noun)) in
        tables.into_iter().zip(["more node", "less busy core", "more topic", "more connection"]).enumerate()
    {
        lines.push(table);
        let omitted = wanted[index] - rows[index];
        lines.extend(bars.iter().filter(|_| index == 1).cloned());
        lines.push(if omitted > 0 { format!("({})", output::count(omitted, noun)) } else { String::new() });
    }
    lines.join("\n").trim_end().to_owned()
}

/// Returns lines with one bar for each core of `node`.
fn core_bars(node: &NodeActivity, width: usize) -> Vec<String> {
    let bar = |core: &CoreActivity| core.busy_share.map_or('?', |busy| BARS[((busy * 8.0) as usize).min(7)]);
    let label = format!("{:<4}  busy  ", node.node_id);
    let lines = node.cores.chunks(width.saturating_sub(label.len()).max(1));
    lines.map(|cores| format!("{label}{}", String::from_iter(cores.iter().map(bar)))).collect()
}

/// Returns a table with as many of its first columns as fit in `width`, so that no number is cut.
fn table_within<const N: usize>(width: usize, head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut rows = Vec::from_iter(rows);
    let fits = |table: &String| table.lines().all(|line| console::measure_text_width(line) <= width);
    let table = |rows: &[[String; N]], columns| {
        output::table(head[..columns].to_vec(), rows.iter().map(|row| row[..columns].to_vec()))
    };
    if !fits(&table(&rows, N)) {
        rows.iter_mut()
            .for_each(|row| row[0] = console::truncate_str(&output::escape(&row[0]), MAX_NAME_COLUMNS, "…").into());
    }
    (2..=N).rev().map(|columns| table(&rows, columns)).find(fits).unwrap_or_else(|| table(&rows, 1))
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
        match core {
            _ if core.is_shard => core.core.to_string(),
            _ if core.is_network => format!("{} net", core.core),
            _ => "meta".to_owned(),
        },
        core.cpu.map_or("any".to_owned(), |cpu| cpu.to_string()),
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
    let sum = |text: String| output::at_least(text, topic.is_rate_partial);
    [
        topic.name.clone(),
        sum(rate(topic.records_in_per_s)),
        sum(bytes(topic.bytes_in_per_s)),
        sum(rate(topic.records_out_per_s)),
        sum(bytes(topic.bytes_out_per_s)),
        sum(rate(topic.errors_per_s)),
        output::at_least(output::size(topic.size_bytes), topic.is_size_partial),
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
    output::or_dash(share.map(units::percent))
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
        let text = render(&activity, 20, 200);
        assert_eq!(text.lines().count(), 20, "{text}");
        assert!(text.lines().last().unwrap().starts_with("CLIENT ID") && !text.contains('\x1b'), "{text}");
        assert_eq!(share_rows([3, 40, 0, 40], 12), [3, 5, 0, 4]);
    }

    #[test]
    fn sixty_four_shards_are_readable_at_80_by_24() {
        let core = |core: usize| CoreActivity {
            core,
            cpu: Some(core),
            is_shard: core < 64,
            is_network: false,
            busy_share: Some(if core == 40 { 0.97 } else { 0.3 }),
            longest_task_us: 12_000,
            partitions: 1_234,
            connections: 56,
            requests_per_s: 12_345.0,
            bytes_in_per_s: 123e6,
            bytes_out_per_s: 456e6,
            remote_share: Some(0.98),
        };
        let node = |node_id| NodeActivity {
            node_id,
            interval_ms: 2_000,
            produce_p99_us: Some(15_000),
            flush_p99_us: Some(700),
            free_share: Some(0.5),
            cores: (0..65).map(core).collect(),
        };
        let topics =
            (0..20).map(|n| TopicActivity { name: format!("{n}").repeat(60), ..TopicActivity::default() }).collect();
        let activity = Activity { nodes: (1..=3).map(node).collect(), topics, ..Activity::default() };
        let text = render(&activity, 23, 79);
        assert!(text.lines().count() <= 23 && text.lines().all(|line| line.chars().count() <= 79), "{text}");
        let bars = format!("busy  {}█{}\n", "▃".repeat(40), "▃".repeat(24));
        assert_eq!((text.matches(&bars).count(), text.matches(" 97% ").count()), (3, 3), "{text}");
        assert!(text.contains(" less busy cores)") && text.contains(" more topics)"), "{text}");
        let whole = render(&activity, usize::MAX, usize::MAX);
        let mut words = text.lines().filter(|line| !line.contains(['(', '▃'])).flat_map(str::split_whitespace);
        assert!(words.all(|word| word.ends_with('…') || whole.split_whitespace().any(|it| it == word)), "{text}");
    }
}
