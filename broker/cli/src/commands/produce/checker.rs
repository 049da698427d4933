//! Finds out which record batches a topic would reject.
//!
//! The broker decides. Kafka has no request for that, so there the broker's validation runs in this process, with the
//! topic's settings.

use std::sync::Arc;

use alluvium_api::topics::{CheckedBatches, RejectedBatch};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_cli_terminal::notice::note;
use alluvium_client::{Client, failure::Failure, transaction::Transaction};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use hyper::Method;
use log_store::batch::{self, BatchError, ProduceRules};

/// The HTTP API takes no larger body.
const MAX_REQUEST_BYTES: usize = 16 << 20;

pub(super) struct Checker<'a> {
    context: &'a Context,
    client: Arc<Client>,
    topic: &'a str,
    transaction: Option<Transaction>,
    /// `None` if the broker cannot check batches.
    api: Option<Api>,
    /// Fetched when a batch is first checked in this process.
    rules: Option<ProduceRules>,
}

impl<'a> Checker<'a> {
    /// Fails if the topic would reject every record, as for lack of a permission.
    pub(super) async fn connect(
        context: &'a Context,
        client: Arc<Client>,
        topic: &'a str,
        transaction: Option<Transaction>,
    ) -> Result<Self, Failure> {
        let api = Api::over_kafka(context).await?;
        let mut checker = Self { context, client, topic, transaction, api, rules: None };

        match checker.check(0, &[]).await {
            Err(failure) if failure.name == ErrorCode::UnsupportedVersion.name() => checker.api = None,
            Err(failure) => return Err(failure),
            Ok(_) => {}
        }
        Ok(checker)
    }

    pub(super) async fn check(
        &mut self,
        partition: i32,
        batches: &[Bytes],
    ) -> Result<Vec<RejectedBatch>, Failure> {
        let fits_request = batches.iter().map(Bytes::len).sum::<usize>() <= MAX_REQUEST_BYTES;
        let api = match &self.api {
            Some(api) if fits_request => api,
            _ => return self.check_locally(batches).await,
        };

        let request = Request::new(Method::POST, format!("topics/{}/dry-run/records", encoded(self.topic)))
            .with("partition", Some(partition))
            .with("transactional_id", self.transaction.as_ref().map(|transaction| &*transaction.id))
            .body(batches.concat());
        let checked: CheckedBatches = api.call_for(self.topic, request).await?;
        Ok(checked.rejected)
    }

    async fn check_locally(&mut self, batches: &[Bytes]) -> Result<Vec<RejectedBatch>, Failure> {
        let rules = match self.rules {
            Some(rules) => rules,
            None => {
                let reason = if self.api.is_some() { "very large records" } else { "records" };
                note(format!(
                    "the broker cannot check {reason} without storing them, so they are checked against the topic's \
                     limits on keys, sizes and timestamps only"
                ));

                let config = self.client.produce_config(self.topic).await?;
                let allows_zstd = true;
                let transactional = self.transaction.is_some();
                *self.rules.insert(ProduceRules { transactional, ..ProduceRules::new(&config, allows_zstd) })
            }
        };

        let mut rejected = Vec::new();
        for (position, bytes) in batches.iter().enumerate() {
            if let Err(error) = batch::validate(bytes.clone(), &rules, self.context.clock.now_ms()) {
                rejected.push(rejection(position, &error));
            }
        }
        Ok(rejected)
    }
}

fn rejection(batch: usize, error: &BatchError) -> RejectedBatch {
    let (code, message) = match error {
        BatchError::Rejected(records) if records[0].reason.is_timestamp() => {
            (ErrorCode::InvalidTimestamp, records[0].reason.to_string())
        }
        BatchError::Rejected(records) => (ErrorCode::InvalidRecord, records[0].reason.to_string()),
        BatchError::TooLarge { .. } => (ErrorCode::MessageTooLarge, error.to_string()),
        _ => (ErrorCode::InvalidRecord, error.to_string()),
    };
    RejectedBatch { batch, code: code.number(), message }
}
