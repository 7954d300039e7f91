//! Collects the state of a cluster into an archive for a support case.
//!
//! Invariant: a bundle has no records, passwords, keys or tokens. It reads no partition, and drops the value of every
//! config that is not known to be harmless.

use std::io::{self, Write};

use corelog_broker::handlers::diagnostics::DiagnosticsRequest;
use corelog_broker::stats::report::{MAX_REPORT_ROWS, NodeStatsRequest};
use engine_metadata::configs::broker_configs;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use wire::protocol::ApiKey;

use super::client::{AdminClient, Target};
use super::clock::wall_clock_ms;
use super::configs::{ConfigResource, ConfigSource};
use super::error::{AdminError, AdminResult, ErrorKind};
use super::explain::command::Subject;
use super::explain::facts::Thresholds;
use super::routing::in_parallel;

/// The directory in the archive that holds all files.
const ROOT: &str = "corelog-bundle";

/// The collected files.
pub(crate) struct Bundle {
    pub manifest: Manifest,
    contents: Vec<Vec<u8>>,
}

/// The table of contents, which is the file `manifest.json`.
#[derive(Debug, Serialize)]
pub(crate) struct Manifest {
    /// The release of the tool.
    pub version: &'static str,
    pub cluster_id: String,
    /// In milliseconds since the Unix epoch.
    pub created_ms: i64,
    pub files: Vec<String>,
    pub missing: Vec<MissingFile>,
}

#[derive(Debug, Serialize)]
pub(crate) struct MissingFile {
    pub file: String,
    pub reason: String,
}

type File = (String, AdminResult<Vec<u8>>);

fn json(name: impl Into<String>, value: AdminResult<impl Serialize>) -> File {
    (name.into(), value.map(|value| serde_json::to_vec_pretty(&value).expect("the value is serializable as JSON")))
}

impl AdminClient {
    /// Collects whatever the cluster and the caller's permissions allow.
    ///
    /// # Errors
    /// Only if the cluster is unreachable.
    pub(crate) fn bundle(&self) -> AdminResult<Bundle> {
        let (cluster, quorum) = (self.cluster()?, self.quorum());
        // Without a controller, these requests would only time out.
        let controller = || quorum.as_ref().map(drop).map_err(Clone::clone);
        let parts: [&(dyn Fn() -> File + Sync); 9] = [
            &|| json("status.json", self.cluster_status()),
            &|| json("explain.json", self.explain(&Subject::Cluster, Thresholds::default())),
            &|| json("features.json", self.features()),
            &|| json("topics.json", self.topics()),
            &|| json("topic-configs.json", self.changed_topic_configs()),
            &|| json("groups.json", self.group_names().and_then(|names| Ok(self.describe_groups(&names)?.groups))),
            &|| json("transactions.json", self.transactions(false)),
            &|| json("operations.json", controller().and_then(|()| self.operations())),
            &|| json("balance.json", controller().and_then(|()| self.balance())),
        ];
        let mut files = Vec::from_iter(in_parallel(0..parts.len(), |at| parts[*at]()).into_values());
        let brokers: Vec<i32> = cluster.brokers.iter().map(|it| it.id).collect();
        files.extend(in_parallel(brokers.iter().copied(), |id| self.node_files(*id)).into_values().flatten());
        for node in quorum.iter().flat_map(|it| &it.nodes).filter(|it| it.is_voter && !brokers.contains(&it.id)) {
            let reason = "The node is a dedicated controller; take its log and its metrics from its host";
            files.push((format!("nodes/{}", node.id), Err(AdminError::new(ErrorKind::Unsupported, reason))));
        }
        files.push(json("quorum.json", quorum));
        let (version, cluster_id, created_ms) = (env!("CARGO_PKG_VERSION"), cluster.cluster_id, wall_clock_ms());
        let manifest = Manifest { version, cluster_id, created_ms, files: Vec::new(), missing: Vec::new() };
        let mut bundle = Bundle { manifest, contents: Vec::new() };
        for (file, content) in files {
            match content {
                Ok(content) => {
                    bundle.manifest.files.push(file);
                    bundle.contents.push(content);
                }
                Err(error) => bundle.manifest.missing.push(MissingFile { file, reason: error.message }),
            }
        }
        Ok(bundle)
    }

    /// Returns the configs of each topic that differ from the defaults, or the reason why they are unknown.
    fn changed_topic_configs(&self) -> AdminResult<impl Serialize> {
        let topics = self.topics()?;
        let mut configs = self.topic_configs(&Vec::from_iter(topics.iter().map(|it| it.name.as_str())), None)?;
        configs.values_mut().flatten().for_each(|configs| configs.retain(|_, it| it.source != ConfigSource::Default));
        let entry = |result: AdminResult<_>| {
            result.map_or_else(|error| serde_json::json!({ "error": error }), |it| serde_json::json!(it))
        };
        Ok(serde_json::Map::from_iter(configs.into_iter().map(|(name, result)| (name, entry(result)))))
    }

    fn node_files(&self, id: i32) -> Vec<File> {
        if let Err(error) = self.versions(Target::Broker(id)) {
            return vec![(format!("nodes/{id}"), Err(error))];
        }
        let configs = self.configs(ConfigResource::Broker(id)).map(|mut configs| {
            for (name, entry) in &mut configs {
                entry.value.take_if(|value| !broker_configs::is_safe_to_display(name, value));
            }
            configs
        });
        let rows = NodeStatsRequest { max_topics: MAX_REPORT_ROWS, max_clients: MAX_REPORT_ROWS, with_cpu_times: true };
        let text =
            |name: &str, request| (format!("nodes/{id}/{name}"), self.diagnostics(id, request).map(String::into_bytes));
        vec![
            json(format!("nodes/{id}/configs.json"), configs),
            json(format!("nodes/{id}/directories.json"), self.log_dirs_of(id, None)),
            json(format!("nodes/{id}/stats.json"), self.node_stats(id, rows)),
            text("metrics.txt", DiagnosticsRequest::Metrics),
            text("log.txt", DiagnosticsRequest::Log),
        ]
    }

    /// Returns a broker's metrics or its recent log lines.
    pub(crate) fn diagnostics(&self, broker: i32, request: DiagnosticsRequest) -> AdminResult<String> {
        self.read_json(Target::Broker(broker), ApiKey::CorelogDiagnostics, &request).map_err(|error| match error.kind {
            // Other reads need only Describe.
            ErrorKind::Denied => error.replace_missing_acl(ApiKey::CorelogDiagnostics, None),
            _ => error,
        })
    }
}

impl Bundle {
    /// Writes the bundle as a gzip-compressed tar archive, with the manifest as its first file.
    pub(crate) fn write_to(&self, output: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));
        let manifest = serde_json::to_vec_pretty(&self.manifest)?;
        let files = self.manifest.files.iter().map(String::as_str).zip(&self.contents);
        for (name, content) in [("manifest.json", &manifest)].into_iter().chain(files) {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(self.manifest.created_ms as u64 / 1_000);
            archive.append_data(&mut header, format!("{ROOT}/{name}"), &content[..])?;
        }
        archive.into_inner()?.finish()?.flush()
    }
}
