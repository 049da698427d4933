//! `alluvium group seek`: resets the committed offsets of a group that has no members.
//!
//! ```text
//! --to-file FILE     orders 0 42 | orders,0,42 (kafka-consumer-groups --export) | group,topic,partition,offset
//!                    | a table with a header line, as `group lag` prints it, in which `committed` is the offset
//! ```

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use alluvium_client::{
    Client, TopicPartition,
    connection::{is_retriable, kafka_failure},
    failure::{Exit, Failure},
    group_member::commit_topics,
};
use alluvium_formats::{
    offset_spec::{Bound, SeekTarget, timestamp_hint},
    text_input::TextInput,
    time::UTC_ASSUMED,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{describe_groups::DescribedGroupMember, offset_commit::OffsetCommitRequest},
};
use clap::Args;
use serde_json::json;

use super::{
    Context,
    group::known,
    notice::{note, warn},
    output::{Column, Report, count_of},
    topic::{matches_pattern, resolve_topics},
};
use crate::error::CommandError;

#[derive(Args)]
#[command(group(clap::ArgGroup::new("target").required(true).args(["to", "to_group", "to_file"])))]
pub(super) struct SeekArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// start, end, an offset, @TIME (@2026-11-21T09:00Z, @-2h), or +N and -N relative to the committed offset
    #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
    to: Option<String>,
    /// Copy the committed offsets of another group
    #[arg(long, value_name = "GROUP")]
    to_group: Option<String>,
    /// Read offsets from a file: TOPIC PARTITION OFFSET lines, separated by spaces or commas, or the output of
    /// `group lag`
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// Only these topics [default: those with a committed offset]
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// Show what would be committed and commit nothing
    #[arg(long)]
    dry_run: bool,
}

/// The source of the new offsets: `--to`, `--to-group` or `--to-file`.
enum Destination<'a> {
    Place(SeekTarget),
    Group(&'a str),
    Offsets(BTreeMap<TopicPartition, i64>),
}

impl SeekArgs {
    fn destination(&self, now_ms: i64) -> Result<Destination<'_>, Failure> {
        if let Some(path) = &self.to_file {
            return read_offsets(path, &self.group).map(Destination::Offsets);
        }
        if let Some(other) = &self.to_group {
            return Ok(Destination::Group(other));
        }
        let text = self.to.as_deref().unwrap_or_default();
        let (target, utc_assumed) = SeekTarget::parse(text, now_ms).map_err(|reason| {
            Failure::usage("--to", format!("--to {text}: {reason}"))
                .hint("start, end, 42, +10, -10, @2026-11-21T09:00Z or @-2h")
        })?;
        if utc_assumed {
            note(format!("--to {text}: {UTC_ASSUMED}"));
        }
        Ok(Destination::Place(target))
    }
}

pub(super) async fn run(context: &Context, arguments: &SeekArgs) -> Result<Exit, CommandError> {
    let group = arguments.group.as_str();
    let destination = arguments.destination(context.clock.now_ms())?;
    let client = Client::connect(&context.settings).await?;
    let members = members(&client, group).await?;
    if !members.is_empty() {
        let who: Vec<String> = members
            .iter()
            .map(|member| format!("{} at {}", member.client_id, member.client_host.trim_start_matches('/')))
            .collect();
        return Err(kafka_failure(
            ErrorCode::NonEmptyGroup.number(),
            group,
            &format!("group '{group}' cannot be moved"),
            None,
        )
        .hint(format!("stop {} first: {}", count_of(who.len(), "member"), who.join(", ")))
        .into());
    }
    let committed = client.committed(group).await?;
    let mut new = match destination {
        Destination::Offsets(offsets) => clamped(&client, offsets).await?,
        Destination::Group(other) => clamped(&client, known(&client, other).await?.committed).await?,
        Destination::Place(target) => offsets_at(&client, target, &committed, &arguments.topics).await?,
    };
    new.retain(|partition, _| {
        arguments.topics.is_empty()
            || arguments.topics.iter().any(|text| matches_pattern(text, &partition.topic))
    });
    if new.is_empty() {
        return Err(Failure::local(
            Exit::NotFound,
            "NOTHING_COMMITTED",
            group,
            format!("group '{group}' has no committed offsets to move"),
        )
        .hint("specify topics: --topics TOPIC,..")
        .into());
    }
    let codes = match arguments.dry_run {
        true => BTreeMap::new(),
        false => commit_offsets(&client, group, &new).await?,
    };
    seek_report(group, &committed, &new, &codes).print(&context.terminal)
}

