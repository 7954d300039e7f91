//! The command line and its subcommands. The flags of `serve` are in [`crate::config`].

pub mod cert;
pub mod cluster;
pub mod connect;
pub mod log;
mod status;

use clap::{Parser, Subcommand};

use self::cert::Wanted;
use self::cluster::{OfCluster, OfMetadata};
use self::log::Look;
use crate::config::Serve;

const EXAMPLES: &str = "\
Examples:
  corelog                                     a broker on 127.0.0.1:9092, data in ./corelog-data
  corelog --data-dir /var/lib/corelog --cores 0-3 --memory 8GiB
  corelog --data-dir /disk1/corelog --data-dir /disk2/corelog
  corelog cert certs --node a.example.org --client admin
  corelog --listen SSL://a.example.org:9092 --tls-cert certs/node-a.example.org.pem --tls-ca certs/ca.pem
  corelog --config server.properties          as Kafka is configured
  corelog --set num.partitions=8 --set auto.create.topics.enable=false
  corelog --node-id 1 --controllers 1@a:9093,2@b:9093,3@c:9093 --listen SSL://a:9092 --tls-cert ... --tls-ca ...
                                              one of three nodes that found a cluster

Any Kafka client finds it at the address of --listen:
  kafka-console-producer.sh --bootstrap-server 127.0.0.1:9092 --topic greetings";

/// A commit log that Kafka clients take for Apache Kafka: records are on stable storage before they are
/// acknowledged, and each core works on its own.
#[derive(Debug, Parser)]
#[command(name = "corelog", version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// What to do; `serve` if nothing is said.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// How to serve.
    #[command(flatten)]
    pub serve: Serve,
}

/// What the binary can do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a broker (what happens without a command)
    #[command(after_help = EXAMPLES)]
    Serve(Box<Serve>),
    /// Look into the files of a data directory; nothing is changed
    #[command(subcommand)]
    Log(Look),
    /// Show how a cluster is, and change its controllers
    #[command(subcommand)]
    Cluster(OfCluster),
    /// Help a cluster that has lost most of its controllers
    #[command(subcommand)]
    Metadata(OfMetadata),
    /// Make an authority, and certificates for nodes and clients
    Cert(Wanted),
}
