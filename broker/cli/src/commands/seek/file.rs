//! Reads the offsets of `group seek --to-file`.
//!
//! ```text
//! --to-file FILE     orders 0 42 | orders,0,42 (kafka-consumer-groups --export) | group,topic,partition,offset
//!                    | orders:0:42 (kafka-get-offsets)
//!                    | tables with a header line, as `group lag` prints them, in which `committed` is the offset
//!                    | the JSON of `group lag`, of kafka-delete-records, or of a Kafka Connect sink's offsets
//! ```

use std::{collections::BTreeMap, path::Path};

use alluvium_client::{TopicPartition, failure::Failure};
use alluvium_formats::text_input::TextInput;

use crate::records::table::{
    numbers::{Mark, Number, are_digits, may_be_cut},
    rows::Rows,
};

/// Column indexes in an offsets file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Columns {
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
    /// The number of columns, without and with the unnamed ones at the end.
    width: usize,
    cells: usize,
}

impl Columns {
    /// Finds the columns from a header line, as written by this CLI, Kafka's tools or a spreadsheet.
    fn of_headers(fields: &[String]) -> Option<Self> {
        let names: Vec<String> =
            fields.iter().map(|field| field.to_lowercase().replace(['-', '_', ' '], "")).collect();
        let find =
            |wanted: &[&str]| wanted.iter().find_map(|wanted| names.iter().position(|name| name == wanted));
        Some(Self {
            group: find(&["group", "groupid"]),
            topic: find(&["topic"])?,
            partition: find(&["partition"])?,
            offset: find(&["offset", "newoffset", "committed", "committedoffset", "currentoffset"])?,
            width: filled(fields),
            cells: fields.len(),
        })
    }

    /// Infers the columns from the field count, for a file without a header.
    fn of_fields(fields: &[String]) -> Option<Self> {
        match filled(fields) {
            3 => Some(Self { group: None, topic: 0, partition: 1, offset: 2, width: 3, cells: 3 }),
            4 => Some(Self { group: Some(0), topic: 1, partition: 2, offset: 3, width: 4, cells: 4 }),
            _ => None,
        }
    }
}

/// Offsets read from a file, keyed by group name. Rows that name no group are under the key `None`.
type OffsetsOfGroups = BTreeMap<Option<String>, BTreeMap<TopicPartition, i64>>;

/// Reads the offsets of `group` from a file. If the file has no group column, or contains only one group of any name,
/// all of its offsets are used.
pub(super) fn read_offsets(path: &Path, group: &str) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let name = path.display().to_string();
    let mut text = if name == "-" {
        TextInput::stdin()
    } else {
        TextInput::open(path).map_err(|error| Failure::usage(&name, format!("{name}: {error}")))?
    };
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
pub(crate) fn parse_offsets(text: &mut TextInput) -> Result<OffsetsOfGroups, String> {
    let mut groups = OffsetsOfGroups::new();
    let mut header = None;
    let mut header_separator = None;
    let mut first_row = None;
    let mut line = Vec::new();
    let mut json = String::new();
    while text.next_line(&mut line)? {
        let line = String::from_utf8_lossy(&line);
        if !json.is_empty() || line.trim_start().starts_with('{') {
            json += &line;
            // Of a value that takes several lines, only the last one ends in an unindented brace.
            if (json.len() == line.len() || line.starts_with('}')) && add_json(&json, &mut groups)? {
                json.clear();
            }
            continue;
        }

        let (separator, fields) = split(&line, header_separator)?;
        let is_remark = line.len() == 5 && line.starts_with("sep=") || line.starts_with("Consumer group '");
        if filled(&fields) == 0 || is_remark {
            continue;
        }
        // kafka-consumer-groups prints a table for each group.
        if (first_row.is_none() || header.is_some())
            && let Some(columns) = Columns::of_headers(&fields)
        {
            header = Some(columns);
            header_separator = Some(separator);
            continue;
        }
        let invalid = || format!("'{:.200}' is not TOPIC PARTITION OFFSET", line.trim());
        let columns = header.or_else(|| Columns::of_fields(&fields)).ok_or_else(invalid)?;
        // Among rows without a group, `orders,0,1,200` is not about the topic `0`.
        let is_shifted = first_row.get_or_insert(columns).width < columns.width && are_digits(&fields[1]);
        if is_shifted || may_have_cut_number(&fields, columns, separator) {
            return Err(format!(
                "'{:.200}' does not have the columns of the first line; write numbers without separators",
                line.trim()
            ));
        }
        // Skip partitions with no committed offset, which tables show as empty or `-`.
        if header.is_some() && fields.get(columns.offset).is_none_or(|it| it.is_empty() || it == "-") {
            continue;
        }
        let field =
            |at: usize| fields.get(at).map(String::as_str).filter(|it| !it.is_empty()).ok_or_else(invalid);
        let number = |at: usize| whole_number(field(at)?, separator)?.ok_or_else(invalid);
        let partition = TopicPartition {
            topic: field(columns.topic)?.into(),
            partition: number(columns.partition)?.try_into().map_err(|_| invalid())?,
        };
        let group = columns.group.map(field).transpose()?.map(str::to_owned);
        if groups.entry(group).or_default().insert(partition.clone(), number(columns.offset)?).is_some() {
            return Err(format!("{partition} is listed twice"));
        }
    }

    if !json.is_empty() && !add_json(&json, &mut groups)? {
        return Err("the JSON is incomplete".to_owned());
    }
    Ok(groups)
}

