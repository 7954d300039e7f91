//! A connection that follows the coordinator of a group or a transactional id.

use std::time::Duration;

use anyhow::{Context, Result};
use wire::protocol::messages::find_coordinator::FindCoordinatorRequest;
use wire::protocol::{ErrorCode, Request};

use super::connection::Connection;
use super::error::{check, code_of, within};
use super::{Broker, Client, REFRESH_TIMEOUT};

/// The key types of FindCoordinator.
#[derive(Clone, Copy)]
pub(crate) enum KeyType {
    Group = 0,
    Transaction = 1,
}

pub(crate) struct Coordinator<'a> {
    client: &'a Client,
    key_type: KeyType,
    key: &'a str,
    connection: Option<Connection>,
}

impl<'a> Coordinator<'a> {
    pub(crate) fn new(client: &'a Client, key_type: KeyType, key: &'a str) -> Self {
        Coordinator { client, key_type, key, connection: None }
    }

    /// Sends a request, and repeats it after retriable errors, including those that `read` returns.
    pub(crate) async fn call<'q, R: Request<'q>, T>(
        &mut self,
        request: &R,
        read: impl Fn(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        let client = self.client;
        let attempt = async || {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            let result = connection.call(request, &read).await;
            let has_moved = result.as_ref().is_err_and(|error| {
                matches!(code_of(error), None | Some(ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable))
            });
            self.connection = (!has_moved).then_some(connection);
            result
        };
        client.retry(attempt).await.with_context(|| format!("{} failed", R::API_KEY.name()))
    }

    async fn connect(&self) -> Result<Connection> {
        let request =
            FindCoordinatorRequest { key: self.key.into(), key_type: self.key_type as i8, ..Default::default() };
        let found = self.client.call_any(&request, |response| {
            check(response.error_code)?;
            Ok(Broker::new(&response.host, response.port))
        });
        // The idle connection may lead to an address that has vanished, so leave time for other brokers.
        let timeout = REFRESH_TIMEOUT.max(self.client.cluster.timeout / 6);
        let coordinator = within(&self.client.io, timeout, found).await?;
        let mut connection = self.client.connect(&coordinator).await?;
        // Leave time for a retry if the coordinator hangs, but allow for the initial delay of a rebalance.
        connection.timeout = (connection.timeout / 2).max(Duration::from_secs(10));
        Ok(connection)
    }
}
