//! The requests about mirrors, which copy topics from another cluster, the *source*.
//!
//! One broker, the *runner*, knows the status of all mirrors. Any broker accepts changes. Only the brokers contact the
//! source, and they report its failures as NETWORK_EXCEPTION.

use std::time::Duration;

use engine::mirror::api::{
    Action, Created, Denial, DigestRequest, Digests, MirrorList, MirrorRequest, MirrorSettings, MirrorStatus,
    TopicOutcome, TopicPage, TopicStatus,
};
use serde::de::DeserializeOwned;
use wire::protocol::{ApiKey, ErrorCode};

use super::client::{AdminClient, Target};
use super::clock::Backoff;
use super::error::{AdminError, AdminResult, ErrorKind, did_you_mean};

const API: ApiKey = ApiKey::CorelogMirrors;
/// How long a read is repeated while the runner changes.
const RUNNER_WAIT: Duration = Duration::from_secs(12);
/// The time that a broker may need to find that the source does not respond. It is added to the client's timeout.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

impl AdminError {
    /// Returns true if a request about a mirror has failed because of the source, and has changed nothing.
    pub(crate) fn is_source_failure(&self) -> bool {
        self.code == Some(ErrorCode::NetworkException)
    }
}

fn about(name: &str, action: Action) -> MirrorRequest {
    MirrorRequest::Mirror(name.to_owned(), action)
}

impl AdminClient {
    /// Returns all mirrors, sorted by name. With Apache Kafka, the error is [`AdminError::is_unknown_api`].
    pub(crate) fn mirrors(&self) -> AdminResult<Vec<MirrorStatus>> {
        self.on_runner(|_, mirrors| Ok(mirrors))
    }

    /// Returns the status of one mirror.
    pub(crate) fn mirror(&self, name: &str) -> AdminResult<MirrorStatus> {
        find(self.mirrors()?, name)
    }

    /// Returns the topics of a mirror with all their partitions, sorted by name. The ignored topics are among them.
    pub(crate) fn mirror_topics(&self, name: &str) -> AdminResult<Vec<TopicStatus>> {
        self.mirror_with_topics(name).map(|(_, topics)| topics)
    }

    /// Returns the results of [`AdminClient::mirror`] and [`AdminClient::mirror_topics`].
    pub(crate) fn mirror_with_topics(&self, name: &str) -> AdminResult<(MirrorStatus, Vec<TopicStatus>)> {
        self.mirror_with_some_topics(name, None, usize::MAX)
    }

    /// Like [`AdminClient::mirror_with_topics`], for the partitions `after` a topic and a partition index. The first
    /// `limit` topics are complete, and at least one more follows them if there is one.
    pub(crate) fn mirror_with_some_topics(
        &self,
        name: &str,
        after: Option<(&str, i32)>,
        limit: usize,
    ) -> AdminResult<(MirrorStatus, Vec<TopicStatus>)> {
        self.on_runner(|runner, mirrors| {
            let status = find(mirrors, name)?;
            let mut topics = Vec::new();
            let mut after = after.map(|(topic, index)| (topic.to_owned(), index));
            loop {
                let page: TopicPage = self.read_json(runner, API, &about(name, Action::Topics(after)))?;
                append_page(&mut topics, page.topics);
                after = page.next;
                if after.is_none() || topics.len() > limit {
                    return Ok((status, topics));
                }
            }
        })
    }