/// Lists a group's members. A missing group has none and is not an error, because `seek` can create it.
async fn members(client: &Client, group: &str) -> Result<Vec<DescribedGroupMember>, Failure> {
    Ok(super::group::described(client, group).await?.members)
}

/// Clamps each offset to its partition's range, with a warning.
///
/// Fails if a partition does not exist.
async fn clamped(
    client: &Client,
    mut offsets: BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let partitions: Vec<_> = offsets.keys().cloned().collect();
    for (partition, (start, end)) in client.watermarks(&partitions).await? {
        if let Some(offset) = offsets.get_mut(&partition) {
            let clamped = (*offset).clamp(start, end);
            if clamped != *offset {
                warn(format!("{partition} has the offsets {start} to {end}, so {offset} becomes {clamped}"));
            }
            *offset = clamped;
        }
    }
    Ok(offsets)
}

/// Resolves `target` in each partition of `topics`, or in each partition with a committed offset if `topics` is empty.
async fn offsets_at(
    client: &Client,
    target: SeekTarget,
    committed: &BTreeMap<TopicPartition, i64>,
    topics: &[String],
) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let partitions = match topics {
        [] => committed.keys().cloned().collect(),
        topics => {
            let (names, missing) = resolve_topics(client, topics).await?;
            if let Some(failure) = missing.into_iter().next() {
                return Err(failure);
            }
            client.partitions(&names).await?
        }
    };
    let watermarks = client.watermarks(&partitions).await?;
    if let SeekTarget::Bound(Bound::Offset(offset)) = target
        && watermarks.values().all(|(_, end)| offset > *end)
        && let Some(time) = timestamp_hint(offset)
    {
        let message = format!("--to {offset} is an offset, and no partition has reached it");
        return Err(Failure::usage("--to", message).hint(format!("--to {time}")));
    }
    let each = |offset: &dyn Fn(&TopicPartition, i64) -> i64| {
        watermarks
            .iter()
            .map(|(partition, (start, end))| {
                (partition.clone(), offset(partition, *start).clamp(*start, *end))
            })
            .collect()
    };
    match target {
        SeekTarget::Shift(by) => Ok(each(&|partition, start| {
            committed.get(partition).copied().unwrap_or(start).saturating_add(by)
        })),
        SeekTarget::Bound(Bound::Offset(offset)) => Ok(each(&|_, _| offset)),
        SeekTarget::Bound(bound) => client.resolve(bound, &watermarks).await,
    }
}

fn seek_report(
    group: &str,
    committed: &BTreeMap<TopicPartition, i64>,
    new: &BTreeMap<TopicPartition, i64>,
    codes: &BTreeMap<TopicPartition, i16>,
) -> Report {
    let mut report = Report::new(
        "group seek",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("CURRENT", "now").in_csv("now"),
            Column::right("NEW", "then").in_csv("then"),
            Column::right("REPLAYED", "replayed"),
            Column::right("SKIPPED", "skipped"),
        ],
    );
    for (partition, new_offset) in new {
        if let Some(code) = codes.get(partition).copied().filter(|code| *code != 0) {
            let item = partition.to_string();
            report.fail(kafka_failure(
                code,
                &item,
                &format!("{item} of group '{group}' was not moved"),
                None,
            ));
            continue;
        }
        let now = committed.get(partition);
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "now": now,
            "then": new_offset,
            "replayed": now.map(|now| (now - new_offset).max(0)),
            "skipped": now.map(|now| (new_offset - now).max(0)),
        }));
    }
    report
}

/// Commits offsets without joining the group, which must be empty. Returns each partition's error code.
async fn commit_offsets(
    client: &Client,
    group: &str,
    offsets: &BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i16>, Failure> {
    let request = OffsetCommitRequest {
        group_id: Str::from(group),
        topics: commit_topics(offsets),
        ..Default::default()
    };
    let response = client
        .request_coordinator(group, &request, |response| {
            let codes = response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .map(|partition| partition.error_code);
            codes
                .into_iter()
                .find(|code| is_retriable(*code) && *code != ErrorCode::UnknownTopicOrPartition.number())
                .unwrap_or(0)
        })
        .await?;
    let mut codes = BTreeMap::new();
    for topic in response.topics {
        let name: Arc<str> = (&*topic.name).into();
        for partition in topic.partitions {
            let key = TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
            codes.insert(key, partition.error_code);
        }
    }
    Ok(codes)
}

/// Column indexes in an offsets file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Columns {
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
}

