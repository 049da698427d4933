//! `alluvium transaction`: lists, describes and aborts transactions through their coordinators. The `hanging` module
//! handles transactions that no coordinator knows.

mod hanging;

use std::collections::{BTreeMap, BTreeSet};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_transactions::{DescribeTransactionsRequest, TransactionDescription},
        init_producer_id::InitProducerIdRequest,
        list_transactions::ListTransactionsRequest,
    },
};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::commands::topic::matches_pattern;

/// The only transaction state in which commit or abort is still undecided.
const ONGOING: &str = "Ongoing";
/// The states in which a transaction holds back consumers with `read_committed`.
const OPEN: [&str; 4] = [ONGOING, "PrepareCommit", "PrepareAbort", "PrepareEpochFence"];

#[derive(Subcommand)]
pub(crate) enum TransactionCommand {
    /// List transactional IDs, each with the state of its last transaction
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show for how long transactions have been open, and their partitions
    Describe(DescribeArgs),
    /// Abort ongoing transactions, and fence their producers
    Abort(AbortArgs),
    /// Abort transactions that are open in a partition but unknown to their coordinator, as after a recovery
    AbortHanging(Consent),
}

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Transactional IDs, or patterns such as 'billing-*' [default: all]
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only transactions that are not complete, and so hold back consumers with read_committed
    #[arg(long)]
    unfinished: bool,
}

#[derive(Args)]
pub(crate) struct DescribeArgs {
    /// Transactional IDs
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
}

#[derive(Args)]
pub(crate) struct AbortArgs {
    /// Transactional IDs
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

impl TransactionCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List(_) => "transaction list",
            Self::Describe(_) => "transaction describe",
            Self::Abort(_) => "transaction abort",
            Self::AbortHanging(_) => "transaction abort-hanging",
        }
    }
}

pub(crate) async fn run(context: &Context, command: TransactionCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let report = match &command {
        TransactionCommand::List(arguments) => list(&client, command.name(), arguments).await?,
        TransactionCommand::Describe(arguments) => {
            describe(context, &client, command.name(), &arguments.ids).await
        }
        TransactionCommand::Abort(arguments) => abort(&client, command.name(), arguments).await?,
        TransactionCommand::AbortHanging(consent) => hanging::abort(&client, command.name(), consent).await?,
    };
    report.print(&context.terminal)
}

async fn list(client: &Client, command: &'static str, arguments: &ListArgs) -> Result<Report, Failure> {
    let columns = [
        Column::left("ID", "transactional_id"),
        Column::left("STATE", "state"),
        Column::right("PRODUCER-ID", "producer_id"),
        Column::right("COORDINATOR", "coordinator"),
    ];
    let mut report = Report::new(command, &columns);

    let state_filters = if arguments.unfinished { OPEN.map(Str::from_static).into() } else { Vec::new() };
    let request = ListTransactionsRequest { state_filters, ..Default::default() };
    let (responses, failures) =
        client.request_all_brokers(&request, "transactions", |response| response.error_code).await?;
    for failure in failures {
        report.fail(failure);
    }

    let mut by_id = BTreeMap::new();
    for (node, response) in &responses {
        for transaction in &response.transaction_states {
            by_id.insert(&*transaction.transactional_id, (transaction, node));
        }
    }

    for (id, (transaction, node)) in by_id {
        if arguments.ids.is_empty() || arguments.ids.iter().any(|pattern| matches_pattern(pattern, id)) {
            report.row(json!({
                "transactional_id": id,
                "state": &*transaction.transaction_state,
                "producer_id": transaction.producer_id,
                "coordinator": node,
            }));
        }
    }
    Ok(report)
}

async fn describe(context: &Context, client: &Client, command: &'static str, ids: &[String]) -> Report {
    let columns = [
        Column::left("ID", "transactional_id"),
        Column::left("STATE", "state"),
        Column::right("PRODUCER-ID", "producer_id"),
        Column::right("EPOCH", "producer_epoch"),
        Column::right("OPEN-MS", "open_ms"),
        Column::right("TIMEOUT-MS", "timeout_ms"),
        Column::left("PARTITIONS", "partitions"),
    ];
    let mut report = Report::new(command, &columns);

    for transaction in describe_each(client, ids, &mut report).await {
        let is_open = OPEN.contains(&&*transaction.transaction_state);
        let start_ms = transaction.transaction_start_time_ms;
        let open_ms = (is_open && start_ms >= 0).then(|| (context.clock.now_ms() - start_ms).max(0));
        report.row(json!({
            "transactional_id": &*transaction.transactional_id,
            "state": &*transaction.transaction_state,
            "producer_id": transaction.producer_id,
            "producer_epoch": transaction.producer_epoch,
            "open_ms": open_ms,
            "timeout_ms": transaction.transaction_timeout_ms,
            "partitions": partition_names(&transaction),
        }));
    }
    report
}

