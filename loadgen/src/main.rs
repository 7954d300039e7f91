//! `loadgen`: a load generator for any Kafka broker that verifies the data it measures.
//!
//! Each of the [`commands`] turns its [`cli`] options or its [`workload`] into a plan. [`load`] executes the plan with
//! the Kafka client of [`engine_client`]. The outcome is a [`result`], from which every [`report`] is made.
//!
//! loadgen must load every broker alike, so it knows none of Corelog's storage engine. Its only request outside of
//! Kafka's protocol reads the statistics of the [`brokers`], which serve for [`sizing`], to check the disk [`space`]
//! and to find the [`limit`]. Start from [`load::Plan`] and [`result::RunResult`].

mod brokers;
mod cli;
mod commands;
mod comparison;
mod failure;
mod histogram;
mod host;
mod limit;
mod load;
mod report;
mod result;
mod security;
mod sizing;
mod space;
mod thresholds;
mod values;
mod workload;

use std::process::ExitCode;

use clap::Parser;
use engine_runtime::io::linux::{self, IoBackend};

use cli::{Cli, Command};
use commands::{Status, compare, merge, run, standalone, sweep};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        linux::use_builtin_resolvers();
    }
    let cli = Cli::parse();
    load::set_backend(IoBackend::parse(&cli.io).expect("the parser accepts only valid values of --io"));
    let status = match cli.command {
        Command::Run(args) => run::run(&args),
        Command::Sweep(args) => sweep::run(&args),
        Command::Compare(args) => compare::run(&args),
        Command::Rank(args) => compare::rank(&args),
        Command::Merge(args) => merge::run(&args),
        Command::List { name } => commands::list(name.as_deref()),
        Command::Produce(args) => standalone::produce(&args),
        Command::Consume(args) => standalone::consume(&args),
    };
    let status = status.unwrap_or_else(|error| {
        report::note(&format!("loadgen: {error:#}"));
        if error.is::<load::Interrupted>() { Status::Interrupted } else { Status::Failed }
    });
    ExitCode::from(status as u8)
}
