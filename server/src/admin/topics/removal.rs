//! Deletes topics. After each request, the coordinators check the offsets of all groups, so one request takes many.

use std::collections::BTreeMap;

use engine_coordinator::pattern::Pattern;
use engine_metadata::configs::topic_policy::PROTECTED_PATTERN;
use wire::protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::protocol::{ApiKey, Uuid};

use super::batch::{MAX_TOPICS, require_progress, send_until_admitted};
use crate::admin::configs::ConfigResource;
use crate::admin::metadata::TopicInfo;
use crate::admin::routing::omitted;
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, Target, check_resource};

impl AdminClient {
    /// Fails if a rule protects one of `topics`. A deletion has no dry run at the broker, so this predicts its refusal.
    /// It passes if the client may not read the rule.
    pub(crate) fn check_unprotected<'t>(&self, mut topics: impl Iterator<Item = &'t str>) -> AdminResult<()> {
        let configs = self.configs(ConfigResource::Cluster).unwrap_or_default();
        let text = configs.get(PROTECTED_PATTERN).and_then(|it| it.value.as_deref());
        let Some(mut pattern) = text.and_then(|text| Pattern::compile(text.trim()).ok()) else { return Ok(()) };
        match topics.find(|name| pattern.is_match(name) == Ok(true)) {
            Some(name) => Err(AdminError::invalid(format!("The rule {PROTECTED_PATTERN} protects the topic {name}"))),
            None => Ok(()),
        }
    }

    /// Deletes distinct topics by their ids, so that a newer topic of the same name is never deleted in its place.
    /// Returns the outcome of each, in order.
    pub(crate) fn delete_topics(&self, topics: &[TopicInfo]) -> Vec<AdminResult<()>> {
        let mut outcomes = BTreeMap::<Uuid, AdminResult<()>>::new();
        for topics in topics.chunks(MAX_TOPICS) {
            let results = send_until_admitted(topics, |pending| self.send_deletion(pending));
            outcomes.extend(topics.iter().map(|topic| topic.id).zip(results));
            let deleted = topics.iter().filter(|topic| outcomes[&topic.id].is_ok());
            let names = Vec::from_iter(deleted.map(|topic| topic.name.as_str()));
            self.await_visible(|| {
                let is_gone = |topic: TopicInfo| !outcomes.contains_key(&topic.id);
                Ok(names.is_empty() || self.find_topics(&names)?.into_values().flatten().all(is_gone))
            });
        }
        let outcome = |topic: &TopicInfo| {
            outcomes.remove(&topic.id).unwrap_or_else(|| Err(omitted())).map_err(|error| match error.kind {
                ErrorKind::NotFound => {
                    AdminError { message: format!("Topic {} has already been deleted.", topic.name), ..error }
                }
                _ => error,
            })
        };
        topics.iter().map(outcome).collect()
    }

    /// Returns the result for each topic, of which at least one is final.
    fn send_deletion(&self, topics: &[&TopicInfo]) -> AdminResult<Vec<AdminResult<()>>> {
        let states = topics.iter().map(|topic| DeleteTopicState { name: None, topic_id: topic.id });
        let request =
            DeleteTopicsRequest { topics: states.collect(), topic_names: Vec::new(), timeout_ms: self.timeout_ms() };
        self.change(Target::Any, &request, 6..=6, |response| {
            let by_id = BTreeMap::from_iter(response.responses.iter().map(|it| (it.topic_id, it)));
            require_progress(Vec::from_iter(topics.iter().map(|topic| {
                let it = by_id.get(&topic.id).ok_or_else(omitted)?;
                check_resource(ApiKey::DeleteTopics, &topic.name, it.error_code, it.error_message.as_deref())
            })))
        })
    }
}