/// The number of fields, without the empty ones at the end.
fn filled(fields: &[String]) -> usize {
    fields.iter().rposition(|it| !it.is_empty()).map_or(0, |it| it + 1)
}

/// A line's separator and its fields. The header's separator is tried first, because a cell's text may contain the others.
fn split(line: &str, header_separator: Option<u8>) -> Result<(u8, Vec<String>), String> {
    let bare = line.split('"').step_by(2).collect::<Vec<_>>().join("\"").into_bytes();
    let words: Vec<_> = line.split_ascii_whitespace().map(str::to_owned).collect();
    let in_numbers = bare.windows(3).filter(|it| matches!(it, [b'0'..=b'9', b',', b'0'..=b'9'])).count();
    let separates = |separator: &u8| {
        if *separator == b' ' {
            return words.len() >= 3 && !line.contains('\t') && !words[..2].concat().contains([',', ';']);
        }
        let count = bare.iter().filter(|it| *it == separator).count();
        // The commas in `orders 0 1,200,000` do not.
        let are_thousands = *separator == b',' && count == in_numbers && words.len() >= 3;
        count >= 2 && !are_thousands || count == 1 && line.trim().len() == 1
    };
    match header_separator.into_iter().chain(*b";,\t").find(separates).filter(|it| *it != b' ') {
        Some(separator) => {
            let row = Rows::new(separator, true).next(&mut line.as_bytes());
            let cells = row.map_err(|it| it.to_string())?.unwrap_or_default();
            Ok((separator, cells.iter().map(|it| String::from_utf8_lossy(it).trim().to_owned()).collect()))
        }
        // A no-break space is a thousands separator, unless the line has no other spaces.
        None if words.len() >= 3 => Ok((b' ', words)),
        None if words.len() == 1 => Ok((b':', words[0].split(':').map(str::to_owned).collect())),
        None => Ok((b' ', line.split_whitespace().map(str::to_owned).collect())),
    }
}

/// Whether the row has too many fields, and the reason may be a separator within the offset or a number before it.
fn may_have_cut_number(fields: &[String], columns: Columns, separator: u8) -> bool {
    let is_cut = |pair: &[String]| {
        may_be_cut(&pair[0], &pair[1]) && pair[1].split(['.', ',']).next().is_some_and(|it| it.len() == 3)
    };
    let has_more_text = filled(fields) > columns.width;
    let is_before_digits =
        fields.get(columns.offset + 1).is_some_and(|it| it.starts_with(|it: char| it.is_ascii_digit()));
    is_before_digits
        && fields.len() > columns.width
        && match separator {
            b',' => has_more_text || fields.len() != columns.cells && is_cut(&fields[columns.offset..]),
            // The last column may be text with spaces.
            b' ' => {
                fields[columns.width - 1..].iter().any(|it| are_digits(it))
                    && fields[..columns.offset + 2].windows(2).any(is_cut)
            }
            _ => false,
        }
}

/// Reads `1200`, `1,200`, `1.200` or `1200.0`. A number with an exponent has probably been rounded.
fn whole_number(text: &str, separator: u8) -> Result<Option<i64>, String> {
    let usual = Mark::usual_with(separator);
    let read = |mark| Number::parse(text, mark)?.whole();
    let number = match (read(Mark::Point), read(Mark::Comma)) {
        _ if text.contains(['e', 'E']) => None,
        (Some(_), Some(_)) if text.contains(usual.thousands()) => read(usual),
        (Some(one), Some(other)) if one != other => {
            return Err(format!("'{text}' may mean {one} or {other}; write it without a separator"));
        }
        (one, other) => one.or(other),
    };
    Ok(number.and_then(|it| i64::try_from(it).ok()).filter(|it| *it >= 0))
}

