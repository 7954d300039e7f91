//! Chooses the value of each field of a generated request.
//!
//! A field is recognized by its name. Values are valid where possible, because a rejected request stores nothing. A
//! field without a rule gets its default, or the episode's text.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use testkit::TestRng;
use wire::protocol::{ApiKey, Uuid};
use wire::record::{BatchBuilder, Codec};

use super::codec::Response;
use super::schema::Field;

/// The longest string that leaves space for an index within the protocol's limit.
const LONGEST: usize = 32_000;
/// Lengths just below the limits that a broker may apply to names.
const BELOW_LIMITS: [usize; 5] = [240, 500, 1_000, 2_000, 4_000];

/// The names that a sequence of related requests shares, and the ids that the broker has given out for them.
pub(super) struct Episode {
    /// Whether the requests tend to have long strings and long arrays.
    pub(super) is_heavy: bool,
    client_id: String,
    group: String,
    member: String,
    transactional_id: String,
    /// The value of the strings that have no rule.
    text: String,
    is_static_member: bool,
    topic: (String, Uuid),
    numbers: BTreeMap<String, i64>,
    bytes: BTreeMap<String, Vec<u8>>,
}

impl Episode {
    /// Chooses names. Most come from a small set, so that an episode meets the state of earlier ones.
    pub(super) fn new(rng: &mut TestRng, topics: &[(String, Uuid)]) -> Episode {
        let is_heavy = rng.one_in(6);
        let mut name = |prefix: &str| {
            let length = match rng.below(if is_heavy { 4 } else { 20 }) {
                0 => LONGEST,
                1 => *rng.pick(&BELOW_LIMITS),
                _ => 0,
            };
            let count = if rng.one_in(3) { 1 << 20 } else { 6 };
            let name = format!("{prefix}{}", rng.below(count));
            let padding = "a".repeat(length.saturating_sub(name.len()));
            name + &padding
        };
        // A share consumer's id is a UUID in base64.
        let member = Some(name("member-")).filter(|name| name.len() > 22);
        Episode {
            is_heavy,
            client_id: name("client-"),
            group: name("group-"),
            transactional_id: name("txn-"),
            text: name("text-"),
            member: member.unwrap_or_else(|| format!("{:A>21}Q", rng.below(6))),
            is_static_member: rng.one_in(4),
            topic: rng.pick(topics).clone(),
            numbers: BTreeMap::new(),
            bytes: BTreeMap::new(),
        }
    }

    /// Remembers the ids and epochs in a response for the following requests.
    pub(super) fn learn(&mut self, api: ApiKey, response: Response) {
        if response.error_code == 0 {
            self.numbers.extend(response.numbers);
            if api == ApiKey::ShareFetch || api == ApiKey::ShareAcknowledge {
                *self.numbers.entry("ShareSessionEpoch".to_owned()).or_default() += 1;
            }
        }
        self.bytes.extend(response.bytes);
    }

    /// Makes the following requests come from another member of the same group.
    pub(super) fn change_member(&mut self) {
        let next = char::from(b'A' + (self.member.as_bytes()[0] + 1) % 26);
        self.member.replace_range(..1, &next.to_string());
        self.bytes.remove("MemberId");
        self.numbers.retain(|name, _| name.starts_with("Producer"));
    }
}

/// The position of a field within a request.
#[derive(Clone, Copy, Default)]
pub(super) struct Place<'a> {
    /// The name of the enclosing struct.
    pub(super) parent: &'a str,
    /// The index in the innermost array that has several elements.
    pub(super) index: usize,
}

/// The choices for one request.
pub(super) struct Values<'a> {
    api: ApiKey,
    episode: &'a Episode,
    rng: &'a mut TestRng,
    long_arrays: Vec<(&'a Field, usize)>,
    /// Whether all elements of an array are equal.
    repeats: bool,
    /// Whether the strings without a rule are short, which leaves space for more elements.
    has_short_text: bool,
    /// Selects among the valid values of the fields that must agree with each other.
    variant: usize,
    max_bytes: usize,
    elements_left: usize,
}

