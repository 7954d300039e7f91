//! The ApiVersions handler, and the handlers that reject SASL requests sent outside an authentication exchange.

use engine_metadata::brokers::EndpointType;
use engine_metadata::features::{self, CORELOG_VERSION, FEATURES, Feature};
use engine_metadata::image::MetadataImage;
use engine_runtime::version::Version;
use wire::protocol::messages::api_versions::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
};
use wire::protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::protocol::{ApiKey, ErrorCode, Str};

use crate::apis::{self, Api};
use crate::broker::Broker;
use crate::request::{ConnectionError, RequestContext, Response};

/// First ApiVersions version that may list features with a minimum level of 0. Older clients treat that as an error
/// (KAFKA-17011).
const LEVEL_ZERO_VERSION: i16 = 4;

/// The node id in the request of a client that does not know which node it is connecting to.
const NO_NODE_ID: i32 = -1;

/// The client software name of Corelog's own tools. A response lists `corelog.version` only for this name, so that
/// Kafka's tools see exactly Kafka's features.
pub const CORELOG_SOFTWARE_NAME: &str = "corelog";

/// Handles ApiVersions: lists the supported APIs and features. For an unsupported request version, skips the body and
/// returns UNSUPPORTED_VERSION in a version 0 response.
///
/// # Errors
/// If the request is malformed.
pub async fn api_versions(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    if !ApiKey::ApiVersions.versions().contains(&context.version) {
        let api_keys = vec![version_range(ApiKey::ApiVersions)];
        let error_code = ErrorCode::UnsupportedVersion.code();
        return context.respond_with_version(&ApiVersionsResponse { error_code, api_keys, ..Default::default() }, 0);
    }
    let request = context.decode()?;
    if !is_well_formed(&request, context.version) {
        let error_code = ErrorCode::InvalidRequest.code();
        return context.respond(&ApiVersionsResponse { error_code, ..Default::default() });
    }
    context.client.stats.set_software(&request.client_software_name, &request.client_software_version);
    let image = broker.image();
    if context.client.endpoint_type() == EndpointType::Broker && is_misrouted(&request, &image, broker.node_id()) {
        let error_code = ErrorCode::RebootstrapRequired.code();
        return context.respond(&ApiVersionsResponse { error_code, ..Default::default() });
    }
    let is_supported =
        |key: &ApiKey| Api::of(*key).is_some_and(|api| api.is_supported_on(context.client.endpoint_type()));
    let mut response = ApiVersionsResponse {
        api_keys: apis::served().filter(is_supported).map(version_range).collect(),
        supported_features: supported_features(context.version),
        finalized_features_epoch: image.offset.max(0),
        finalized_features: finalized_features(&image),
        ..Default::default()
    };
    if &*request.client_software_name == CORELOG_SOFTWARE_NAME {
        let (name, level) = (Str::Borrowed(CORELOG_VERSION), features::version(&image).level());
        let min_version = Version::OLDEST_RUNNING.level();
        let max_version = broker.settings().max_version().level();
        response.supported_features.push(SupportedFeatureKey { name: name.clone(), min_version, max_version });
        response.finalized_features.push(FinalizedFeatureKey {
            name,
            max_version_level: level,
            min_version_level: level,
        });
    }
    context.respond(&response)
}

/// Returns true if this ApiVersions request is valid, so the client has no reason to retry it on this connection.
pub fn is_valid_request(context: &RequestContext) -> bool {
    ApiKey::ApiVersions.versions().contains(&context.version)
        && context.decode().is_ok_and(|request| is_well_formed(&request, context.version))
}

/// Returns true if the software name and version are valid, and the cluster id and node id are both given or both
/// absent.
fn is_well_formed(request: &ApiVersionsRequest<'_>, version: i16) -> bool {
    let software = [&request.client_software_name, &request.client_software_version];
    (version < 3 || software.iter().all(|name| is_software_name(name)))
        && request.cluster_id.is_some() == (request.node_id != NO_NODE_ID)
}

/// Returns true if the client meant to reach another cluster or node, for example at a reused address (KIP-1242).
fn is_misrouted(request: &ApiVersionsRequest<'_>, image: &MetadataImage, node_id: i32) -> bool {
    request.cluster_id.as_deref().is_some_and(|id| id != image.cluster_id || request.node_id != node_id)
}

fn version_range(api: ApiKey) -> ApiVersion {
    let versions = api.advertised_versions();
    ApiVersion { api_key: api.code(), min_version: *versions.start(), max_version: *versions.end() }
}

fn supported_features(version: i16) -> Vec<SupportedFeatureKey<'static>> {
    let advertised = FEATURES.iter().filter(|feature| version >= LEVEL_ZERO_VERSION || feature.min > 0);
    let key = |feature: &Feature| SupportedFeatureKey {
        name: Str::Borrowed(feature.name),
        min_version: feature.min,
        max_version: feature.max,
    };
    advertised.map(key).collect()
}

/// Returns the finalized feature levels, omitting features at level 0.
fn finalized_features(image: &MetadataImage) -> Vec<FinalizedFeatureKey<'static>> {
    let levels = FEATURES.iter().map(|feature| (feature.name, features::level(image, feature.name)));
    let key = |(name, level)| FinalizedFeatureKey {
        name: Str::Borrowed(name),
        max_version_level: level,
        min_version_level: level,
    };
    levels.filter(|(_, level)| *level > 0).map(key).collect()
}

/// Returns true for a valid client software name or version: letters and digits, with `-` and `.` allowed except at the
/// ends (KIP-511).
fn is_software_name(name: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    let outer = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    name.chars().all(inner) && outer(name.chars().next()) && outer(name.chars().next_back())
}

/// Rejects SaslHandshake with ILLEGAL_SASL_STATE. Reached only if the listener does not use SASL or the client may not
/// re-authenticate now.
///
/// # Errors
/// If the request is malformed.
pub async fn sasl_handshake(_: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let _: SaslHandshakeRequest<'_> = context.decode()?;
    context.respond(&SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState.code(), ..Default::default() })
}

/// Rejects a SaslAuthenticate sent outside a SASL exchange with ILLEGAL_SASL_STATE, like [`sasl_handshake`].
///
/// # Errors
/// If the request is malformed.
pub async fn sasl_authenticate(_: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let _: SaslAuthenticateRequest = context.decode()?;
    context.respond(&SaslAuthenticateResponse {
        error_code: ErrorCode::IllegalSaslState.code(),
        error_message: Some("SaslAuthenticate request received after successful authentication".into()),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn software_names_follow_kip_511() {
        for good in ["a", "apache-kafka-java", "4.1.0", "x.y-z1"] {
            assert!(is_software_name(good), "{good}");
        }
        for bad in ["", "-a", "a-", ".", "a b", "a_b", "ä"] {
            assert!(!is_software_name(bad), "{bad}");
        }
    }

    #[test]
    fn apis_are_sorted_and_old_clients_see_no_level_zero() {
        assert!(apis::served().is_sorted());
        let names = |version| supported_features(version).iter().map(|key| key.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(3), ["metadata.version"]);
        let all = [
            "eligible.leader.replicas.version",
            "group.version",
            "kraft.version",
            "metadata.version",
            "share.version",
            "streams.version",
            "transaction.version",
        ];
        assert_eq!(names(4), all);
    }
}
