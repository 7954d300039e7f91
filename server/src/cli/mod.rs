//! The command line and its subcommands. The flags of `serve` are in [`crate::config`].

mod acl;
mod apply;
pub mod args;
pub mod bundle;
pub mod cert;
pub mod client;
pub mod cluster;
pub mod cluster_config;
mod completion;
mod context;
mod denials;
pub mod elect;
pub mod explain;
mod export;
pub mod features;
mod framed;
pub mod generate;
pub mod group;
mod hints;
pub mod host;
mod interrupt;
mod keyboard;
pub mod log;
mod measure;
mod mirror;
pub mod node;
pub mod operations;
mod outcome;
mod output;
mod quota;
mod records;
pub mod remote;
mod schema;
mod status;
pub mod top;
mod topic;
mod topic_selection;
pub mod txn;
mod user;
mod whoami;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use self::args::Family;
use self::cert::CertArgs;
use self::cluster::{ClusterCommand, MetadataCommand};
use self::host::{DoctorArgs, TuneArgs};
use self::log::LogCommand;
use self::node::NodeCommand;
pub use self::outcome::with_period;
use self::outcome::{Outcome, SUCCESS};
use self::remote::RemoteCommand;
use self::txn::TxnCommand;
use crate::config::Serve;

/// The output of `corelog -h`. It fits into a terminal of 80 by 24.
const SHORT_HELP: &str = "\
Corelog: a Kafka-compatible broker that acknowledges only flushed records.

Usage: corelog [serve] [FLAGS]   run a broker, by default on 127.0.0.1:9092
       corelog COMMAND ...       use a cluster, chosen with -b HOST:PORT

Commands:
  Data         topic, group, schema, txn, apply, export
  Diagnosis    explain, top, client, bundle, log
  Cluster      cluster, node, mirror, remote, metadata
  Security     cert, user, acl, quota, whoami
  This host    doctor, tune, context, completions, man

Common broker flags:
  --dev                 a small, temporary broker for tests
  --config FILE         settings as TOML, or a Kafka server.properties
  --data-dir DIR        one directory per disk [default: ./corelog-data]
  --listen HOST:PORT    the address for clients; see also --advertise
  --shards N            the number of CPUs to use; --cores names them
  --memory SIZE         all memory of the broker, such as 8GiB
  --set KEY=VALUE       a Kafka broker config

For all flags and examples, run corelog --help or corelog COMMAND --help.";

const EXAMPLES: &str = "Environment:
  Every flag except --check-config can be set as a variable, such as
  CORELOG_DATA_DIR for --data-dir. Separate repeated values with commas;
  CORELOG_SET takes one KEY=VALUE per line. Flags override variables, and
  variables override the configuration file.

Signals:
  SIGTERM and SIGINT stop the node cleanly. SIGHUP reloads the certificates
  and the log level.

Examples:
  # A broker on 127.0.0.1:9092, with its data in ./corelog-data
  corelog
  # Two disks, four CPUs and a Kafka broker config
  corelog --data-dir /disk1/corelog --data-dir /disk2/corelog \\
    --shards 4 --memory 8GiB --set num.partitions=8
  # An existing Kafka configuration
  corelog --config server.properties
  # Node 1 of a cluster of three, with TLS
  corelog cert certs --node a --node b --node c --client admin
  corelog --node-id 1 --controllers 1@a:9093,2@b:9093,3@c:9093 \\
    --listen SSL://a:9092 --tls-cert certs/node-a.pem --tls-ca certs/ca.pem

Connect any Kafka client to the --listen address, or use the commands above:
  corelog topic create greetings
  echo hello | corelog topic produce greetings
  corelog topic consume greetings";

/// The flags that select a cluster, which may also come before the subcommand.
const CLUSTER_FLAGS: [&str; 4] = ["-b", "--bootstrap-server", "--command-config", "--context"];

/// A Kafka-compatible broker that runs one thread per core and writes records to stable storage before acknowledging
/// them.
#[derive(Debug, Parser)]
#[command(name = "corelog", version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// The subcommand; `None` means `serve`.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The broker flags, used when no subcommand is given.
    #[command(flatten)]
    pub serve: Serve,
}

