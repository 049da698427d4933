//! `alluvium topic offsets`: shows the start and end offsets of each partition, and the offset at a position.

use std::sync::Arc;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::offset_spec::Bound;
use clap::Args;
use serde_json::json;

use super::{
    named::resolve_or_report,
    position::{check_reached, parse_position, watermarks_or_report},
};

#[derive(Args)]
pub(crate) struct OffsetsArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Also show the offset at this position: start, end, +10, -5 or @TIME
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    offset: Option<String>,
}

impl OffsetsArgs {
    fn position(&self, now_ms: i64) -> Result<Option<Bound>, Failure> {
        let Some(text) = &self.offset else { return Ok(None) };
        parse_position("--offset", text, now_ms)
            .map(Some)
            .map_err(|failure| failure.hint("start, end, 10, +10, -5, @2026-02-14 or @-1h"))
    }
}

pub(super) async fn run(context: &Context, arguments: &OffsetsArgs) -> Result<Exit, CommandError> {
    let position = arguments.position(context.clock.now_ms())?;
    let client = Client::connect(&context.settings).await?;

    let mut columns = vec![
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("LOG-START", "log_start"),
        Column::right("LOG-END", "log_end"),
        Column::right("RECORDS", "records"),
    ];
    if position.is_some() {
        columns.push(Column::right("OFFSET", "offset"));
    }
    let mut report = Report::new("topic offsets", &columns);

    for topic in resolve_or_report(&client, &arguments.topics, &mut report).await? {
        report_topic(&client, topic, position, &mut report).await?;
    }
    report.print(&context.terminal)
}

/// Adds a row for each partition. A broker's error about the topic goes into `report`, and any other is returned.
async fn report_topic(
    client: &Client,
    topic: Arc<str>,
    position: Option<Bound>,
    report: &mut Report,
) -> Result<(), Failure> {
    let partitions = match client.partitions(&[topic]).await {
        Ok(partitions) => partitions,
        Err(failure) if failure.code.is_some() => {
            report.fail(failure);
            return Ok(());
        }
        Err(failure) => return Err(failure),
    };
    let watermarks = watermarks_or_report(client, &partitions, report).await?;

    let mut offsets = None;
    if let Some(position) = position {
        if let Err(failure) = check_reached("--offset", position, &watermarks) {
            note(failure);
        }
        offsets = Some(client.resolve(position, &watermarks).await?);
    }

    for (partition, &(start, end)) in &watermarks {
        let mut row = json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "log_start": start,
            "log_end": end,
            "records": end - start,
        });
        if let Some(offsets) = &offsets {
            // Clamp to the partition's range, as the other commands do.
            row["offset"] = json!(offsets.get(partition).map(|&offset| offset.clamp(start, end)));
        }
        report.row(row);
    }
    Ok(())
}
