//! The defaults of `--dev` that are ordinary settings. [`crate::sizing`] has those that depend on the machine.

use std::collections::BTreeMap;

use super::Serve;

/// The broker configs that `--dev` sets unless the user does.
const BROKER_CONFIGS: [(&str, &str); 1] = [("group.initial.rebalance.delay.ms", "0")];

impl Serve {
    /// Fills in the settings that the user has left open. Returns true if it has named a temporary data directory.
    pub(super) fn apply_dev_defaults(&mut self, configs: &mut BTreeMap<String, String>) -> Result<bool, String> {
        for (name, value) in BROKER_CONFIGS {
            configs.entry(name.to_owned()).or_insert(value.to_owned());
        }
        if !self.data_dir.is_empty() {
            return Ok(false);
        }
        let other_dirs = [&self.journal_dir, &self.retire_journal_dir, &self.kraft.metadata_dir];
        if !self.retire_dir.is_empty() || other_dirs.iter().any(|dir| dir.is_some()) {
            return Err(
                "--dev would delete its temporary data directory at exit, but the other configured directories \
                        belong with it; set --data-dir too."
                    .to_owned(),
            );
        }
        let mut random = [0; 8];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| "No random numbers are available to name a directory.")?;
        self.data_dir.push(std::env::temp_dir().join(format!("corelog-dev-{:016x}", u64::from_le_bytes(random))));
        Ok(true)
    }
}
