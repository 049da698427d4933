//! Reads the offsets of `group seek --to-file`. The file may have:
//!
//! - lines such as `orders 0 42`, `orders,0,42` (kafka-consumer-groups --export) or `orders:0:42` (kafka-get-offsets),
//!   or with the group in front, as in `billing,orders,0,42`;
//! - tables with a header line, as `group lag` prints them, in which `committed` is the offset;
//! - the JSON of `group lag`, of kafka-delete-records, or of a Kafka Connect sink's offsets.

mod json;
mod table;

use std::{collections::BTreeMap, path::Path};

use alluvium_client::{TopicPartition, failure::Failure};
use alluvium_formats::text_input::TextInput;

use self::table::Table;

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
    let mut table = Table::default();
    // The lines of a JSON value that has not ended yet.
    let mut json_text = String::new();

    let mut line = Vec::new();
    while text.next_line(&mut line)? {
        let line = String::from_utf8_lossy(&line);
        let is_in_json = !json_text.is_empty();
        if !is_in_json && !line.trim_start().starts_with('{') {
            table.add_line(&line, &mut groups)?;
            continue;
        }

        // Of a value that takes several lines, only the last one ends in an unindented brace.
        json_text += &line;
        let may_be_complete = !is_in_json || line.starts_with('}');
        if may_be_complete && json::add_offsets(&json_text, &mut groups)? {
            json_text.clear();
        }
    }

    if !json_text.is_empty() && !json::add_offsets(&json_text, &mut groups)? {
        return Err("the JSON is incomplete".to_owned());
    }
    Ok(groups)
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