impl Columns {
    /// Finds the columns from a header line, as written by this CLI, Kafka's tools or a spreadsheet.
    fn of_headers(fields: &[&str]) -> Option<Self> {
        let names: Vec<String> =
            fields.iter().map(|field| field.to_lowercase().replace(['-', '_', ' '], "")).collect();
        let find =
            |wanted: &[&str]| wanted.iter().find_map(|wanted| names.iter().position(|name| name == wanted));
        Some(Self {
            group: find(&["group", "groupid"]),
            topic: find(&["topic"])?,
            partition: find(&["partition"])?,
            offset: find(&["offset", "newoffset", "committed", "committedoffset", "currentoffset"])?,
        })
    }

    /// Infers the columns from the field count, for a file without a header.
    fn of_fields(fields: &[&str]) -> Option<Self> {
        match fields.len() {
            3 => Some(Self { group: None, topic: 0, partition: 1, offset: 2 }),
            4 => Some(Self { group: Some(0), topic: 1, partition: 2, offset: 3 }),
            _ => None,
        }
    }
}

/// Offsets read from a file, keyed by group name. Rows that name no group are under the key `None`.
type OffsetsOfGroups = BTreeMap<Option<String>, BTreeMap<TopicPartition, i64>>;

/// Reads the offsets of `group` from a file. If the file has no group column, or contains only one group of any name,
/// all of its offsets are used.
fn read_offsets(path: &Path, group: &str) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let name = path.display().to_string();
    let mut text =
        TextInput::open(path).map_err(|error| Failure::usage(&name, format!("{name}: {error}")))?;
    let mut groups = parse_offsets(&mut text).map_err(|reason| {
        Failure::usage(&name, format!("{name}, line {}: {reason}; nothing was moved", text.number()))
            .hint("a line has TOPIC PARTITION OFFSET, such as: orders 0 42")
    })?;
    if let Some(own) = groups.remove(&Some(group.to_owned())) {
        return Ok(own);
    }
    match groups.len() {
        0 => Err(Failure::usage(&name, format!("{name} contains no offsets"))),
        1 => Ok(groups.pop_first().map(|(_, offsets)| offsets).unwrap_or_default()),
        _ => {
            let others: Vec<&str> = groups.keys().flatten().map(String::as_str).collect();
            let message = format!("{name} has offsets of {}, none of '{group}'", others.join(", "));
            Err(Failure::usage(&name, message))
        }
    }
}

/// Parses an offsets file. On error, `text.number()` is the offending line.
fn parse_offsets(text: &mut TextInput) -> Result<OffsetsOfGroups, String> {
    let mut groups = OffsetsOfGroups::new();
    let mut headers = None;
    let mut line = Vec::new();
    let mut first = true;
    while text.next_line(&mut line)? {
        let line = String::from_utf8_lossy(&line);
        if line.trim_start().starts_with('{') {
            add_json(&line, &mut groups)?;
            continue;
        }
        let separator = [',', ';', '\t'].into_iter().find(|separator| line.contains(*separator));
        let fields: Vec<&str> = match separator {
            Some(separator) => line.split(separator).map(|field| field.trim().trim_matches('"')).collect(),
            None => line.split_whitespace().collect(),
        };
        if fields.iter().all(|field| field.is_empty()) {
            continue;
        }
        if std::mem::take(&mut first) {
            headers = Columns::of_headers(&fields);
            if headers.is_some() {
                continue;
            }
        }
        let invalid = || format!("'{}' is not TOPIC PARTITION OFFSET", line.trim());
        let columns = headers.or_else(|| Columns::of_fields(&fields)).ok_or_else(invalid)?;
        let field = |at: usize| fields.get(at).copied().filter(|field| !field.is_empty()).ok_or_else(invalid);
        // Spreadsheets may export integers as `42.0`.
        let number = |at: usize| field(at).map(|field| field.strip_suffix(".0").unwrap_or(field));
        // Skip partitions with no committed offset, which tables show as empty or `-`.
        if headers.is_some() && matches!(fields.get(columns.offset), None | Some(&("" | "-"))) {
            continue;
        }
        let partition = TopicPartition {
            topic: field(columns.topic)?.into(),
            partition: number(columns.partition)?.parse().map_err(|_| invalid())?,
        };
        let offset = number(columns.offset)?.parse().ok().filter(|offset: &i64| *offset >= 0);
        let group = columns.group.map(field).transpose()?.map(str::to_owned);
        let offsets = groups.entry(group).or_default();
        if offsets.insert(partition.clone(), offset.ok_or_else(invalid)?).is_some() {
            return Err(format!("{partition} is listed twice"));
        }
    }
    Ok(groups)
}

