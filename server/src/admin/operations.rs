//! Drains, decommissions, rebalances and changes of the replication factor.
//!
//! The controller plans and runs these operations, so they continue without the client. Every request is safe to
//! repeat, and is repeated while the cluster elects a controller.

use engine_control::controller::operations::api::{
    BalanceReport, Goal, OperationList, OperationStatus, OperationsRequest, Plan, Started,
};
use serde::de::DeserializeOwned;
use wire::protocol::messages::unregister_broker::UnregisterBrokerRequest;
use wire::protocol::{ApiKey, ErrorCode};

use super::client::{AdminClient, Target};
use super::clock::Backoff;
use super::error::{AdminError, AdminResult, ErrorKind, check_error};

impl AdminError {
    /// Returns true if the broker does not have the requested API, as with Apache Kafka.
    pub(crate) fn is_unknown_api(&self) -> bool {
        self.kind == ErrorKind::Unsupported && self.code.is_none()
    }
}

impl AdminClient {
    /// Returns the running operations and the last finished ones, newest first.
    pub(crate) fn operations(&self) -> AdminResult<OperationList> {
        self.operations_request(&OperationsRequest::List)
    }

    /// Removes the registration of a broker that is down.
    pub(crate) fn unregister_broker(&self, broker_id: i32) -> AdminResult<()> {
        self.change(Target::Any, &UnregisterBrokerRequest { broker_id }, 0..=0, |response| {
            check_error(response.error_code, response.error_message.as_deref())
        })
    }

    /// Returns the progress of one operation.
    pub(crate) fn operation(&self, id: u64) -> AdminResult<OperationStatus> {
        self.operations()?.operations.into_iter().find(|operation| operation.id == id).ok_or_else(|| {
            AdminError::new(ErrorKind::NotFound, format!("There is no operation {id}, or it ended long ago"))
                .and("Run `corelog cluster moves` to see the operations")
        })
    }

    /// Returns the load of each node, and whether a rebalance would improve it.
    pub(crate) fn balance(&self) -> AdminResult<BalanceReport> {
        self.operations_request(&OperationsRequest::Balance)
    }

    /// Plans an operation and changes nothing. `throttle` is in bytes per second for each node; 0 means no limit, and
    /// `None` the cluster's default.
    pub(crate) fn plan_operation(&self, goal: &Goal, throttle: Option<u64>) -> AdminResult<Plan> {
        self.operations_request(&OperationsRequest::Plan { goal: goal.clone(), throttle })
    }

    /// Starts an operation, or returns the running one with the same goal.
    pub(crate) fn start_operation(&self, goal: &Goal, throttle: Option<u64>) -> AdminResult<Started> {
        self.operations_request(&OperationsRequest::Start { goal: goal.clone(), throttle })
    }

    /// Ends an operation. Its finished moves remain, and the others are reverted.
    pub(crate) fn cancel_operation(&self, id: u64) -> AdminResult<OperationStatus> {
        self.operations_request(&OperationsRequest::Cancel { id })
    }

    /// Changes the throttle of a running operation.
    pub(crate) fn set_operation_throttle(&self, id: u64, throttle: u64) -> AdminResult<OperationStatus> {
        self.operations_request(&OperationsRequest::SetThrottle { id, throttle })
    }

    /// Ends the drain of a node, or lets a decommissioned id register again. Returns false if neither applied.
    pub(crate) fn undrain(&self, node: i32) -> AdminResult<bool> {
        self.operations_request(&OperationsRequest::Undrain { node })
    }

    /// Takes a drained node out of every ISR that can spare it, until the drain ends.
    pub(crate) fn leave_isr(&self, node: i32) -> AdminResult<()> {
        self.operations_request(&OperationsRequest::LeaveIsr { node })
    }

    fn operations_request<T: DeserializeOwned>(&self, request: &OperationsRequest) -> AdminResult<T> {
        let mut backoff = Backoff::new(self.timeout());
        loop {
            let result = match request.change() {
                None => self.read_json(Target::Any, ApiKey::CorelogOperations, request),
                Some(_) => self.change_json_idempotent(Target::Any, ApiKey::CorelogOperations, request),
            };
            match result {
                // The broker has found no controller in its own time limit.
                Err(error) if error.code == Some(ErrorCode::RequestTimedOut) && backoff.wait() => {}
                result => return result,
            }
        }
    }
}
