//! The flags that affect a broker's performance, as the node statistics and the console show them.
//!
//! Invariant: a value is a number, a size or a keyword. It is never text from the configuration, so it holds no secret.

use std::collections::BTreeMap;

use engine::node::{BypassPolicy, JournalLocation, MaxDisk, NodeConfig};
use engine_runtime::io::linux::DirectIo;

use crate::config::Settings;
use crate::host::layout::Layout;

/// Returns the value in effect for each flag, by its name with the dashes. A default has the value that the node has
/// chosen. The statistics of the cores cover the flags that choose CPUs.
pub fn in_effect(settings: &Settings, layout: &Layout, node: &NodeConfig) -> BTreeMap<String, String> {
    let journal_bypass = match node.journal_bypass {
        BypassPolicy::Off => "off".to_owned(),
        BypassPolicy::MinBatch(bytes) => size(bytes as u64),
        BypassPolicy::UnderLoad { .. } => "auto".to_owned(),
    };
    let max_disk = match node.max_disk {
        None => "none".to_owned(),
        Some(MaxDisk::Bytes(bytes)) => size(bytes),
        Some(MaxDisk::Percent(percent)) => format!("{percent}%"),
    };
    let direct_io = match settings.direct_io {
        DirectIo::Auto => "auto",
        DirectIo::On => "on",
        DirectIo::Off => "off",
    };
    let has_journal_dir = matches!(node.journal_location, JournalLocation::Separate(_));
    let flags = [
        ("--direct-io", direct_io.to_owned()),
        ("--journal", size(node.journal_bytes)),
        ("--journal-bypass", journal_bypass),
        ("--journal-dir", if has_journal_dir { "separate" } else { "none" }.to_owned()),
        ("--journal-iops", node.journal_iops.map_or("none".to_owned(), |iops| iops.to_string())),
        ("--max-disk", max_disk),
        ("--memory", size(node.memory_bytes)),
        ("--pin", if layout.is_pinned { "on" } else { "off" }.to_owned()),
        ("--spin-us", settings.spin.as_micros().to_string()),
        ("--zero-copy-send", if node.min_zero_copy_bytes.is_some() { "on" } else { "off" }.to_owned()),
    ];
    flags.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Formats a size as a flag takes it. From 100 MiB, the size is rounded down to whole MiB.
fn size(bytes: u64) -> String {
    let bytes = if bytes >= 100 << 20 { bytes >> 20 << 20 } else { bytes };
    let unit = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(bits, _)| bytes.trailing_zeros() >= *bits);
    unit.map_or(bytes.to_string(), |(bits, name)| format!("{}{name}", bytes >> bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_short_and_valid_as_flags() {
        let sizes = [8 << 30, (18_077 << 20) + 5, 64 << 10, 1_000].map(size);
        assert_eq!(sizes, ["8GiB", "18077MiB", "64KiB", "1000"]);
        assert!(sizes.iter().all(|text| units::parse_size(text).is_some()));
    }
}
