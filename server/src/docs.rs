//! Generates the reference pages in `server/docs`, and fails when a committed page is stale.

use std::path::Path;

use clap::{Arg, Command, CommandFactory};
use corelog_broker::apis::{self, Api};
use corelog_broker::security::ineffective;
use engine_metadata::brokers::EndpointType;
use engine_metadata::configs::{config_docs, reference};

use crate::cli::Cli;

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test -p corelog --lib docs";

const CONFIGURATION_INTRO: &str = "\
Corelog has [flags](#flags) for the process, and settings with Kafka's names for [brokers](broker-settings.md),
[topics and groups](topic-settings.md). Some Kafka settings are [accepted but ignored](#ignored-settings).
The other commands have their own [reference](commands.md).

`--config FILE` reads TOML, or Kafka's format if the name ends in `.properties`. The file can hold broker settings and
every `serve` flag except `--config`, `--check-config`, `--kafka-image`, `--set` and `--accept-loss`, written without
the leading dashes. Any value can refer to a [config provider](compatibility.md#config-providers), as in
`${env:NAME}`. Sizes in flags take the suffixes `KiB`, `MiB`, `GiB` and `TiB`. A node refuses a file that has no
settings, or that gives one setting different values under two names, such as `rack` and `broker.rack`.

Every `serve` flag except `--check-config` can also be an environment variable, such as `CORELOG_DATA_DIR` for
`--data-dir`. **Flags override variables, and variables override the file.** An empty variable counts as unset. Separate
repeated values with commas, and write `true` or `false` for a flag without a value. `CORELOG_SET` takes one
`KEY=VALUE` per line and, unlike `--set`, accepts secrets. `CORELOG_LOG` is short for `CORELOG_LOG_LEVEL`. A node refuses
an unknown `CORELOG_*` variable that looks like a setting for security, membership or storage.

A dynamic setting can be changed without a restart, for example with `kafka-configs.sh`. Key stores and trust stores
are changed per listener, with the prefix `listener.name.NAME.`. Precedence, from highest to lowest: topic or group
override, dynamic per-broker value, dynamic cluster-level value, static value (`--set` or the file), default.

## Text files

These rules hold for every text file of `corelog` and `loadgen`. Lines may end in LF or CRLF. A byte order mark selects
UTF-8 or UTF-16, and is not part of the content.

| File | Encoding without a byte order mark | Size limit |
|---|---|--:|
| `.properties` of a broker, a client or a mirror | Latin-1, as in Kafka. Write `ß` as `\\u00df` | 1 MiB |
| `apply`, `schema register`, `schema check` and `user set` | UTF-8 | 16 MiB |
| Results of `loadgen` | UTF-8 | 512 MiB |
| All others | UTF-8 | 1 MiB |

A password file has the password on one line, without a space at either end.
";

const COMMANDS_INTRO: &str = "\
[Command line](cli.md) has examples, and [Configuration](configuration.md#flags) has the flags of `corelog serve`.
Commands that contact a cluster also take the [connection flags and variables](cli.md#connect-to-a-cluster), which are
not listed here.
";

const SETTINGS_INTRO: &str = "\
[Configuration](configuration.md) says how to set these, which value wins, and which of Kafka's settings are
[ignored](configuration.md#ignored-settings).
";

/// The sections of `commands.md`, each with its top-level commands.
const COMMAND_SUBJECTS: [(&str, &[&str]); 7] = [
    ("Topics, groups and schemas", &["topic", "group", "txn", "schema", "apply", "export"]),
    ("Access", &["acl", "user", "quota", "whoami", "cert"]),
    ("Clusters and nodes", &["cluster", "node", "metadata"]),
    ("Diagnosis", &["explain", "top", "client", "bundle", "log"]),
    ("Mirrors and tiered storage", &["mirror", "remote"]),
    ("Hosts", &["doctor", "tune"]),
    ("The command line itself", &["context", "completions", "man"]),
];

/// The sections of `metrics.md`, each with words of its metrics' names. The first section with such a word wins.
const METRIC_SUBJECTS: [(&str, &[&str]); 9] = [
    ("Mirrors", &["mirror"]),
    ("Tiered storage", &["remote"]),
    ("Cores and memory", &["core", "memory", "limit_used", "limit_capacity", "limit_reached"]),
    ("Topics and partitions", &["topic", "partition", "transaction"]),
    ("Groups", &["group", "coordinator", "dead"]),
    (
        "Cluster and replication",
        &[
            "metadata",
            "controller",
            "cluster",
            "vote",
            "finalized",
            "broker",
            "brokers",
            "leader",
            "leaders",
            "elections",
            "isr",
            "replica",
            "replicas",
            "replicated",
            "replication",
            "offline",
            "moving",
            "move",
            "moves",
            "durable",
            "paused",
        ],
    ),
    (
        "Storage",
        &[
            "journal",
            "checkpoint",
            "segment",
            "drains",
            "drained",
            "evicted",
            "read",
            "deleted",
            "deletion",
            "compacted",
            "compaction",
            "uncleanable",
            "scrub",
            "scrubbed",
            "ranges",
            "dir",
            "io",
        ],
    ),
    (
        "Requests and connections",
        &["request", "requests", "response", "stage", "produce", "connections", "zero_copy", "throttled", "oauth"],
    ),
    ("Node and process", &["ready", "node", "build", "partitions", "certificate", "process"]),
];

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
    if command.is_subcommand_required_set() {
        return subcommands;
    }
    let about = command.get_long_about().or(command.get_about()).expect("every command has help").to_string();
    let header = table_header(&["Argument", "Default", "Description"]);
    // cli.md describes the flags for the connection and the output, which have a heading in the help.
    let is_shared = |arg: &Arg| arg.is_global_set() && arg.get_help_heading().is_some();
    let rows: String =
        command.get_arguments().filter(|arg| !arg.is_hide_set() && !is_shared(arg)).map(flag_row).collect();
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
                engine_replication::ReplicationTimeouts::default().lag.as_millis()
            )
        }
        Some(value) => format!("`{value}`"),
    };
    let mut description = config_docs::documentation(config.name).expect("every config has a description").into_owned();
    description.extend(config.inherits.map(|name| format!(" The default comes from the broker setting `{name}`.")));
    let can_apply = |prefix: &str| ineffective::never_applies(&format!("{prefix}{}", config.name)).is_none();
    let dynamic = match config.dynamic {
        dynamic if can_apply("") => dynamic,
        "per broker" if can_apply("listener.name.a.") => "per broker, after `listener.name.NAME.`",
        _ => "no",
    };
    table_row(&[&code_list([config.name]), &config.type_name.to_lowercase(), &default, dynamic, &description])
}

