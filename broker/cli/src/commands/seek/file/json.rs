//! Reads offsets from the JSON of `group lag`, of kafka-delete-records, or of a Kafka Connect sink.

use alluvium_client::TopicPartition;
use serde_json::Value;

use super::OffsetsOfGroups;

/// The fields in which these formats have their rows. A value without any of them is itself a row.
const LIST_FIELDS: [&str; 3] = ["data", "partitions", "offsets"];

/// Adds the offsets of one JSON value to `groups`. Returns false if the value goes on after `text`.
pub(super) fn add_offsets(text: &str, groups: &mut OffsetsOfGroups) -> Result<bool, String> {
    let json: Value = match serde_json::from_str(text) {
        Ok(json) => json,
        Err(error) if error.is_eof() => return Ok(false),
        Err(error) => return Err(format!("the JSON is malformed: {error}")),
    };

    let rows = LIST_FIELDS.iter().find_map(|name| json[name].as_array());
    for row in rows.map_or(std::slice::from_ref(&json), Vec::as_slice) {
        add_row(row, groups)?;
    }
    Ok(true)
}

fn add_row(row: &Value, groups: &mut OffsetsOfGroups) -> Result<(), String> {
    let find = |field: &str, connect_path: &str| row.pointer(connect_path).or(row.get(field));
    let topic = find("topic", "/partition/kafka_topic").and_then(Value::as_str);
    let partition = find("partition", "/partition/kafka_partition")
        .and_then(|partition| i32::try_from(partition.as_i64()?).ok());
    let offset = row.get("committed").or(find("offset", "/offset/kafka_offset"));
    let (Some(topic), Some(partition), Some(offset)) = (topic, partition, offset) else {
        return Err("a row lacks 'topic', 'partition' or 'committed'".to_owned());
    };

    // The group had committed nothing in this partition.
    if offset.is_null() {
        return Ok(());
    }
    let Some(offset @ 0..) = offset.as_i64() else {
        return Err(format!("{topic}-{partition} has no offset"));
    };

    let group = row["group"].as_str().map(str::to_owned);
    groups.entry(group).or_default().insert(TopicPartition { topic: topic.into(), partition }, offset);
    Ok(())
}
