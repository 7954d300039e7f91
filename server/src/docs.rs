//! Generates the reference pages in `server/docs`, and fails when a committed page is stale.

use std::path::Path;

use clap::{Arg, Command, CommandFactory};
use corelog_broker::apis::{self, Api};
use engine_metadata::metadata::brokers::EndpointType;
use engine_metadata::metadata::configs::{config_docs, reference};

use crate::cli::Cli;

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test -p corelog --lib docs";

const CONFIGURATION_INTRO: &str = "\
Corelog has [flags](#commands-and-flags) for the process, and settings with Kafka's names for
[brokers](#broker-settings), [topics](#topic-settings) and [groups](#group-settings).
Some Kafka settings are [accepted but ignored](#ignored-settings).

`--config FILE` reads TOML, or Kafka's format if the name ends in `.properties`. The file can hold broker settings and
every `serve` flag except `--config`, `--check-config`, `--kafka-image`, `--set` and `--accept-loss`, written without
the leading dashes. A broker setting can refer to a [config provider](compatibility.md#config-providers), as in
`${env:NAME}`. Sizes in flags take the suffixes `KiB`, `MiB`, `GiB` and `TiB`.

Every `serve` flag except `--check-config` can also be an environment variable, such as `CORELOG_DATA_DIR` for
`--data-dir`. **Flags override variables, and variables override the file.** An empty variable counts as unset. Separate
repeated values with commas, and write `true` or `false` for a flag without a value. `CORELOG_SET` takes one
`KEY=VALUE` per line and, unlike `--set`, accepts secrets. `CORELOG_LOG` is short for `CORELOG_LOG_LEVEL`. Commands that
contact a cluster also take the [connection flags and variables](cli.md#connect-to-a-cluster), which are not listed
here. A node refuses an unknown `CORELOG_*` variable that looks like a setting for security, membership or storage.

A dynamic setting can be changed without a restart, for example with `kafka-configs.sh`. Key stores and trust stores
are changed per listener, with the prefix `listener.name.NAME.`. Precedence, from highest to lowest: topic or group
override, dynamic per-broker value, dynamic cluster-level value, static value (`--set` or the file), default.
";

const IGNORED_INTRO: &str = "
## Ignored settings

Corelog accepts the settings below because tools set them, but they have no effect.
Under `listener.name.NAME.`, only connection limits, TLS and SASL settings take effect. Dynamic broker settings
with custom names (for Kafka plugins) are stored, reported as sensitive, and ignored.

A node warns about each ignored broker setting, whether it is static or dynamic. `corelog cluster config set`,
`corelog topic` and `corelog apply` print a note when they set an ignored setting. See also
[Settings without effect](security.md#settings-without-effect).

In a `.properties` file, unknown settings are listed in the warning too. A name that resembles none of Kafka's appears
only as a line number, because it may be part of a secret. The node refuses to start if ignoring a setting could weaken
security or start a separate cluster. With `--set` and TOML, an unknown name is an error.
";

const METRICS_INTRO: &str = "\
Each node serves these metrics in the Prometheus text format at `/metrics` on the address given by `--http`.
Values are summed over all cores unless they have a `core` label. Counters by API or error appear after their first
event. Each histogram has the usual `_bucket`, `_sum` and `_count` series. The metrics `corelog_mirror_*` exist
only while the cluster has a [mirror](monitoring.md#mirrors). An [unknown value](monitoring.md#unknown-values) is
absent. A metric that *needs current metadata* is absent while `corelog_metadata_current` is 0.
";

fn table_row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|").replace('\n', " ")).collect();
    format!("| {} |\n", cells.join(" | "))
}

fn table_header(names: &[&str]) -> String {
    format!("\n{}{}|\n", table_row(names), "|---".repeat(names.len()))
}

fn code_list<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    items.into_iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
}

fn flag_row(arg: &Arg) -> String {
    let mut usage = Vec::from_iter(arg.get_short().map(|short| format!("-{short},")));
    usage.extend(arg.get_long().map(|long| format!("--{long}")));
    if arg.get_action().takes_values() {
        usage.extend(arg.get_value_names().into_iter().flatten().map(ToString::to_string));
    }
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    // Flags that can also come from the file state their default in the help text, not through clap.
    let (help, default) = match help.strip_suffix(']').and_then(|help| help.rsplit_once("[default: ")) {
        Some((help, default)) => (help.trim_end(), default.to_owned()),
        None => (help.as_str(), arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect()),
    };
    table_row(&[&format!("`{}`", usage.join(" ")), &default, help])
}

fn command_sections(path: &str, command: &Command) -> String {
    let subcommands: String =
        command.get_subcommands().map(|it| command_sections(&format!("{path} {}", it.get_name()), it)).collect();
    // Without a subcommand, `corelog` is the same as `corelog serve`.
    if command.is_subcommand_required_set() || path == "corelog" {
        return subcommands;
    }
    let about = command.get_long_about().or(command.get_about()).expect("every command has help").to_string();
    let header = table_header(&["Argument", "Default", "Description"]);
    let rows: String =
        command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_global_set()).map(flag_row).collect();
    let table = if rows.is_empty() { rows } else { header + &rows };
    format!("\n### `{path}`\n\n{}.\n{table}{subcommands}", about.trim_end_matches('.'))
}

fn setting_row(config: &reference::ConfigReference) -> String {
    let default = match config.default {
        None => "none".to_owned(),
        Some("") => "empty".to_owned(),
        Some(_) if config.name.ends_with(".min.isr") => "as `min.insync.replicas`".to_owned(),
        Some(_) if config.name == "min.insync.replicas" => "`1` or `2`".to_owned(),
        Some(value) if config.name == "replica.lag.time.max.ms" => {
            format!(
                "`{}` in a cluster, otherwise `{value}`",
                engine_replication::replication::ReplicationTimeouts::default().lag.as_millis()
            )
        }
        Some(value) => format!("`{value}`"),
    };
    let mut description = config_docs::documentation(config.name).expect("every config has a description").into_owned();
    description.extend(config.inherits.map(|name| format!(" The default comes from the broker setting `{name}`.")));
    table_row(&[&code_list([config.name]), &config.type_name.to_lowercase(), &default, config.dynamic, &description])
}

fn configuration_page() -> String {
    let mut page =
        format!("{CONFIGURATION_INTRO}\n## Commands and flags\n{}", command_sections("corelog", &Cli::command()));
    let mut ignored_section = IGNORED_INTRO.to_owned();
    for (resource, configs) in reference::by_resource() {
        let (effective, ignored): (Vec<_>, Vec<_>) =
            configs.iter().partition(|config| config_docs::has_effect(config.name));
        if !effective.is_empty() {
            page += &format!("\n## {resource} settings\n");
            page += &table_header(&["Name", "Type", "Default", "Dynamic", "Description"]);
            page.extend(effective.into_iter().map(setting_row));
        }
        if !ignored.is_empty() {
            ignored_section += &format!("\n**{resource}:** {}\n", code_list(ignored.iter().map(|config| config.name)));
        }
    }
    page + &ignored_section
}

fn metrics_page() -> String {
    let mut page = METRICS_INTRO.to_owned() + &table_header(&["Name", "Type", "Labels", "Description"]);
    for family in corelog_broker::metrics::example().split("# HELP ").skip(1) {
        let lines: Vec<&str> = family.lines().collect();
        assert!(lines.len() > 2, "the example metrics output has no sample for this metric: {family}");
        let (name, help) = lines[0].split_once(' ').expect("a metric's HELP line contains its name and description");
        let (_, kind) = lines[1].rsplit_once(' ').expect("a metric's TYPE line ends with its type");
        page += &table_row(&[&code_list([name]), kind, &labels(&lines[2..]), help]);
    }
    page
}

/// Formats the list of a metric's labels for the generated documentation. `samples` are the metric's lines of
/// Prometheus output. If a label has several values in them, those values are listed too.
fn labels(samples: &[&str]) -> String {
    let mut labels = std::collections::BTreeMap::<&str, Vec<&str>>::new();
    let pairs = samples.iter().filter_map(|sample| sample.split(['{', '}']).nth(1)).flat_map(|list| list.split(','));
    for (key, value) in pairs.filter_map(|pair| pair.split_once('=')).filter(|(key, _)| *key != "le") {
        let (values, value) = (labels.entry(key).or_default(), value.trim_matches('"'));
        if !values.contains(&value) {
            values.push(value);
        }
    }
    let describe = |(key, values): (&str, Vec<&str>)| match values.len() {
        1 => format!("`{key}`"),
        _ => format!("`{key}`: {}", code_list(values)),
    };
    labels.into_iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn api_table() -> String {
    let rows = apis::served().map(|key| {
        let (min, max) = key.versions().into_inner();
        let versions = if min == max { min.to_string() } else { format!("{min}-{max}") };
        let on_controllers = Api::of(key).is_some_and(|api| api.is_supported_on(EndpointType::Controller));
        table_row(&[&key.code().to_string(), key.name(), &versions, if on_controllers { "yes" } else { "no" }])
    });
    table_header(&["Key", "API", "Versions", "On the controller port"]) + &rows.collect::<String>()
}

fn check_page(file: &str, title: &str, body: &str) {
    check_end_of_page(file, |_| format!("# {title}\n\n"), &format!("\n{body}"));
}

/// Checks that a page consists of an introduction, a notice, and `generated`. `introduction` receives the committed
/// text before the notice, and returns the expected one.
#[expect(clippy::disallowed_methods, reason = "the pages are source files, not broker data")]
fn check_end_of_page(file: &str, introduction: impl Fn(&str) -> String, generated: &str) {
    let notice = format!("<!-- Generated from the code. To update: {UPDATE_COMMAND} -->\n");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(file);
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    let page = introduction(committed.split(&notice).next().unwrap_or_default()) + &notice + generated;
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|committed| committed == page);
    assert!(is_current, "server/docs/{file} is stale; run `{UPDATE_COMMAND}`");
}

#[test]
fn the_configuration_page_is_current() {
    check_page("configuration.md", "Configuration reference", &configuration_page());
}

#[test]
fn the_metrics_page_is_current() {
    check_page("metrics.md", "Metrics reference", &metrics_page());
}

#[test]
fn the_api_table_is_current() {
    check_end_of_page("compatibility.md", str::to_owned, &api_table());
}
