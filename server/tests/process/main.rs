//! Tests the broker as a separate process with real sockets and disks: disk faults, invalid input, startup errors,
//! clusters, security and metrics.
//!
//! No test depends on speed. Timeouts exist only to turn a hang into a failure.
#![expect(clippy::disallowed_methods, reason = "a client of the process has no Io")]

mod answers;
mod apply;
mod audit;
mod backends;
mod bad_commands;
mod bad_input;
mod broker;
mod budgets;
mod bundle;
mod certificates;
mod cli;
mod client;
mod cluster;
mod cluster_commands;
mod commands;
mod configuration;
mod confirmations;
mod console_login;
mod consume;
mod dev;
mod disk_faults;
mod durability;
mod endpoints;
mod explain;
mod few_descriptors;
mod files;
mod first_checkpoint;
mod generated;
mod groups;
mod host;
mod http_api;
mod ineffective;
mod kafka_configs;
mod large_batches;
mod large_machines;
mod log;
mod log_command;
mod many_topics;
mod metrics;
mod mirror;
mod network_cores;
mod node_stats;
mod operations;
mod oversized;
mod releases;
mod sasl;
mod scaling;
mod schema_commands;
mod schema_decoding;
mod schema_registry;
mod security;
mod setting_limit;
mod signing_keys;
mod staging;
mod startup_errors;
mod stopping;
mod supervisor;
mod tiered;
mod token_groups;
mod topic_rules;
mod txn_command;
mod typed_values;
