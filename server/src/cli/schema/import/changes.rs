//! Makes the changes of an import.
//!
//! Invariant: at most one subject is in the mode IMPORT at a time, and its earlier mode is restored before the command
//! ends. Applications can thus register schemas in the other subjects, and a killed command leaves little behind.

use std::time::Duration;

use serde_json::{Value, json};

use super::plan::{IMPORT_MODE, Step, is_refusal};
use super::source::{COPIED_CONFIGS, check_interrupt};
use crate::admin::clock::Backoff;
use crate::cli::interrupt::Interrupt;
use crate::cli::outcome::with_period;
use crate::cli::output::progress;
use crate::cli::schema::api::{Reader, RegistryResult, optional, scoped_path, subject_path, version_path};
use crate::registry::client::{Method, RegistryClient, RegistryError};

/// Confluent's error code for a change that the registry's state or mode forbids.
const NOT_PERMITTED: u32 = 42205;

/// Changes the target of an import.
pub(super) struct Writer<'a> {
    target: &'a RegistryClient,
    timeout: Duration,
    interrupt: Interrupt,
    /// The subject that may be in the mode IMPORT, with the mode that it had set before.
    importing: Option<(&'a str, Option<String>)>,
    has_changed: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(target: &'a RegistryClient, timeout: Duration, interrupt: Interrupt) -> Writer<'a> {
        Writer { target, timeout, interrupt, importing: None, has_changed: false }
    }

    /// Returns true if the target has accepted a change, or may have.
    pub(super) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Makes the changes, and calls `on_done` for each. Returns the refused steps with the target's reasons.
    ///
    /// # Errors
    /// After a signal, or if the target accepts no changes.
    pub(super) fn apply(
        &mut self,
        steps: &[Step<'a>],
        mut on_done: impl FnMut(&Step<'a>),
    ) -> Result<Vec<(String, String)>, String> {
        let mut refused = Vec::new();
        let bar = progress("Copying", steps.len() as u64, "{pos}/{len} changes");
        let applied = bar.wrap_iter(steps.iter()).try_for_each(|step| {
            check_interrupt(self.interrupt)?;
            if self.importing.as_ref().map(|(subject, _)| *subject) != step.subject() {
                self.restore_mode()?;
            }
            let result = match self.enter_import_mode(step.subject()) {
                Err(error) if error.code == Some(NOT_PERMITTED) => return Err(error.message),
                entered => entered.and_then(|()| self.make(step)),
            };
            match result {
                Ok(()) => on_done(step),
                Err(error) if is_refusal(&error) => refused.push((step.to_string(), error.message)),
                Err(error) => return Err(format!("cannot copy {step}: {error}")),
            }
            Ok(())
        });
        bar.finish_and_clear();
        match (applied, self.restore_mode()) {
            (Ok(()), Ok(())) => Ok(refused),
            (Err(first), Err(second)) => Err(format!("The import has stopped: {} Also, {second}", with_period(&first))),
            (Err(reason), _) | (_, Err(reason)) => Err(format!("The import has stopped: {reason}")),
        }
    }

    fn make(&mut self, step: &Step<'_>) -> RegistryResult<()> {
        match *step {
            Step::Register(version) => {
                let mut body = version.schema.body();
                body["id"] = version.id.into();
                body["version"] = version.number.into();
                self.send(Method::POST, &format!("{}/versions", subject_path(&version.subject)), Some(&body))
            }
            // "Not found" is also the response to a repeated deletion.
            Step::Delete(version) => {
                optional(self.send(Method::DELETE, &version_path(&version.subject, version.number), None)).map(drop)
            }
            Step::Configure(subject, config) => {
                let [level, normalize] = COPIED_CONFIGS.map(|name| config.get(name));
                let fields = [("compatibility", level), ("normalize", normalize)];
                let body = fields.into_iter().filter_map(|(name, value)| Some((name, value?.clone()))).collect();
                self.send(Method::PUT, &scoped_path("config", subject), Some(&body))
            }
            Step::EndImportMode(_) => Ok(()),
        }
    }

    fn enter_import_mode(&mut self, subject: Option<&'a str>) -> RegistryResult<()> {
        let Some(subject) = subject.filter(|_| self.importing.is_none()) else { return Ok(()) };
        let earlier = Reader::new(self.target, self.timeout).mode(Some(subject))?.filter(|mode| mode != IMPORT_MODE);
        let result = self.set_mode(subject, IMPORT_MODE);
        if result.as_ref().err().is_none_or(has_unknown_outcome) {
            self.importing = Some((subject, earlier));
        }
        result
    }

    fn restore_mode(&mut self) -> Result<(), String> {
        let Some((subject, earlier)) = self.importing.take() else { return Ok(()) };
        let restored = match &earlier {
            Some(mode) => self.set_mode(subject, mode),
            None => optional(self.send(Method::DELETE, &scoped_path("mode", Some(subject)), None)).map(drop),
        };
        restored.map_err(|error| {
            let earlier = earlier.as_deref().unwrap_or("the global mode");
            format!("subject {subject} may still have the mode {IMPORT_MODE} in place of {earlier}: {error}")
        })
    }

    fn set_mode(&mut self, subject: &str, mode: &str) -> RegistryResult<()> {
        let path = format!("{}?force=true", scoped_path("mode", Some(subject)));
        self.send(Method::PUT, &path, Some(&json!({ "mode": mode })))
    }

    /// Sends a change, and repeats it while its outcome is unknown. Each change of an import is safe to repeat.
    fn send(&mut self, method: Method, path: &str, body: Option<&Value>) -> RegistryResult<()> {
        let mut backoff = Backoff::new(self.timeout);
        loop {
            let result = self.target.request(method.clone(), path, body).map(drop);
            self.has_changed |= result.as_ref().err().is_none_or(has_unknown_outcome);
            match result {
                Err(error) if (has_unknown_outcome(&error) || error.status == Some(429)) && backoff.wait() => {}
                result => return result,
            }
        }
    }
}

fn has_unknown_outcome(error: &RegistryError) -> bool {
    error.status.is_none_or(|status| status >= 500)
}