/// Returns the sections of the top-level commands with these names.
fn sections_of(names: &[&str]) -> String {
    let cli = Cli::command();
    let sections = |name: &&str| {
        command_sections(&format!("corelog {name}"), cli.find_subcommand(name).expect("the command exists"))
    };
    names.iter().map(sections).collect()
}

fn configuration_page() -> String {
    let mut page = format!("{CONFIGURATION_INTRO}\n## Flags\n{}{IGNORED_INTRO}", sections_of(&["serve"]));
    for (resource, configs) in reference::by_resource() {
        let ignored = Vec::from_iter(configs.iter().map(|it| it.name).filter(|name| !config_docs::has_effect(name)));
        if !ignored.is_empty() {
            page += &format!("\n**{resource}:** {}\n", code_list(ignored));
        }
    }
    page
}

fn commands_page() -> String {
    for name in Cli::command().get_subcommands().map(Command::get_name).filter(|name| *name != "serve") {
        assert!(COMMAND_SUBJECTS.iter().any(|(_, names)| names.contains(&name)), "add {name} to COMMAND_SUBJECTS");
    }
    let sections = COMMAND_SUBJECTS.map(|(subject, names)| format!("\n## {subject}\n{}", sections_of(names)));
    COMMANDS_INTRO.to_owned() + &sections.concat()
}

/// Returns a page with the settings that have an effect, for each resource that `includes` accepts.
fn settings_page(includes: impl Fn(&str) -> bool) -> String {
    let mut page = SETTINGS_INTRO.to_owned();
    for (resource, configs) in reference::by_resource() {
        let rows: String = configs.iter().filter(|it| config_docs::has_effect(it.name)).map(setting_row).collect();
        if includes(resource) && !rows.is_empty() {
            let header = table_header(&["Name", "Type", "Default", "Dynamic", "Description"]);
            page += &format!("\n## {resource} settings\n{header}{rows}");
        }
    }
    page
}

fn metrics_page() -> String {
    let header = table_header(&["Name", "Type", "Labels", "Description"]);
    let mut sections = METRIC_SUBJECTS.map(|(subject, _)| format!("\n## {subject}\n{header}"));
    for family in corelog_broker::metrics::example().split("# HELP ").skip(1) {
        let lines: Vec<&str> = family.lines().collect();
        assert!(lines.len() > 2, "the example metrics output has no sample for this metric: {family}");
        let (name, help) = lines[0].split_once(' ').expect("a metric's HELP line contains its name and description");
        let (_, kind) = lines[1].rsplit_once(' ').expect("a metric's TYPE line ends with its type");
        let has_word = |word: &&str| format!("_{name}_").contains(&format!("_{word}_"));
        let subject = METRIC_SUBJECTS.iter().position(|(_, words)| words.iter().any(has_word));
        let subject = subject.unwrap_or_else(|| panic!("add a word of {name} to METRIC_SUBJECTS"));
        sections[subject] += &table_row(&[&code_list([name]), kind, &labels(&lines[2..]), help]);
    }
    // Readers look for the general subjects first.
    sections.reverse();
    METRICS_INTRO.to_owned() + &sections.concat()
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
fn the_configuration_pages_are_current() {
    check_page("configuration.md", "Configuration reference", &configuration_page());
    check_page("commands.md", "Command reference", &commands_page());
    check_page("broker-settings.md", "Settings of brokers", &settings_page(|resource| resource == "Broker"));
    check_page("topic-settings.md", "Settings of topics and groups", &settings_page(|resource| resource != "Broker"));
}

#[test]
fn the_metrics_page_is_current() {
    check_page("metrics.md", "Metrics reference", &metrics_page());
}

#[test]
fn the_api_table_is_current() {
    check_end_of_page("compatibility.md", str::to_owned, &api_table());
}
