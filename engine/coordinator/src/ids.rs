//! The length limit on the ids and names that clients choose and coordinators store.
//!
//! Every request to a coordinator passes `Request::check_ids`. A request that only lists or describes ids needs no
//! check, because a longer id cannot exist.

use engine_runtime::limits::{MAX_ID_BYTES, MAX_MEMBER_PROTOCOLS};
use wire::protocol::{ErrorCode, Str};

use crate::Request;
use crate::group::GroupRequest;
use crate::group::share::requests::ShareGroupRequest;

/// Returns true if a planted bug has removed the limits on the length of ids.
pub(super) fn are_unlimited() -> bool {
    if planted!(CopiesMemberIdPerPartition) {
        return true;
    }
    if planted!(UnboundedOffsetCommit) {
        return true;
    }
    false
}

fn check(id: &str, error: ErrorCode) -> Result<(), ErrorCode> {
    if are_unlimited() {
        return Ok(());
    }
    if id.len() <= MAX_ID_BYTES { Ok(()) } else { Err(error) }
}

/// Checks the length of a group id.
///
/// # Errors
/// INVALID_GROUP_ID.
pub fn check_group_id(id: &str) -> Result<(), ErrorCode> {
    check(id, ErrorCode::InvalidGroupId)
}

/// Checks the ids with which a member joins a group. `optional` holds its instance id or rack id.
fn check_member(group: &str, member: &str, optional: &[&Option<Str<'_>>]) -> Result<(), ErrorCode> {
    check_group_id(group)?;
    check(member, ErrorCode::InvalidRequest)?;
    optional.iter().copied().flatten().try_for_each(|id| check(id, ErrorCode::InvalidRequest))
}

impl Request {
    /// Checks the length of every id that the request can store.
    ///
    /// # Errors
    /// INVALID_GROUP_ID for a group id, INCONSISTENT_GROUP_PROTOCOL for the protocols of a JoinGroup request, and
    /// INVALID_REQUEST for any other id.
    pub(super) fn check_ids(&self) -> Result<(), ErrorCode> {
        match self {
            Request::Group(request) => request.check_ids(),
            Request::Transaction(request) => check(request.id().unwrap_or_default(), ErrorCode::InvalidRequest),
            Request::Share(request) => check_group_id(&request.key.group),
        }
    }
}

impl GroupRequest {
    fn check_ids(&self) -> Result<(), ErrorCode> {
        match self {
            GroupRequest::Join { request, .. } => {
                check_member(&request.group_id, &request.member_id, &[&request.group_instance_id])?;
                let error = ErrorCode::InconsistentGroupProtocol;
                if request.protocols.len() > MAX_MEMBER_PROTOCOLS {
                    return Err(error);
                }
                check(&request.protocol_type, error)?;
                request.protocols.iter().try_for_each(|protocol| check(&protocol.name, error))
            }
            GroupRequest::ConsumerHeartbeat { request, .. } => {
                check_member(&request.group_id, &request.member_id, &[&request.instance_id, &request.rack_id])
            }
            GroupRequest::StreamsHeartbeat { request, .. } => {
                let host = request.user_endpoint.as_ref().map(|endpoint| Str::Borrowed(&endpoint.host));
                let ids = [&request.instance_id, &request.rack_id, &request.process_id, &host];
                check_member(&request.group_id, &request.member_id, &ids)
            }
            GroupRequest::Share(ShareGroupRequest::Heartbeat { request, .. }) => {
                check_member(&request.group_id, &request.member_id, &[&request.rack_id])
            }
            GroupRequest::Commit { request, .. } | GroupRequest::RestoreOffsets(request) => {
                check_group_id(&request.group_id)
            }
            GroupRequest::Share(ShareGroupRequest::AlterOffsets { group, .. }) => check_group_id(group),
            GroupRequest::MirrorOffsets(request) => check_group_id(&request.group),
            GroupRequest::CommitInTransaction { request, .. } => check_group_id(&request.group_id),
            // The other requests create neither groups nor members.
            _ => Ok(()),
        }
    }
}
