//! The `corelog schema` subcommands. They use Confluent's REST API, so most of them work with any such registry.

mod api;
mod config;
mod delete;
mod import;
mod register;
mod show;
mod unusable;

use clap::{Args, Subcommand};

use super::args::ClientArgs;
use super::interrupt::Interrupt;
use super::outcome::Outcome;
use crate::registry::client::{RegistryClient, RegistryFlags};

const EXAMPLES: &str = "Examples:
  # Register a schema for the values of the topic orders
  corelog schema register orders-value order.avsc
  # Check a change before it is deployed
  corelog schema check orders-value order.avsc
  # A Protobuf schema that imports another
  corelog schema register common/money.proto money.proto
  corelog schema register payments-value payment.proto \\
    --reference common/money.proto=common/money.proto
  # Print a version, and the schema of an id in a record
  corelog schema get orders-value --version 1
  corelog schema get --id 42
  # Check new versions against all earlier ones, in both directions
  corelog schema config orders-value --level FULL_TRANSITIVE
  # Copy another registry with its ids
  corelog schema import --from http://registry.example.org:8081 --dry-run";

/// The arguments of `corelog schema`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct SchemaArgs {
    #[command(subcommand)]
    command: SchemaCommand,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    registry: RegistryFlags,
}

#[derive(Debug, Subcommand)]
enum SchemaCommand {
    /// List the subjects with their latest versions, or the versions of one subject
    List(show::ListArgs),
    /// Print a schema. With --json, also its id, type and references
    Get(show::GetArgs),
    /// Register a schema as the next version of a subject. A schema that the subject has keeps its version
    Register {
        #[command(flatten)]
        schema: register::SchemaFile,
        /// Only check the schema, as corelog schema check does
        #[arg(long)]
        dry_run: bool,
    },
    /// Check whether a schema is valid and compatible with a subject, and change nothing
    ///
    /// Prints each rule that the schema breaks. The exit status is 3 if the schema is not compatible
    Check {
        #[command(flatten)]
        schema: register::SchemaFile,
        /// Compare only with this version [default: the versions that the compatibility level names]
        #[arg(long, value_name = "VERSION", value_parser = api::parse_version)]
        version: Option<String>,
    },
    /// Show or change the compatibility level, the normalization and the mode, globally or for a subject
    Config(config::ConfigArgs),
    /// Delete a subject or one version. Without --permanent, its records can still be decoded
    Delete(delete::DeleteArgs),
    /// Show whether the built-in registry accepts changes, its size, and the schemas that it cannot parse
    Status,
    /// Make the built-in registry the only writer of the topic _schemas
    ///
    /// Run this after you have stopped the registry that wrote the topic, or after the promotion of its mirror
    TakeOver {
        /// Take over even if the topic has unusable schemas, or records that Corelog skips, such as those of contexts
        #[arg(long)]
        force: bool,
    },
    /// Copy all subjects of another registry, with the same ids and versions
    ///
    /// Also copies soft-deleted versions and compatibility levels. Changes nothing if an id or a version names another
    /// schema here. Run it again to continue or to catch up. The exit status is 3 if something cannot be copied or
    /// parsed
    Import(import::ImportArgs),
}

pub(super) fn run(SchemaArgs { command, client, registry }: SchemaArgs) -> Outcome {
    let connect =
        || -> Result<RegistryClient, String> { registry.connect(&client.cluster.resolve()?, &client.connect()?) };
    match command {
        SchemaCommand::List(args) => show::list(&client, &connect()?, args),
        SchemaCommand::Get(args) => show::get(&client, &connect()?, args),
        SchemaCommand::Register { schema, dry_run: false } => register::register(&client, &connect()?, &schema),
        SchemaCommand::Register { schema, dry_run: true } => register::check(&client, &connect()?, &schema, None),
        SchemaCommand::Check { schema, version } => register::check(&client, &connect()?, &schema, version),
        SchemaCommand::Config(args) => config::run(&client, &connect()?, &args),
        SchemaCommand::Delete(args) => delete::run(&client, &connect()?, args),
        SchemaCommand::Status => show::status(&client, &connect()?),
        SchemaCommand::TakeOver { force } => show::take_over(&client, &connect()?, force),
        SchemaCommand::Import(args) => {
            let interrupt = Interrupt::catch();
            import::run(&client, &connect()?, &args, interrupt)
        }
    }
}