/// The subcommands of the `corelog` binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a broker (the default command)
    #[command(after_help = EXAMPLES)]
    Serve(Box<Serve>),
    /// Check whether this host suits a broker, and change nothing
    ///
    /// Takes all flags of corelog serve. Run it with the broker's flags, user and limits. The exit status is 1 if a
    /// check fails
    Doctor(Box<DoctorArgs>),
    /// Plan the interrupts and kernel settings for a broker on this host
    ///
    /// Takes all flags of corelog serve. The plan is for the CPUs that the broker uses with these flags. Changes
    /// nothing without --apply or --revert. --measure finds the best cores by experiment
    Tune(Box<TuneArgs>),
    /// Inspect the files in a data directory (read-only)
    #[command(subcommand)]
    Log(LogCommand),
    /// Manage topics, and produce and consume records
    Topic(Family<topic::TopicCommand>),
    /// Show the lag of consumer groups, and change their offsets
    Group(Family<group::GroupCommand>),
    /// Register, check and import Avro, Protobuf and JSON schemas
    Schema(schema::SchemaArgs),
    /// Change topics, ACLs and quotas to match files. Shows the differences first, and never deletes a topic
    Apply(apply::ApplyArgs),
    /// Print the topics, ACLs and quotas as a file for corelog apply
    ///
    /// Leaves out internal and mirrored topics, replication throttles, users and broker configs
    Export(export::ExportArgs),
    /// Manage access control lists (ACLs)
    Acl(Family<acl::AclCommand>),
    /// Manage SCRAM users
    User(Family<user::UserCommand>),
    /// Manage client quotas
    Quota(Family<quota::QuotaCommand>),
    /// Show the principal and the groups that the cluster gives to your credentials
    Whoami(args::ClientArgs),
    /// Save the addresses and credentials of clusters under names
    Context(Family<context::ContextCommand>),
    /// Show cluster status, rebalance, and manage the controller quorum
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check whether a node can stop, or drain or decommission it
    Node(Family<NodeCommand>),
    /// Say what is wrong with a partition, topic, group or node, why, and which command to run next
    ///
    /// Without a name, shows the worst problems of the whole cluster. Changes nothing. The exit status is 3 if there is
    /// a problem
    Explain(explain::ExplainArgs),
    /// Pack the cluster's status, configs, metrics and recent log lines into an archive for a support case
    ///
    /// The archive has no records and no secrets. Metrics and log lines need Alter on the cluster
    Bundle(bundle::BundleArgs),
    /// List and abort transactions, and find hanging ones
    Txn(Family<TxnCommand>),
    /// Show the load of cores, topics and clients, live
    ///
    /// Needs Corelog brokers, and Describe on the cluster. q or Ctrl-C ends the view
    Top(top::TopArgs),
    /// List the connections of clients
    Client(Family<client::ClientCommand>),
    /// Copy topics and group offsets from another Kafka or Corelog cluster, for migration and disaster recovery
    Mirror(Family<mirror::MirrorCommand>),
    /// Inspect tiered storage, and restore a cluster from its remote store
    #[command(subcommand)]
    Remote(RemoteCommand),
    /// Recover the controller quorum, for example after losing a majority of the controllers
    #[command(subcommand)]
    Metadata(MetadataCommand),
    /// Create a certificate authority (CA) and TLS certificates for nodes and clients
    Cert(CertArgs),
    /// Print a shell completion script
    Completions {
        /// The shell: bash, elvish, fish, powershell or zsh
        #[arg(value_name = "SHELL", hide_possible_values = true)]
        shell: clap_complete::Shell,
    },
    /// Write the manual pages
    Man {
        /// Existing directory for the pages
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

/// Parses the command line, whose first word is the program. Exits after an error or a request for help.
pub fn parse(words: Vec<OsString>) -> Cli {
    if words.get(1..).is_some_and(|flags| flags == ["-h"]) {
        output::print(SHORT_HELP);
        std::process::exit(0);
    }
    try_parse(words).unwrap_or_else(|error| error.exit())
}

fn try_parse(words: Vec<OsString>) -> Result<Cli, clap::Error> {
    let words = with_cluster_flags_last(words);
    Cli::try_parse_from(&words).map_err(|error| hints::improve(error, Cli::command(), &words))
}

/// Moves the [`CLUSTER_FLAGS`] at the start of the arguments to their end, or before a `--`.
fn with_cluster_flags_last(mut words: Vec<OsString>) -> Vec<OsString> {
    let mut end = 1;
    while let Some(word) = words.get(end).and_then(|word| word.to_str()) {
        let (flag, value) = word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
        if !CLUSTER_FLAGS.contains(&flag) {
            break;
        }
        end += if value.is_some() { 1 } else { 2 };
    }
    let last = words.iter().position(|word| word == "--").unwrap_or(words.len());
    if end < last {
        words[1..last].rotate_left(end - 1);
    }
    words
}

/// Runs a subcommand, prints its error if it fails, and returns the exit status.
///
/// # Panics
/// For [`Command::Serve`], which the binary runs itself.
pub fn run(command: Command) -> ExitCode {
    let outcome = dispatch(command).and_then(|status| Ok(output::check_written().map(|()| status)?));
    outcome.unwrap_or_else(|failure| failure.report())
}

/// If a shell's completion script has started this process, prints the candidates and returns true.
pub fn complete() -> bool {
    completion::complete(Cli::command)
}

fn dispatch(command: Command) -> Outcome {
    let done = |result: Result<(), String>| result.map_or_else(|reason| Err(reason.into()), |()| SUCCESS);
    match command {
        Command::Serve(_) => unreachable!("the binary runs the broker"),
        Command::Doctor(args) => Ok(host::doctor(*args)?),
        Command::Tune(args) => host::tune(*args),
        Command::Log(command) => Ok(log::run(command)?),
        Command::Topic(family) => topic::run(family),
        Command::Schema(args) => schema::run(args),
        Command::Apply(args) => apply::run(args),
        Command::Export(args) => export::run(args),
        Command::Acl(family) => acl::run(family),
        Command::User(family) => user::run(family),
        Command::Quota(family) => quota::run(family),
        Command::Whoami(client) => whoami::run(&client),
        Command::Context(family) => context::run(family),
        Command::Cluster(command) => cluster::cluster(command),
        Command::Group(family) => group::run(family),
        Command::Node(family) => node::run(family),
        Command::Explain(args) => explain::explain(args),
        Command::Bundle(args) => bundle::run(args),
        Command::Txn(family) => txn::run(family),
        Command::Top(args) => top::run(args),
        Command::Client(family) => client::run(family),
        Command::Mirror(family) => mirror::run(family),
        Command::Remote(command) => remote::run(command),
        Command::Metadata(command) => done(cluster::metadata(command)),
        Command::Cert(args) => done(cert::generate(&args)),
        Command::Completions { shell } => done(completion::print_script(shell)),
        Command::Man { dir } => done(generate::man_pages(Cli::command(), &dir)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_help_fits_on_one_screen_and_names_every_command() {
        assert!(SHORT_HELP.lines().count() < 24);
        assert!(SHORT_HELP.lines().chain(EXAMPLES.lines()).all(|line| line.len() < 80));
        let words = Vec::from_iter(SHORT_HELP.split([' ', '\n', ',', '.', '[', ']']));
        let cli = Cli::command();
        for command in cli.get_subcommands() {
            assert!(words.contains(&command.get_name()), "{}", command.get_name());
        }
        for flag in words.iter().filter_map(|word| word.strip_prefix("--")).filter(|flag| *flag != "help") {
            assert!(cli.get_arguments().any(|it| it.get_long() == Some(flag)), "{flag}");
        }
        assert!(cli.get_arguments().all(|flag| flag.get_help_heading().is_some()), "each broker flag has a group");
    }

    #[test]
    fn the_cluster_may_be_named_before_the_command_and_kafkas_flags_are_understood() {
        let parsed = |line: &str| {
            let words = with_cluster_flags_last(line.split(' ').map(OsString::from).collect());
            format!("{:?}", Cli::try_parse_from(words).unwrap())
        };
        for (line, same) in [
            ("corelog -b a:1 topic list", "corelog topic list -b a:1"),
            ("corelog --context=c -b a:1 cluster status --json", "corelog cluster status --json -b a:1 --context c"),
            ("corelog -b a:1 topic describe -- -t", "corelog topic describe -b a:1 -- -t"),
            ("corelog topic create x --replication-factor 1", "corelog topic create x --replicas 1"),
        ] {
            assert_eq!(parsed(line), parsed(same));
        }
        assert!(parsed("corelog topic consume x --from-beginning").contains("from: Earliest"));
    }
}
