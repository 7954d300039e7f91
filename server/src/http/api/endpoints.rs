//! The list of all endpoints.

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use corelog_broker::stats::summary::Event;

use super::call::Call;
use super::endpoint::{Effect, Endpoint, NoQuery};
use super::{cluster, groups, mirrors, operations, records, security, session, topic_schemas, topics};
use crate::gateway::callers::Workload;
use crate::http::problem::ApiResult;

/// The OpenAPI document. A test checks that it matches [`all`].
const OPENAPI: &str = include_str!("../../../docs/openapi.json");

fn openapi(call: &Call, _: NoQuery) -> ApiResult<()> {
    call.respond_bytes(StatusCode::OK, Bytes::from_static(OPENAPI.as_bytes()));
    Ok(())
}

#[rustfmt::skip]
pub(super) fn all() -> Vec<Endpoint> {
    use {Endpoint as E, Method as M};
    vec![
        E::custom::<_, serde_json::Value>("/openapi.json", openapi).effect(Effect::Public)
            .about("Get this document."),
        E::new(M::GET, "/session", session::get).effect(Effect::Public)
            .about("Describe the caller. The response also lists the ways to log in."),
        E::new(M::POST, "/session", session::log_in).effect(Effect::Public)
            .about("Log in. Later requests need both the cookie and the header X-CSRF-Token."),
        E::new(M::DELETE, "/session", session::log_out).effect(Effect::Public)
            .about("Log out."),
        E::new(M::POST, "/session/oidc", session::begin_oidc).effect(Effect::Public).asking_provider()
            .about("Begin a login at the OpenID provider. The response sets a cookie, which lasts ten minutes."),
        E::new(M::POST, "/session/oidc/callback", session::finish_oidc).effect(Effect::Public).asking_provider()
            .about("Finish a login at the OpenID provider. Needs the cookie of its beginning. Later requests need both \
                    the new cookie and the header X-CSRF-Token."),

        E::new(M::GET, "/cluster", cluster::overview)
            .about("Get the health and the nodes. The controller and the load need Describe on the cluster."),
        E::new(M::GET, "/cluster/traffic", cluster::traffic)
            .about("Get the traffic of up to the last hour, oldest first. Needs Describe on the cluster."),
        E::new(M::POST, "/cluster/rebalance", operations::rebalance)
            .about("Even out the replicas and leaders of the nodes. Needs Alter on the cluster."),
        E::new(M::GET, "/explain", cluster::explain).workload(Workload::Explain)
            .about("Explain the problems of the cluster or of one part. It observes a lagging group for six seconds."),
        E::new(M::GET, "/events", cluster::events)
            .about("List the last 200 cluster events that this node has seen, newest first. Needs Describe on the \
                    cluster, and on the topics that an event names."),
        E::custom::<_, Event>("/events/stream", cluster::event_stream).workload(Workload::Stream)
            .about("Follow the cluster events. Each server-sent event has the name `event`."),

        E::new(M::GET, "/nodes", cluster::nodes)
            .about("List the nodes. Their load needs Describe on the cluster."),
        E::new(M::GET, "/nodes/{node}", cluster::node)
            .about("Describe a node. Its load needs Describe on the cluster."),
        E::new(M::GET, "/nodes/{node}/cores", cluster::cores)
            .about("List the cores of a broker. Needs Describe on the cluster."),
        E::new(M::GET, "/nodes/{node}/dirs", cluster::dirs)
            .about("List the directories of a broker. Needs Describe on the cluster."),
        E::new(M::GET, "/nodes/{node}/configs", cluster::configs)
            .about("List the configs of a broker, without secrets. Needs DescribeConfigs on the cluster."),
        E::new(M::POST, "/nodes/{node}/drain", operations::drain)
            .about("Move all leaderships away from a node. Needs Alter on the cluster."),
        E::new(M::DELETE, "/nodes/{node}/drain", operations::undrain)
            .about("Let a drained node lead partitions again. Needs Alter on the cluster."),
        E::new(M::POST, "/nodes/{node}/decommission", operations::decommission)
            .about("Move all replicas away from a node, and remove it. Needs Alter on the cluster."),
        E::new(M::GET, "/operations", operations::list)
            .about("List the running and the last finished operations, newest first. Needs Describe on the cluster."),
        E::new(M::GET, "/operations/{operation}", operations::get)
            .about("Get the progress of an operation. Needs Describe on the cluster."),
        E::new(M::DELETE, "/operations/{operation}", operations::cancel)
            .about("Cancel an operation. Its finished moves remain. Needs Alter on the cluster."),

        E::new(M::GET, "/topics", topics::list)
            .about("List the topics that the caller may describe, by name."),
        E::new(M::POST, "/topics", topics::create).status(StatusCode::CREATED)
            .about("Create a topic. Needs Create on the topic or the cluster."),
        E::new(M::GET, "/topics/{topic}", topics::get)
            .about("Describe a topic. Needs Describe on the topic."),
        E::new(M::PATCH, "/topics/{topic}", topics::alter)
            .about("Add partitions or change configs. Needs Alter or AlterConfigs on the topic."),
        E::new(M::DELETE, "/topics/{topic}", topics::delete)
            .about("Delete a topic with all its records. Needs Delete on the topic."),
        E::new(M::GET, "/topics/{topic}/partitions", topics::partitions)
            .about("List the partitions of a topic. Needs Describe on the topic."),
        E::new(M::GET, "/topics/{topic}/configs", topics::configs)
            .about("List the configs of a topic. Needs DescribeConfigs on the topic."),
        E::new(M::GET, "/topics/{topic}/groups", groups::of_topic)
            .about("List the groups that read a topic and that the caller may describe, highest lag first."),
        E::new(M::POST, "/topics/{topic}/replicas", operations::set_replicas)
            .about("Change the replication factor of a topic. Needs Alter on the cluster."),
        E::new(M::GET, "/topics/{topic}/records", records::read).workload(Workload::Scan)
            .about("Read or search records. Needs Read on the topic."),
        E::new(M::GET, "/topics/{topic}/schemas", topic_schemas::describe).workload(Workload::Schemas)
            .about("Get the schemas with which new records can be encoded. Needs Describe on the topic."),
        E::new(M::POST, "/topics/{topic}/records", records::produce)
            .about("Produce records. Repeating a request writes its records again. Needs Write on the topic."),
        E::custom::<_, records::RecordEvent>("/topics/{topic}/records/stream", records::stream).workload(Workload::Stream)
            .about("Follow a topic. Each server-sent event has the name `records`. With at most 1,024 partitions, \
                    it also has an id at which the stream can resume. Needs Read on the topic."),

        E::new(M::GET, "/groups", groups::list)
            .about("List the groups that the caller may describe, by name. With Describe on the cluster, \
                    the total and the warnings cover the others too."),
        E::new(M::GET, "/lag", groups::lagging)
            .about("List the groups that are furthest behind, as measured within the last seconds."),
        E::new(M::GET, "/groups/{group}", groups::get)
            .about("Describe a group. Needs Describe on the group."),
        E::new(M::DELETE, "/groups/{group}", groups::delete)
            .about("Delete a group without members, and its offsets. Needs Delete on the group."),
        E::new(M::GET, "/groups/{group}/members", groups::members)
            .about("List the members of a group. Needs Describe on the group."),
        E::new(M::GET, "/groups/{group}/history", groups::history)
            .about("Get the lag of a group over up to the last hour, oldest first. Needs Describe on the group."),
        E::new(M::GET, "/groups/{group}/offsets", groups::offsets)
            .about("List the offsets and lags of a group. Needs Describe on the group and its topics."),
        E::new(M::GET, "/groups/{group}/offsets/preview", groups::preview)
            .about("Compute new offsets for a group, and change nothing. Needs Describe on the group and the topics."),
        E::new(M::PATCH, "/groups/{group}/offsets", groups::set_offsets)
            .about("Commit the offsets of a preview. Fails if the group has members, or has committed since. Needs \
                    Read on the group and the topics."),

        E::new(M::GET, "/mirrors", mirrors::list)
            .about("List the mirrors, by name. Needs Describe on the cluster."),
        E::new(M::GET, "/mirrors/{mirror}", mirrors::get)
            .about("Describe a mirror. Needs Describe on the cluster."),
        E::new(M::GET, "/mirrors/{mirror}/topics", mirrors::topics)
            .about("List the topics that a mirror has or ignores, by name. Needs Describe on the cluster."),

        E::new(M::GET, "/clients", cluster::clients)
            .about("List the client connections, those with the most bytes first. Needs Describe on the cluster."),
        E::new(M::GET, "/transactions", cluster::transactions)
            .about("List the open transactions whose ids the caller may describe."),
        E::new(M::GET, "/acls", security::acls)
            .about("List the ACLs. Needs Describe on the cluster."),
        E::new(M::POST, "/acls", security::create_acls)
            .about("Create ACLs. Needs Alter on the cluster."),
        E::new(M::DELETE, "/acls", security::delete_acl)
            .about("Delete exactly one ACL. Needs Alter on the cluster."),
        E::new(M::GET, "/users", security::users)
            .about("List the SCRAM users. Needs Describe on the cluster."),
        E::new(M::PUT, "/users/{user}", security::set_user)
            .about("Create a SCRAM user or change its password. Needs Alter on the cluster."),
        E::new(M::DELETE, "/users/{user}", security::delete_user)
            .about("Delete a SCRAM user, but not its ACLs. Needs Alter on the cluster."),
        E::new(M::GET, "/quotas", security::quotas)
            .about("List the client quotas. Needs DescribeConfigs on the cluster."),
    ]
}