/// Adds the offsets of one JSON value to `groups`. Returns false if the value goes on after `text`.
fn add_json(text: &str, groups: &mut OffsetsOfGroups) -> Result<bool, String> {
    let json: serde_json::Value = match serde_json::from_str(text) {
        Ok(json) => json,
        Err(error) if error.is_eof() => return Ok(false),
        Err(error) => return Err(format!("the JSON is malformed: {error}")),
    };

    let rows = ["data", "partitions", "offsets"].iter().find_map(|name| json[name].as_array());
    for row in rows.map_or(std::slice::from_ref(&json), Vec::as_slice) {
        let find = |own: &str, of_connect: &str| row.pointer(of_connect).or(row.get(own));
        let topic = find("topic", "/partition/kafka_topic").and_then(|topic| topic.as_str());
        let partition = find("partition", "/partition/kafka_partition")
            .and_then(|partition| i32::try_from(partition.as_i64()?).ok());
        let offset = row.get("committed").or(find("offset", "/offset/kafka_offset"));
        let (Some(topic), Some(partition), Some(offset)) = (topic, partition, offset) else {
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
    Ok(true)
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
            ("orders:0:2\norders:1:3\n", None),
            (
                "{\n  \"partitions\": [\n    {\"topic\": \"orders\", \"partition\": 0, \"offset\": 2},\n    \
                 {\"topic\": \"orders\", \"partition\": 1, \"offset\": 3}\n  ],\n  \"version\": 1\n}\n",
                None,
            ),
            (
                r#"{"offsets":[{"partition":{"kafka_partition":0,"kafka_topic":"orders"},"offset":{"kafka_offset":2}},{"partition":{"kafka_partition":1,"kafka_topic":"orders"},"offset":{"kafka_offset":3}}]}"#,
                None,
            ),
            (
                "\nConsumer group 'g' has no active members.\n\nGROUP TOPIC PARTITION CURRENT-OFFSET\ng orders 0 2\n\n\
                 GROUP TOPIC PARTITION CURRENT-OFFSET\ng orders 1 3\n",
                Some("g"),
            ),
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

    #[test]
    fn a_formatted_number_is_read_whole() {
        for header in
            ["", "topic,partition,offset\n", "topic;partition;offset;;\n", "TOPIC PARTITION OFFSET\n"]
        {
            for (row, offset) in [
                ("t1,0,\"1,200\"", 1200),
                ("t1, 0, \"1,000\" ,,", 1000),
                ("t1,1,200,,", 200),
                ("t1;0;1.200;", 1200),
                ("t1;0;1,200", 1200),
                ("t1;0;1 200,00", 1200),
                ("t1\t0\t1,200,300", 1_200_300),
                ("t1 0 1,200,300", 1_200_300),
                ("t1 0 1\u{202f}200", 1200),
                ("t1,0,1'200", 1200),
            ] {
                let groups = parse(format!("{header}{row}").as_bytes()).expect(row);
                assert_eq!(Vec::from_iter(groups[&None].values()), [&offset], "{header}{row}");
            }
        }
    }

    #[test]
    fn rows_may_differ_in_width_for_other_reasons() {
        for text in ["t,1,200\ng,t,1,300", "topic partition offset lag client\nt 1 200 100 my app"] {
            assert_eq!(Vec::from_iter(parse(text.as_bytes()).expect(text)[&None].values()), [&200]);
        }
    }

    #[test]
    fn other_separators_in_a_cell_do_not_hide_its_row() {
        for (separator, note) in [(",", "a;b;c"), ("\t", "a, b, c"), (" ", "a,b,c")] {
            let text = "group topic partition offset note\ng t 0 5 ".replace(' ', separator) + note;
            let groups = parse(text.as_bytes()).expect(&text);
            assert_eq!(Vec::from_iter(groups.values().flat_map(BTreeMap::values)), [&5], "{text}");
        }
    }

    #[test]
    fn a_number_that_may_be_cut_or_rounded_is_rejected() {
        for text in [
            "topic,partition,offset\nt,0,1,200",
            "topic,partition,offset,,\nt,0,1,200,",
            "topic,partition,offset,lag\nt,0,1,200,7",
            "topic,partition,offset,lag\nt,0,1,200,",
            "topic,partition,lag,offset\nt,0,1,200,7",
            "topic partition offset\nt 0 1 200",
            "t,1,5\nt,0,1,200",
            "\nt,0,1.000",
            "\nt;0;12,5",
            "\nt,0,1.2E+03",
        ] {
            assert_eq!(parse(text.as_bytes()).expect_err(text).0, 2, "{text}");
        }
    }

    proptest! {
        #[test]
        fn never_panics(text in vec("[a-z0-9,;\t\" .-]{0,12}|topic,partition,offset", 0..5)) {
            let _ = parse(text.join("\n").as_bytes());
        }
    }
}