impl<'a> Values<'a> {
    /// Chooses which of the request's `arrays` are long.
    pub(super) fn new(api: ApiKey, arrays: &[&'a Field], episode: &'a Episode, rng: &'a mut TestRng) -> Values<'a> {
        let is_heavy = episode.is_heavy && !rng.one_in(3);
        let lengths: &[usize] = match (is_heavy, rng.below(8)) {
            (false, 0) => &[3, 3],
            (false, _) => &[],
            (true, 0) => &[250, 250],
            (true, 1) => &[200],
            (true, 2..5) => &[2_000],
            (true, 5) => &[15_000],
            (true, _) => &[65_000],
        };
        // An inner array multiplies the strings before it, so it is chosen more often.
        let mut choose = || arrays[(0..2).map(|_| rng.below(arrays.len() as u64)).max().unwrap_or(0) as usize];
        let long_arrays = lengths.iter().filter(|_| !arrays.is_empty()).map(|length| (choose(), *length)).collect();
        Values {
            api,
            episode,
            long_arrays,
            repeats: rng.one_in(2),
            has_short_text: rng.one_in(3),
            variant: rng.below(1 << 16) as usize,
            max_bytes: if is_heavy && rng.one_in(40) { 30 << 20 } else { *rng.pick(&[60 << 10, 900 << 10, 3 << 20]) },
            elements_left: 70_000,
            rng,
        }
    }

    /// Describes the choices for a failure message.
    pub(super) fn describe(&self) -> String {
        let Episode { client_id, group, member, transactional_id, text, topic, .. } = self.episode;
        let arrays = Vec::from_iter(self.long_arrays.iter().map(|(field, length)| format!("{}={length}", field.name)));
        let lengths = [client_id, group, member, transactional_id, text].map(String::len);
        format!(
            "arrays {arrays:?}, repeats {}, topic {:.8}, lengths of client, group, member, txn and text {lengths:?}",
            self.repeats, topic.0
        )
    }

    pub(super) fn client_id(&self) -> String {
        self.episode.client_id.clone()
    }

    pub(super) fn array_length(&mut self, field: &Field) -> usize {
        let long = self.long_arrays.iter().find(|(long, _)| std::ptr::eq(*long, field));
        let is_usually_empty = match &*field.name {
            "Assignments" => self.api != ApiKey::SyncGroup,
            "TopicPartitions" => self.api == ApiKey::ConsumerGroupHeartbeat,
            "SourceTopicRegex" | "ActiveTasks" | "StandbyTasks" | "WarmupTasks" | "TopicConfigs"
            | "CopartitionGroups" => true,
            "RepartitionSourceTopics" | "RepartitionSinkTopics" => true,
            "AcknowledgementBatches" => !self.episode.numbers.contains_key("ShareSessionEpoch"),
            name => {
                name.contains("Filter") && name != "Filters" || ["ForgottenTopicsData", "Deletions"].contains(&name)
            }
        };
        long.map_or(usize::from(!is_usually_empty), |(_, length)| *length)
    }

    /// Returns true if another element fits into a request that has `bytes` so far.
    pub(super) fn admits_element(&mut self, bytes: usize) -> bool {
        self.elements_left = self.elements_left.saturating_sub(1);
        self.elements_left > 0 && bytes < self.max_bytes
    }

    pub(super) fn is_null(&mut self, field: &Field) -> bool {
        match &*field.name {
            _ if self.long_arrays.iter().any(|(long, _)| std::ptr::eq(*long, field)) => false,
            "Topology" => self.episode.numbers.get("MemberEpoch").is_some_and(|epoch| *epoch != 0),
            "ActiveTasks" | "StandbyTasks" | "WarmupTasks" => false,
            "GroupInstanceId" | "InstanceId" => !self.episode.is_static_member,
            "TransactionalId" => self.api == ApiKey::Produce && !self.episode.numbers.contains_key("ProducerId"),
            "Records" | "GroupId" | "MemberId" | "Value" | "SubscribedTopicNames" | "TopicPartitions" => false,
            "ClusterId" | "ServerAssignor" | "OwnerPrincipalName" | "Assignments" | "Cursor" => !self.rng.one_in(10),
            // Without a filter, DeleteAcls would keep the ACLs from accumulating.
            "ResourceNameFilter" if self.api == ApiKey::DeleteAcls => self.rng.one_in(20),
            _ => self.variant.is_multiple_of(2),
        }
    }

    fn index(&self, place: Place<'_>) -> usize {
        if self.repeats { 0 } else { place.index }
    }

    /// Returns `name` for the first element, and a different name for each other element.
    fn numbered(&self, name: &str, place: Place<'_>) -> String {
        match self.index(place) {
            0 => name.to_owned(),
            index => format!("{name}{index}"),
        }
    }

    fn text(&self, place: Place<'_>) -> String {
        self.numbered(if self.has_short_text { "x" } else { &self.episode.text }, place)
    }

    fn topic(&self, place: Place<'_>) -> String {
        let is_new = matches!(self.api, ApiKey::CreateTopics | ApiKey::DeleteTopics);
        if is_new || self.variant.is_multiple_of(5) {
            return self.text(place);
        }
        self.numbered(&self.episode.topic.0, place)
    }

    /// Returns a resource type of the config APIs, with a name, a config and a value that are valid for it.
    fn config(&self, place: Place<'_>) -> (i64, String, &'static str, String) {
        let replicas = || "1:1,".repeat(self.text(place).len() / 4) + "1:1";
        match self.variant / 8 % 5 {
            0 | 1 => (2, self.topic(place), "leader.replication.throttled.replicas", replicas()),
            2 => (32, self.numbered(&self.episode.group, place), "share.auto.offset.reset", "earliest".to_owned()),
            3 => (16, self.text(place), "metrics", self.text(place)),
            _ => (4, ["", "1"][self.variant % 2].to_owned(), "unknown.setting", self.text(place)),
        }
    }

    pub(super) fn string(&mut self, field: &Field, place: Place<'_>) -> String {
        let episode = self.episode;
        let is_acl = matches!(self.api, ApiKey::CreateAcls | ApiKey::DescribeAcls | ApiKey::DeleteAcls);
        let is_config = place.parent.ends_with("Config");
        match &*field.name {
            "GroupId" | "GroupIds" | "Groups" | "GroupsNames" | "CoordinatorKeys" => {
                self.numbered(&episode.group, place)
            }
            "TransactionalId" | "TransactionalIds" | "V3AndBelowTransactionalId" => {
                self.numbered(&episode.transactional_id, place)
            }
            "MemberId" => match episode.bytes.get("MemberId") {
                Some(id) => self.numbered(&String::from_utf8_lossy(id), place),
                None if self.api.code() >= ApiKey::ConsumerGroupHeartbeat.code() => episode.member.clone(),
                None => String::new(),
            },
            "GroupInstanceId" | "InstanceId" => self.numbered(&episode.member, place),
            "ProtocolType" => "consumer".to_owned(),
            "ProtocolName" => episode.text.clone(),
            "Name" if self.api == ApiKey::StreamsGroupHeartbeat => self.numbered("changelog", place),
            "SourceTopics" => self.topic(place),
            "Name" if self.api == ApiKey::JoinGroup => self.numbered(&episode.text, place),
            "SubscribedTopicRegex" | "TransactionalIdPattern" => {
                let patterns = [".*", "t.*|w.*", "(?:.{1000}){30}", "txn-.(?:(?:a?){1000}){40}", ".*a[ab]{999}c?"];
                let alternatives = "(a|b)*".repeat(episode.text.len() / 6);
                patterns.get(self.variant / 2 % 6).map_or(alternatives, |pattern| (*pattern).to_owned())
            }
            "Name" | "ConfigurationKeys" if is_config || field.name != "Name" => match self.api {
                ApiKey::CreateTopics => self.numbered("leader.replication.throttled.replicas", place),
                _ => self.numbered(self.config(place).2, place),
            },
            "Value" if self.api == ApiKey::CreateTopics => "1:1,".repeat(self.text(place).len() / 4) + "1:1",
            "Value" => self.config(place).3,
            "ResourceName" if !is_acl => self.config(place).1,
            "Principal" | "PrincipalFilter" => format!("User:{}", self.text(Place::default())),
            "PrincipalType" | "OwnerPrincipalType" => "User".to_owned(),
            "Host" | "HostFilter" => "*".to_owned(),
            "EntityType" => self.numbered(["user", "client-id"][self.variant / 2 % 2], Place::default()),
            "Key" if self.api == ApiKey::AlterClientQuotas => "producer_byte_rate".to_owned(),
            "TopicName" if self.api == ApiKey::DescribeQuorum => "__cluster_metadata".to_owned(),
            "Name" if place.parent.contains("Scram") || place.parent == "UserName" => self.text(place),
            "Name" | "Topic" | "Topics" | "TopicName" | "TopicNames" | "SubscribedTopicNames" => self.topic(place),
            _ => self.text(place),
        }
    }

    pub(super) fn uuid(&mut self, field: &Field, place: Place<'_>) -> Uuid {
        if field.name != "TopicId" || matches!(self.api, ApiKey::Metadata | ApiKey::DeleteTopics) {
            return Uuid::ZERO;
        }
        Uuid((u128::from_be_bytes(self.episode.topic.1.0) ^ self.index(place) as u128).to_be_bytes())
    }

    pub(super) fn number(&mut self, field: &Field, place: Place<'_>) -> i64 {
        let name = field.name.trim_start_matches("V3AndBelow");
        let known = |name: &str, default: i64| self.episode.numbers.get(name).copied().unwrap_or(default);
        let is_acl = matches!(self.api, ApiKey::CreateAcls | ApiKey::DescribeAcls | ApiKey::DeleteAcls);
        let index = self.index(place) as i64;
        match name {
            "ProducerId" | "ProducerEpoch" | "GenerationId" => known(name, -1),
            "GenerationIdOrMemberEpoch" => known("MemberEpoch", known("GenerationId", -1)),
            "MemberEpoch" | "SessionId" | "ShareSessionEpoch" => known(name, 0),
            "SessionEpoch" => i64::from(known("SessionId", 0) != 0),
            "Partitions" if place.parent == "TopicInfo" => 0,
            "Index" | "Partition" | "Partitions" | "PartitionIndex" | "PartitionIndexes" => index,
            "FirstOffset" | "LastOffset" | "ProducerIdFilters" => index,
            "SessionTimeoutMs" | "TransactionTimeoutMs" => *self.rng.pick(&[200, 600_000, 600_000]),
            // The short timeout ends the wait for absent members, but on a busy machine it expires before SyncGroup.
            "RebalanceTimeoutMs" => *self.rng.pick(&[5, 3_000]),
            "MaxWaitMs" => 1,
            "TimeoutMs" | "timeoutMs" => 30_000,
            "MaxBytes" | "PartitionMaxBytes" | "MaxRecords" | "BatchSize" | "ResponsePartitionLimit" => {
                *self.rng.pick(&[500, 1 << 20, i32::MAX.into()])
            }
            "NumPartitions" | "Count" if self.episode.is_heavy => [1, 1, 3_000, 1 << 30][self.variant % 4],
            "NumPartitions" | "ReplicationFactor" | "BrokerIds" | "Replicas" | "Mechanism" | "AcknowledgeTypes" => 1,
            "Count" => 3,
            "DeliveryState" => self.variant as i64 % 2 * 2,
            "Acks" | "ReplicaId" | "CurrentLeaderEpoch" => -1,
            "Timestamp" => [-1, -2, -3, 0][self.variant % 4],
            // No node has this id, so the broker under test stays in the cluster.
            "BrokerId" | "VoterId" | "ControllerId" => 77,
            "Iterations" => 4_096,
            "ResourceType" | "ResourceTypeFilter" if is_acl => 2,
            "ResourceType" | "ResourceTypes" => self.config(place).0,
            "ResourcePatternType" => 3 + self.variant as i64 / 2 % 2,
            "PatternTypeFilter" => 1 + self.variant as i64 / 2 % 2,
            "Operation" | "PermissionType" => 3,
            "ConfigOperation" => self.variant as i64 / 2 % 2 * 2,
            "MatchType" => 2 - 2 * (self.variant as i64 % 2),
            "KeyType" | "IsolationLevel" | "Committed" | "EndpointType" | "UpgradeType" => self.variant as i64 / 2 % 2,
            "ValidateOnly" | "validateOnly" | "AllowAutoTopicCreation" => i64::from(self.rng.one_in(8)),
            _ if name.starts_with("Include") => 1,
            _ => field.default.as_deref().and_then(|default| default.parse().ok()).unwrap_or(0),
        }
    }

    pub(super) fn bytes(&mut self, field: &Field, place: Place<'_>) -> Vec<u8> {
        match &*field.name {
            "Records" => self.batch(place),
            "Body" => serde_json::to_vec(&self.json_body()).expect("a value is serializable"),
            name => self.episode.bytes.get(name).cloned().unwrap_or_else(|| self.text(place).into_bytes()),
        }
    }

    fn batch(&mut self, place: Place<'_>) -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        if place.index == 0 {
            batch = batch.codec(*self.rng.pick(&Codec::ALL));
        }
        if let Some(id) = self.episode.numbers.get("ProducerId") {
            let epoch = self.episode.numbers["ProducerEpoch"] as i16;
            batch = batch.producer(*id, epoch, 0).transactional(true);
        }
        let text = self.text(place);
        for _ in 0..if place.index == 0 && self.episode.is_heavy { 30 } else { 1 } {
            batch.append(1_700_000_000_000, Some(b"key"), Some(text.as_bytes()), &[]);
        }
        batch.finish()
    }

    /// Returns a list for a JSON body. It is long in most requests of a heavy episode.
    fn list<T>(&mut self, element: impl Fn(&Self, Place<'_>) -> T) -> Vec<T> {
        let first_bytes = self.text(Place::default()).len().max(self.episode.group.len()) + self.episode.topic.0.len();
        let length = if self.episode.is_heavy { *self.rng.pick(&[1, 90, 2_000, 60_000, 1_000_000]) } else { 1 };
        let length = length.min(self.max_bytes / first_bytes);
        (0..length).map(|index| element(self, Place { parent: "", index })).collect()
    }

    /// Returns the body of one of Corelog's own APIs.
    fn json_body(&mut self) -> Value {
        let topic = self.topic(Place::default());
        let group = self.episode.group.clone();
        let text = self.text(Place::default());
        let many = u32::MAX;
        let topics = self.list(Self::topic);
        let choices = match self.api {
            ApiKey::CorelogRemoteStorage => {
                let configs = BTreeMap::from_iter(topics.iter().map(|name| (name, "")));
                json!([
                    "status",
                    { "verify": [topic, 0, 0] },
                    { "plan_adoption": [topic, 0, { "named": text }] },
                    { "resume_retention": [topic, self.list(Self::index)] },
                    { "restore": { "inherited": [configs, 0] } },
                ])
            }
            ApiKey::CorelogOperations => {
                let goal = json!({ "set_replicas": { "topics": topics, "replicas": 1 } });
                json!(["list", "balance", { "plan": { "goal": goal } }, { "start": { "goal": goal } }])
            }
            ApiKey::CorelogLag => {
                let offsets = self.list(|values, place| (values.index(place), 0));
                let groups = self.list(|values, place| values.numbered(&values.episode.group, place));
                json!([{ "offsets": [[topic, offsets]], "group": group }, { "groups": groups }])
            }
            ApiKey::CorelogNodeStats => json!([{ "max_topics": many, "max_clients": many }, { "unknown": topics }]),
            ApiKey::CorelogDiagnostics => json!(["metrics", "log", topics]),
            ApiKey::CorelogSummary => {
                let query = json!({
                    "after": "", "contains": text, "only_unhealthy": false, "with_internal": true, "limit": many
                });
                json!([
                    "totals",
                    { "topics": query },
                    { "topic_usage": topics },
                    { "remote_bytes": topic },
                    { "adding_replicas": topics },
                    { "usage": { "with_cores": true } },
                    { "traffic": { "window_s": many } },
                    { "lagging_groups": { "order": "records", "limit": many } },
                    { "lag_history": group },
                    { "events": { "after_ms": 0 } },
                ])
            }
            ApiKey::CorelogSchemas => json!([
                { "read": { "offset": 0, "last_epoch": -1 } },
                { "read": { "offset": -5, "last_epoch": many } },
                { "append": { "topic_id": text, "leader_epoch": 0, "offset": many } },
                "create",
                "take_over",
                "sync_metadata",
                { "reserve_ids": { "topic_id": text, "end": many } },
                "locate",
            ]),
            ApiKey::CorelogMirrors => {
                let settings = json!({ "topics": text, "groups": group, "copies_acls": true, "is_paused": false });
                let digests =
                    json!({ "topic": topic, "partition": 0, "of_source": false, "offset": 0, "of_records": true });
                let of_mirror = |action: Value| json!({ "mirror": ["mirror", action] });
                json!([
                    "status",
                    { "cuts": topic },
                    { "mirror": [text, "cancel_promotion"] },
                    of_mirror(json!({ "topics": [topic, 0] })),
                    of_mirror(json!({ "digests": digests })),
                    of_mirror(json!({ "create": { "settings": settings, "is_dry_run": false } })),
                    of_mirror(json!({ "alter": { "before": settings, "after": settings, "retries": true } })),
                    of_mirror(json!({ "delete": { "deletes_topics": true } })),
                    of_mirror(json!({ "promote": { "topics": topics, "needs_fence": false } })),
                    of_mirror(json!({ "failover": topics })),
                    of_mirror(json!({ "resync": { "topics": topics, "is_dry_run": false } })),
                    of_mirror(json!({ "attach": { "topics": topics, "is_dry_run": false } })),
                ])
            }
            api => panic!("the generator has no bodies for {api:?}; add them here"),
        };
        self.rng.pick(choices.as_array().expect("the choices are an array")).clone()
    }
}