    /// Calls `read` with the runner and its list of mirrors. Starts again if the runner changes or is not ready.
    fn on_runner<T>(&self, read: impl Fn(Target<'_>, Vec<MirrorStatus>) -> AdminResult<T>) -> AdminResult<T> {
        let list = |target| self.read_json::<MirrorList>(target, API, &MirrorRequest::Status);
        let mut backoff = Backoff::new(self.timeout().min(RUNNER_WAIT));
        loop {
            let mut runner = Target::Any;
            let mut found = list(runner);
            if let Ok(MirrorList { runner: Some(id), .. }) = found {
                runner = Target::Broker(id);
                found = list(runner);
            }
            let result = found.and_then(|found| match found.runner {
                None => read(runner, found.mirrors),
                Some(_) => Err(AdminError::from_code(
                    ErrorCode::NotController,
                    Some("The broker that runs the mirrors is changing; try again"),
                )),
            });
            let may_pass = |error: &AdminError| {
                matches!(error.code, Some(ErrorCode::NotController | ErrorCode::RequestTimedOut))
                    || runner != Target::Any && error.is_transient()
            };
            if !(result.as_ref().is_err_and(may_pass) && backoff.wait()) {
                return result;
            }
        }
    }

    /// Creates a mirror, after a broker has reached its source. A dry run only tests the source and the patterns.
    pub(crate) fn create_mirror(
        &self,
        name: &str,
        settings: &MirrorSettings,
        excluded_topics: &str,
        is_dry_run: bool,
    ) -> AdminResult<Created> {
        let excluded_topics = excluded_topics.to_owned();
        let request = about(name, Action::Create { settings: settings.clone(), excluded_topics, is_dry_run });
        let created = self.ask_source(Target::Any, &request)?;
        if !is_dry_run {
            self.await_visible(|| Ok(self.mirrors()?.iter().any(|mirror| mirror.name == name)));
        }
        Ok(created)
    }

    /// Replaces the settings `before` by `after`, and the excluded topics if some are given. With `retries`, the
    /// stopped partitions repeat their checks.
    pub(crate) fn alter_mirror(
        &self,
        name: &str,
        before: &MirrorSettings,
        after: &MirrorSettings,
        excluded_topics: Option<&str>,
        retries: bool,
    ) -> AdminResult<()> {
        let action = Action::Alter {
            before: before.clone(),
            after: after.clone(),
            retries,
            excluded_topics: excluded_topics.map(str::to_owned),
        };
        let request = about(name, action);
        self.change_json_idempotent::<()>(Target::Any, API, &request)?;
        let is_visible =
            |it: MirrorStatus| it.settings == *after && excluded_topics.is_none_or(|new| it.excluded_topics == new);
        self.await_visible(|| self.mirror(name).map(is_visible));
        Ok(())
    }

    /// Deletes a mirror. Its writable topics stay. It may have other topics only with `deletes_topics`.
    pub(crate) fn delete_mirror(&self, name: &str, deletes_topics: bool) -> AdminResult<()> {
        self.change_json(Target::Any, API, &about(name, Action::Delete { deletes_topics }))
    }

    /// Begins the promotion of `topics`, or of the whole mirror. It continues without the client.
    pub(crate) fn promote_mirror(&self, name: &str, topics: Option<Vec<String>>, needs_fence: bool) -> AdminResult<()> {
        self.change_json_idempotent(Target::Any, API, &about(name, Action::Promote { topics, needs_fence }))
    }

    /// Cancels the promotion of all topics that still follow the source.
    pub(crate) fn cancel_mirror_promotion(&self, name: &str) -> AdminResult<()> {
        self.change_json(Target::Any, API, &about(name, Action::CancelPromotion))
    }

    /// Ends the copying of `topics`, or of the whole mirror, without the source. The topics then become writable.
    pub(crate) fn fail_over_mirror(&self, name: &str, topics: Option<Vec<String>>) -> AdminResult<()> {
        self.change_json_idempotent(Target::Any, API, &about(name, Action::Failover(topics)))
    }

    /// Returns the source's denials of Write to every user that the mirror holds, beginning with the undecided ones.
    pub(crate) fn mirror_denials(&self, name: &str) -> AdminResult<Vec<Denial>> {
        self.on_runner(|runner, _| self.read_json(runner, API, &about(name, Action::Denials)))
    }

    /// Enforces the denials on the topics `kept`, and leaves out those on the topics `dropped`.
    pub(crate) fn decide_mirror_denials(&self, name: &str, kept: &[String], dropped: &[String]) -> AdminResult<()> {
        let action = Action::DecideDenials { kept: kept.to_vec(), dropped: dropped.to_vec() };
        self.change_json_idempotent(Target::Any, API, &about(name, action))
    }

    /// Lets a mirror copy the ACLs, configs and group offsets of a source whose metadata has stepped back.
    pub(crate) fn accept_mirror_source(&self, name: &str) -> AdminResult<()> {
        self.change_json_idempotent(Target::Any, API, &about(name, Action::AcceptSource))
    }

    /// Replaces local topics by empty copies.
    pub(crate) fn resync_mirror_topics(
        &self,
        name: &str,
        topics: &[String],
        is_dry_run: bool,
    ) -> AdminResult<Vec<TopicOutcome>> {
        self.ask_source(Target::Any, &about(name, Action::Resync { topics: topics.to_vec(), is_dry_run }))
    }

    /// Makes read-only local topics follow the source, and keeps their records.
    pub(crate) fn attach_mirror_topics(
        &self,
        name: &str,
        topics: &[String],
        is_dry_run: bool,
    ) -> AdminResult<Vec<TopicOutcome>> {
        self.ask_source(Target::Any, &about(name, Action::Attach { topics: topics.to_vec(), is_dry_run }))
    }

    /// Returns the checksums of the next part of a mirrored partition, or of its source.
    pub(crate) fn mirror_digests(&self, name: &str, request: &DigestRequest) -> AdminResult<Digests> {
        let leader = Target::Leader(&request.topic, request.partition);
        self.ask_source(leader, &about(name, Action::Digests(request.clone())))
    }

    /// Sends a request for which the broker contacts the source.
    fn ask_source<T: DeserializeOwned>(&self, target: Target<'_>, request: &MirrorRequest) -> AdminResult<T> {
        let patient = self.with_extra_time(SOURCE_TIMEOUT);
        if request.change().is_some() {
            return patient.change_json(target, API, request);
        }
        patient.read_json(target, API, request).map_err(|error| match error.code {
            // Other reads need only Describe.
            Some(ErrorCode::ClusterAuthorizationFailed) => error.replace_missing_acl(API, None),
            _ => error,
        })
    }
}

fn find(mut mirrors: Vec<MirrorStatus>, name: &str) -> AdminResult<MirrorStatus> {
    match mirrors.iter().position(|mirror| mirror.name == name) {
        Some(index) => Ok(mirrors.swap_remove(index)),
        None => {
            let suggestion = did_you_mean(name, mirrors.iter().map(|mirror| mirror.name.as_str()));
            let message = format!("There is no mirror {name}.{suggestion} Run `corelog mirror status` to see them all");
            Err(AdminError::new(ErrorKind::NotFound, message))
        }
    }
}

/// Appends the topics of a page. Its first topic may continue the last one of `topics`.
fn append_page(topics: &mut Vec<TopicStatus>, page: Vec<TopicStatus>) {
    for topic in page {
        match topics.last_mut().filter(|last| last.name == topic.name) {
            Some(last) => last.partitions.extend(topic.partitions),
            None => topics.push(topic),
        }
    }
}