/// Parses one line of `group lag -O json` or `-O jsonl` output into `groups`.
fn add_json(line: &str, groups: &mut OffsetsOfGroups) -> Result<(), String> {
    let json: serde_json::Value =
        serde_json::from_str(line).map_err(|_| "expected single-line JSON; convert it with jq -c . FILE")?;
    for row in json["data"].as_array().map_or(std::slice::from_ref(&json), Vec::as_slice) {
        let partition = row["partition"].as_i64().and_then(|it| i32::try_from(it).ok());
        let offset = ["committed", "offset"].iter().find_map(|name| row.get(name));
        let (Some(topic), Some(partition), Some(offset)) = (row["topic"].as_str(), partition, offset) else {
            return Err("a row lacks 'topic', 'partition' or 'committed'".to_owned());
        };
        if !offset.is_null() {
            let offset = offset
                .as_i64()
                .filter(|it| *it >= 0)
                .ok_or_else(|| format!("{topic}-{partition} has no offset"))?;
            let offsets = groups.entry(row["group"].as_str().map(str::to_owned)).or_default();
            offsets.insert(TopicPartition { topic: topic.into(), partition }, offset);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn parse(text: &[u8]) -> Result<OffsetsOfGroups, (u64, String)> {
        let mut text = TextInput::new("offsets".to_owned(), Box::new(Cursor::new(text.to_vec())));
        parse_offsets(&mut text).map_err(|reason| (text.number(), reason))
    }

    #[test]
    fn parses_offset_files_from_other_tools() {
        let orders = |partition| TopicPartition { topic: "orders".into(), partition };
        let expected = BTreeMap::from([(orders(0), 2), (orders(1), 3)]);
        for (text, group) in [
            ("orders 0 2\norders 1 3\n", None),
            ("orders,0,2\r\norders,1,3", None),
            ("\u{feff}orders;0;2\n\n;;\norders;1;3\n", None),
            ("\"orders\"\t\"0\"\t2\n\"orders\"\t\"1\"\t3\n", None),
            ("topic,partition,offset\norders,0,2.0\norders,1,3.0\n", None),
            ("TOPIC   PARTITION  NEW-OFFSET\norders  0          2\norders  1          3\n", None),
            ("accounting,orders,0,2\naccounting,orders,1,3\n", Some("accounting")),
            (
                r#"{"data":[{"committed":2,"group":"g","partition":0,"topic":"orders"},{"committed":3,"group":"g","partition":1,"topic":"orders"},{"committed":null,"partition":2,"topic":"orders"}]}"#,
                Some("g"),
            ),
            (
                "group,topic,partition,committed,log-end,lag\naccounting,orders,0,2,9,7\naccounting,orders,1,3,3,0\n\
                 accounting,orders,2,,3,3\n",
                Some("accounting"),
            ),
            (
                "GROUP       TOPIC   PARTITION  COMMITTED  LOG-END  LAG\naccounting  orders          0          2        9    7\n\
                 accounting  orders          1          3        3    0\naccounting  orders          2          -        3    3\n",
                Some("accounting"),
            ),
        ] {
            let groups = parse(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error:?}"));
            let expected = OffsetsOfGroups::from([(group.map(str::to_owned), expected.clone())]);
            assert_eq!(groups, expected, "{text}");
        }
    }

    #[test]
    fn errors_report_the_line_number() {
        for (text, line) in [
            ("orders 0 2\norders 1\n", 2),
            ("\n\norders 0 -2\n", 3),
            ("orders 0 many\n", 1),
            ("topic,partition,offset\n\norders,0,2\norders,x,2\n", 4),
            ("orders 0 2\norders 0 3\n", 2),
        ] {
            assert_eq!(parse(text.as_bytes()).expect_err(text).0, line, "{text}");
        }
    }

    proptest! {
        #[test]
        fn never_panics(text in vec("[a-z0-9,;\t\" .-]{0,12}|topic,partition,offset", 0..5)) {
            let _ = parse(text.join("\n").as_bytes());
        }
    }
}