async fn abort(client: &Client, command: &'static str, arguments: &AbortArgs) -> Result<Report, Failure> {
    let columns = [
        Column::left("ID", "transactional_id"),
        Column::right("PRODUCER-ID", "producer_id"),
        Column::left("PARTITIONS", "partitions"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new(command, &columns);
    let transactions = describe_each(client, &arguments.ids, &mut report).await;

    let mut preview = Vec::new();
    for transaction in transactions.iter().filter(|transaction| is_ongoing(transaction)) {
        let partitions = partition_names(transaction).join(", ");
        preview.push(format!("{}, in {partitions}", transaction.transactional_id));
    }
    let should_apply = arguments.consent.allows("Abort", preview, "transaction").await?;

    for transaction in &transactions {
        let result = if !is_ongoing(transaction) {
            "not ongoing"
        } else if !should_apply {
            "would be aborted"
        } else {
            match fence(client, transaction).await {
                Ok(true) => "aborted",
                Ok(false) => "not ongoing",
                Err(failure) => {
                    report.fail(failure);
                    continue;
                }
            }
        };
        report.row(json!({
            "transactional_id": &*transaction.transactional_id,
            "producer_id": transaction.producer_id,
            "partitions": partition_names(transaction),
            "result": result,
        }));
    }
    Ok(report)
}

/// Aborts a transaction by fencing its producer with InitProducerId. Returns false if the transaction has ended since
/// `shown` was fetched, e.g. during the confirmation prompt.
async fn fence(client: &Client, shown: &TransactionDescription) -> Result<bool, Failure> {
    let id = &shown.transactional_id;
    let current = describe_one(client, id).await?;
    if !is_ongoing(&current) || current.transaction_start_time_ms != shown.transaction_start_time_ms {
        return Ok(false);
    }

    let request = InitProducerIdRequest {
        transactional_id: Some(id.clone()),
        transaction_timeout_ms: current.transaction_timeout_ms,
        ..Default::default()
    };
    client.request_txn_coordinator(id, &request, |response| response.error_code).await?;
    Ok(true)
}

/// Describes each distinct transactional ID. Errors are added to `report`.
async fn describe_each(client: &Client, ids: &[String], report: &mut Report) -> Vec<TransactionDescription> {
    // Skip the lookup if the transaction state topic does not exist: FindCoordinator would create it and irreversibly
    // raise a feature level.
    let is_unused = lacks_state_topic(client).await;

    let mut transactions = Vec::new();
    let distinct_ids: BTreeSet<_> = ids.iter().collect();
    for id in distinct_ids {
        if is_unused {
            let code = ErrorCode::TransactionalIdNotFound.number();
            report.fail(kafka_failure(code, id, &format!("transactional id '{id}'"), None));
            continue;
        }

        match describe_one(client, id).await {
            Ok(transaction) => transactions.push(transaction),
            Err(failure) => report.fail(failure),
        }
    }
    transactions
}

async fn lacks_state_topic(client: &Client) -> bool {
    let Ok(metadata) = client.metadata(Some(&[TRANSACTION_STATE.into()])).await else { return false };
    metadata.topics.iter().any(|topic| topic.error_code == ErrorCode::UnknownTopicOrPartition.number())
}

async fn describe_one(client: &Client, id: &str) -> Result<TransactionDescription, Failure> {
    let request = DescribeTransactionsRequest { transactional_ids: vec![Str::from(id)] };
    let response =
        client.request_txn_coordinator(id, &request, |response| match response.transaction_states.first() {
            Some(transaction) => transaction.error_code,
            None => ErrorCode::UnknownServerError.number(),
        });
    Ok(response.await?.transaction_states.swap_remove(0))
}

fn is_ongoing(transaction: &TransactionDescription) -> bool {
    *transaction.transaction_state == *ONGOING
}

/// The `topic-index` names of the partitions in a transaction.
fn partition_names(transaction: &TransactionDescription) -> Vec<String> {
    let mut names = Vec::new();
    for topic in &transaction.topics {
        names.extend(topic.partitions.iter().map(|index| format!("{}-{index}", topic.topic)));
    }
    names
}
