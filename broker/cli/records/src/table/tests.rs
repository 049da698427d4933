use std::{cell::RefCell, rc::Rc};

use alluvium_formats::time::Rfc3339;
use alluvium_schemas::{Decoder, wire::SchemaKey};
use clap::{Arg, ArgAction, Parser};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};

use super::*;

/// The options for tables, and those of `produce` that they name as conflicts.
#[derive(Parser)]
#[command(args = ["format", "jsonl", "values", "tombstone"].map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue)))]
struct Line {
    #[command(flatten)]
    table: TableArgs,
}

#[derive(Debug, Default)]
struct Loaded {
    records: Vec<(u64, ProducedRecord)>,
    /// The values after encoding and decoding.
    values: Vec<Value>,
    notes: String,
    error: String,
}

fn load(flags: &str, schema: Option<(Format, &str)>, input: impl AsRef<[u8]>) -> Loaded {
    let line = Line::try_parse_from(["produce"].into_iter().chain(flags.split_whitespace())).unwrap();
    let mut options = Options { arguments: line.table, null: Some("NA".into()), ..Options::default() };
    let mut decoder = Decoder::new(JsonStyle::Plain);
    if let Some((format, text)) = schema {
        let schema = schema_of(format, text).unwrap();
        decoder.insert(SchemaKey::Id(1), Ok((1, Arc::clone(&schema))));
        options.encoders.value = Some(Encoder::new(1, schema, None, JsonStyle::Plain).unwrap());
    }
    let loaded = Rc::new(RefCell::new(Loaded::default()));
    let shared = Rc::clone(&loaded);
    let notes = Notes::to(move |_, message| shared.borrow_mut().notes += &(message + "\n"));
    let text =
        TextInput::new(String::new(), Box::new(Cursor::new(input.as_ref().to_vec()))).with_encoding(None);
    let result = TableReader::start(text, &options, notes).and_then(|mut reader| {
        while let Some((line, mut record)) = reader.next_record()? {
            options.encoders.encode(&mut record).map_err(|reason| row_error(line, reason))?;
            let [_, decoded] = decoder.decode((&record).into()).0;
            let value = serde_json::from_slice(decoded.as_deref().or(record.value.as_deref()).unwrap());
            loaded.borrow_mut().values.push(value.unwrap());
            loaded.borrow_mut().records.push((line, record));
        }
        Ok(())
    });
    let error =
        result.err().map(|error| format!("line {}: {}", error.number, error.reason)).unwrap_or_default();
    Loaded { error, ..loaded.take() }
}

impl Loaded {
    /// An empty `note` means that there is none.
    #[track_caller]
    fn assert_note(&self, note: &str) {
        assert!(self.error.is_empty() && self.notes.contains(note), "{note}: {self:?}");
        assert_eq!(note.is_empty(), self.notes.is_empty(), "{self:?}");
    }

    #[track_caller]
    fn assert_error(&self, words: &str) {
        assert!(self.error.contains(words), "{words}: {self:?}");
    }

    fn column(&self) -> Value {
        self.values.iter().map(|value| value.get("v").cloned().unwrap_or(json!("absent"))).collect()
    }
}

/// Loads `cells`, which are separated by `|`, into a field `v` of type `of`.
fn typed(format: Format, of: &str, flags: &str, cells: &str) -> Loaded {
    let schema = match format {
        Format::Avro => format!(r#"{{"type":"record","name":"R","fields":[{{"name":"v","type":{of}}}]}}"#),
        Format::Json => format!(r#"{{"properties":{{"v":{of}}},"$defs":{{"n":{{"type":"integer"}}}}}}"#),
        Format::Protobuf => format!(
            r#"syntax = "proto3"; import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
            import "google/type/date.proto"; import "confluent/type/decimal.proto";
            message R {{ {of} v = 1; }} enum State {{ NEW = 0; PAID = 1; }}"#
        ),
    };
    let rows: String = cells.split('|').map(|cell| format!("0\t{cell}\n")).collect();
    load(&format!("--csv --skip-columns n {flags}"), Some((format, &schema)), format!("n\tv\n{rows}"))
}

fn logical(of: &str, name: &str) -> String {
    json!({"type": of, "logicalType": name, "precision": 30, "scale": 2}).to_string()
}

#[test]
fn cells_take_avro_types() {
    for (of, cells, values, note) in [
        (
            r#""long""#,
            "9007199254740993| 007 |12.0|1e+05|−3",
            json!([9_007_199_254_740_993_i64, 7, 12, 100_000, -3]),
            "",
        ),
        (r#""string""#, "007| a |", json!(["007", " a ", ""]), ""),
        (r#""boolean""#, "TRUE|no|1", json!([true, false, true]), ""),
        (r#"["null","double"]"#, "1.234||NA|-inf", json!([1.234, null, null, "-Infinity"]), ""),
        (r#""int","default":5"#, "", json!([5]), "default value"),
        (
            r#""float""#,
            "0.5|16777217",
            json!([0.5, 16_777_216.0]),
            "line 3: column 'v' has '16777217', which a float rounds",
        ),
        (r#"["double","long"]"#, "1|1.5", json!([{"long": 1}, {"double": 1.5}]), ""),
        (r#"{"type":"enum","name":"E","symbols":["PAID"]}"#, "Paid", json!(["PAID"]), ""),
        (r#"{"type":"array","items":"int"}"#, "[1, 2]", json!([[1, 2]]), ""),
        (
            &logical("bytes", "decimal"),
            "12.345.678.901.234.567.890,10",
            json!(["12345678901234567890.10"]),
            "",
        ),
        (
            &format!(r#"["null",{}]"#, logical("int", "date")),
            "1969-12-31|15-Jan-2024|",
            json!([-1, 19737, null]),
            "",
        ),
        (&logical("int", "date"), "19737", json!([19737]), "means 2024-01-15"),
        (&logical("int", "time-millis"), "12:00:01.5 am", json!([1500]), ""),
        (&logical("long", "timestamp-micros"), "1970-01-01 01:00:00.000007+01", json!([7]), ""),
        (
            &logical("long", "timestamp-millis"),
            "9999-12-31T23:59:59.9999Z",
            json!([253_402_300_799_999_i64]),
            "only 3 decimals",
        ),
        (&logical("long", "local-timestamp-millis"), "1970-01-01 0:01", json!([60_000]), ""),
    ] {
        let loaded = typed(Format::Avro, of, "", cells);
        loaded.assert_note(note);
        assert_eq!(loaded.column(), values, "{of}");
    }
}

#[test]
fn cells_take_protobuf_and_json_schema_types() {
    use Format::{Json, Protobuf};
    for (format, of, cells, values) in [
        (Protobuf, "uint64", "18,446,744,073,709,551,615", json!(["18446744073709551615"])),
        (Protobuf, "optional bool", "False|", json!([false, "absent"])),
        (Protobuf, "State", "paid|1", json!(["PAID", "PAID"])),
        (Protobuf, "repeated int32", "[1]|", json!([[1], []])),
        (Protobuf, "google.protobuf.DoubleValue", "19,5|NA", json!([19.5, "absent"])),
        (
            Protobuf,
            "google.protobuf.Timestamp",
            "15.1.2024 9:30:00.000000001 +0100",
            json!(["2024-01-15T08:30:00.000000001Z"]),
        ),
        (Protobuf, "google.protobuf.Timestamp", "2016-12-31T23:59:60Z", json!(["2016-12-31T23:59:59Z"])),
        (Protobuf, "google.type.Date", "Jan 5, 2024", json!([{"year": 2024, "month": 1, "day": 5}])),
        (Protobuf, "confluent.type.Decimal", "1.28", json!([{"value": "AIA=", "precision": 3, "scale": 2}])),
        (Json, r##"{"anyOf":[{"$ref":"#/$defs/n"},{"type":"null"}]}"##, "1|", json!([1, null])),
        (Json, r#"{"type":"number"}"#, ",5|", json!([0.5, "absent"])),
        (Json, r#"{"enum":[1,"low",true]}"#, "1|LOW|true", json!([1, "low", true])),
        (Json, r#"{"type":"string","pattern":"^0"}"#, "007|", json!(["007", "absent"])),
        (Json, r#"{"type":["integer","string"]}"#, "007", json!(["007"])),
    ] {
        let loaded = typed(format, of, "", cells);
        loaded.assert_note("");
        assert_eq!(loaded.column(), values, "{of}");
    }
}

#[test]
fn a_cell_that_would_change_is_rejected() {
    for (of, cells, words) in [
        (r#""int""#, "2147483648", "to 2147483647"),
        (r#""long""#, "1|1.5", "line 3: column 'v' has '1.5', which is not a whole number"),
        (r#""long""#, "1.23457E+15", "rounded"),
        (r#""long""#, "1.000", "ambiguous"),
        (r#""long""#, "", "requires a value"),
        (r#""long""#, "NULL", "--null 'NULL'"),
        (r#""float""#, "1e39", "range of a float"),
        (r#""double""#, "1e-400", "range of a double"),
        (r#""double""#, "1,2,3", "not a number"),
        (r#""double""#, "1,200", "--decimal-separator"),
        (r#""double""#, "1.200|19,5", "line 2 was read with a decimal point"),
        (r#""double""#, "1.5|1,5|1.200", "lines 2 and 3 disagree"),
        (r#"{"type":"array","items":"int"}"#, r#"[1],"v":[2]"#, "not a JSON object or array"),
        (&logical("bytes", "decimal"), "0.125", "2 of them after the point"),
        (&logical("bytes", "big-decimal"), "1", "cannot be filled"),
        (&logical("int", "date"), "2024-01-15 09:30", "without a time"),
        (&logical("int", "date"), "20240231", "not a valid date"),
        (&logical("long", "local-timestamp-millis"), "2024-01-15T09:30Z", "without a zone"),
    ] {
        typed(Format::Avro, of, "", cells).assert_error(words);
    }
}

#[test]
fn a_column_settles_its_decimal_separator() {
    for (of, flags, cells, values, note) in [
        ("double", "", "19,5|1.200", json!([19.5, 1200.0]), "as in line 2"),
        ("double", "", "1,200|7|19.5", json!([1200.0, 7.0, 19.5]), "as in line 4"),
        ("double", "", "1,200|0,125", json!([1.2, 0.125]), "as in line 3"),
        ("double", "--decimal-separator comma", "1,200|1.200", json!([1.2, 1200.0]), ""),
        ("long", "", "1,200|3,000", json!([1200, 3000]), "as a guess"),
        ("long", "", "12,34,567|1'200", json!([1_234_567, 1200]), ""),
    ] {
        let loaded = typed(Format::Avro, &format!("\"{of}\""), flags, cells);
        loaded.assert_note(note);
        assert_eq!(loaded.column(), values, "{cells}");
    }
}

fn dated(flags: &str, cells: &str) -> Loaded {
    load(
        &format!("--csv --timestamp-column at {flags}"),
        None,
        format!("at;n\n{};1", cells.replace('|', ";1\n")),
    )
}

#[test]
fn dates_are_read_by_flags_or_by_their_column() {
    for (flags, cells, first, note) in [
        ("", "2/1/2024 9:30 pm|1/31/2024", "2024-02-01T21:30", "month first, as in line 3"),
        ("", "2/1/2024|31/1/2024", "2024-01-02T00:00", "day first, as in line 3"),
        ("", "2.1.2024|1/15/2024", "2024-01-02T00:00", "day first, as a guess"),
        ("", "1/15/24 12:05am", "2024-01-15T00:05", "read as 2024-01-15"),
        ("", "15.1.2024 9:30:00.123456789012Z", "2024-01-15T09:30", ""),
        ("", "20240115", "2024-01-15T00:00", "taken as UTC"),
        ("", "Mon, 15 Jan 2024 09:30:00 +05:30", "2024-01-15T04:00", ""),
        ("--date-format mdy --time-zone America/New_York", "7/1/2024 9:30", "2024-07-01T13:30", ""),
        ("--date-format %y/%m/%d --time-zone -03:00", "24/01/02 9:30", "2024-01-02T12:30", ""),
        ("--date-format %Y%m%d%H%M --time-zone UTC", "202401150930", "2024-01-15T09:30", ""),
        ("--time-zone Europe/Berlin", "2024-10-27 02:30", "2024-10-27T00:30", "occurs twice"),
        ("--time-zone Europe/Berlin", "2024-01-15T09:30Z", "2024-01-15T09:30", ""),
    ] {
        let loaded = dated(flags, cells);
        loaded.assert_note(note);
        assert_eq!(Rfc3339(loaded.records[0].1.timestamp.unwrap()).to_string()[..16], *first, "{cells}");
    }
    for (flags, cells, words) in [
        ("", "01/02/2013|02/02/2013", "line 2: column 'at' has '01/02/2013', which is ambiguous"),
        ("", "1/15/2024|2/1/2024|15/2/2024", "line 3 was read with the month first"),
        ("", "1/15/2024 13:00 pm", "not a valid date"),
        ("", "2024-01-15 10:00 CET", "not a valid date"),
        ("--date-format dmy", "1/15/2024", "in the form of --date-format"),
        ("--date-format %d/%m/%Y", "15/1/24", "in the form of --date-format"),
        ("--time-zone Europe/Berlin", "2024-03-31 02:30", "skips"),
    ] {
        dated(flags, cells).assert_error(words);
    }
    assert!(["MM/DD/YYYY", "%H:%M", "%"].into_iter().all(|text| DateFormat::parse(text).is_err()));
}

#[test]
fn reading_ahead_is_limited() {
    let row = format!("1/2/2024{}\n", ",".repeat(9999));
    let table = format!("at{}\n{}1/31/2024", ",".repeat(9999), row.repeat(READ_AHEAD_BYTES / 400_000 + 2));
    load("--csv --timestamp-column at", None, table).assert_error("ambiguous");
}

#[test]
fn rows_are_read_as_people_save_them() {
    for (flags, table, first, note) in [
        ("", "a\tb\n\"Heroes\" (live)\t\"x\"\"\"", json!({"a": "\"Heroes\" (live)", "b": "x\""}), ""),
        ("", "a,a,a_2\n1,2,3", json!({"a": "1", "a_3": "2", "a_2": "3"}), "two columns"),
        ("", "a,b\n1", json!({"a": "1", "b": ""}), "taken as empty"),
        ("", ",,\na,b,,\n1,x,,,", json!({"a": "1", "b": "x"}), ""),
        ("", "a,b\n1,200,", json!({"a": "1", "b": "200"}), "needs quotes"),
        ("", "a, b\n1, \"x, y\"", json!({"a": "1", "b": "x, y"}), ""),
        ("", "a, b\n\"1\" , \"x\" y", json!({"a": "1", "b": "\"x\" y"}), ""),
        ("", "a,b\n1, x", json!({"a": "1", "b": " x"}), ""),
        ("", "a,b\n,kg\nx,2", json!({"a": "", "b": "kg"}), "--from-line 3"),
        ("", "a,b\n,m2\nx,2", json!({"a": "", "b": "m2"}), "--from-line 3"),
        ("--no-header", "19,5;2,5", json!({"column 1": "19,5", "column 2": "2,5"}), "';' is taken"),
        ("--columns a,b", "1,2", json!({"a": "1", "b": "2"}), ""),
    ] {
        let loaded = load(&format!("--csv {flags}"), None, table);
        loaded.assert_note(note);
        assert_eq!(loaded.values[0], first, "{table}");
    }
}

#[test]
fn a_table_that_is_not_utf8_stops_at_the_invalid_row() {
    for (table, line, records) in [
        (&b"Gr\xf6\xdfe,n\n1,2"[..], 1, 0),
        (b"sep=;\n\nGr\xf6\xdfe;n\n1;2", 3, 0),
        (b"city,n\nBern,1\nZ\xfcrich,2\nChur,3", 3, 1),
    ] {
        let loaded = load("--csv", None, table);
        loaded
            .assert_error(&format!("line {line}: it is not valid UTF-8; name its encoding with --encoding"));
        assert_eq!(loaded.records.len(), records, "{loaded:?}");
    }
}

#[test]
fn other_rows_tell_a_cut_number_from_a_needless_empty_cell() {
    let loaded = |rows| load("--csv", None, format!("item,price,rest\n{rows}"));
    loaded("a,5,new\nb,1,200,").assert_error("line 3: the row has 4 cells, and the header 3; a number");
    loaded("b,1,200,300.50,\na,5,").assert_error("line 2: the row has 5 cells");
    loaded("b,19,5,\na,5,").assert_error("line 2: the row has 4 cells");
    loaded("a,5,\nb,\"1,200\",300,").assert_note("");
    for rows in ["a,5,7\nb,1,200,", "b,1,200,\na,5,,", "a,5,\nb,1,200,,,", "a,5\nb,1,200"] {
        let loaded = loaded(rows);
        loaded.assert_note("'1,200' is taken as two cells");
        assert_eq!(loaded.values.len(), 2, "{rows}");
    }
}

#[test]
fn columns_find_their_fields() {
    let schema =
        Some((Format::Protobuf, r#"syntax = "proto3"; message R { int32 order_id = 2; bool paid = 1; }"#));
    for (flags, table) in
        [("", "PAID,Order ID,\ny,7,"), ("--no-header", "7,y"), ("--key-column k", "k,orderId,paid\nx,7,y")]
    {
        assert_eq!(
            load(&format!("--csv {flags}"), schema, table).values,
            [json!({"order_id": 7, "paid": true})],
            "{table}"
        );
    }
    load("--csv", schema, "paid,order_it\n").assert_error("did you mean 'order_id'?");
}

#[test]
fn an_integer_key_is_the_number_that_its_field_has() {
    let schema = Some((Format::Protobuf, r#"syntax = "proto3"; message R { int32 id = 1; }"#));
    let loaded = load("--csv --key-column id", schema, "id\n1001.0\n");
    assert_eq!((&loaded.records[0].1.key, &loaded.values[0]), (&Some("1001".into()), &json!({"id": 1001})));
}

#[test]
fn keys_and_times_come_from_columns() {
    let flags = "--csv --key-column id --timestamp-column at";
    let loaded = load(
        flags,
        None,
        "sep=;\r\nid;at;city\r\n007;15.01.2013 10:00;Zürich\r\n;;\r\n\r\nNA;1/15/2013 10:00 AM;5\" disk",
    );
    let seen = loaded
        .records
        .iter()
        .zip(&loaded.values)
        .map(|((line, it), value)| (*line, it.key.clone(), it.timestamp, value["city"].clone()));
    let time = Some(1_358_244_000_000);
    assert_eq!(
        Vec::from_iter(seen),
        [(3, Some("007".into()), time, json!("Zürich")), (6, None, time, json!("5\" disk"))]
    );
    for (table, words) in [
        ("id,ts\n", "line 1: no column is named 'at'"),
        ("at,id\n,1,200\n", "line 2: the row has 3 cells, and the header 2; a number"),
        ("id,at\n1,\n", "line 2: column 'at' is empty"),
        ("id,at\n1,2013-01-15\n\"2,\n3,\n", "line 3: a quote that opens"),
        ("id,at\n1,2013-01-15\n\"open,\n2,\n\"y\",\n", "line 3: text follows the quote"),
        ("id\tat\n\"open\t\n\"y\"\t\n", "line 2: text follows the quote"),
    ] {
        load(flags, None, table).assert_error(words);
    }
}

#[test]
fn keys_and_times_come_from_json_fields() {
    let flags = "--key-column user.id --timestamp-column at --allow-missing-timestamps";
    let object = r#"{"value":1.10,"user":{"id":12345678901234567890123},"at":1358244000}"#;
    for input in [format!("{object}\n{{}}"), format!("[\n{},{{}}]", object.replace(',', ",\n "))] {
        let loaded = load(flags, None, input);
        loaded.assert_note("gets no key");
        let seen = Vec::from_iter(
            loaded.records.into_iter().map(|(_, it)| (it.key, it.timestamp, it.value.unwrap())),
        );
        let first = (Some("12345678901234567890123".into()), Some(1_358_244_000_000), object.into());
        assert_eq!(seen, [first, (None, None, Bytes::from("{}"))]);
    }
    load("--timestamp-column at", None, format!("{object}\n{{}}")).assert_error("field 'at' is empty");
    load("--key-column order", None, r#"{"orders":1}"#).assert_error("did you mean 'orders'?");
    load("--key-column id", None, "id,at\n").assert_error("--csv");
}

proptest! {
    #[test]
    fn separators_line_endings_and_encodings_give_the_same_rows(
        rows in vec(("[a-zä,;\t|\"\n ]{0,6}", "[0-9]{1,3}"), 0..6),
        separator in select(&[",", ";", "\t", "|", ", "][..]),
        end in select(&["\n", "\r\n", "\r"][..]),
        (has_last_end, is_utf16) in any::<(bool, bool)>(),
        noise in vec(any::<u8>(), 0..20),
    ) {
        fuzz(&noise);
        let lines = rows.iter().map(|(text, number)| format!("\"{}\"{separator}{number}", text.replace('"', "\"\"")));
        let mut table = Vec::from_iter([format!("\u{feff}text{separator}number")].into_iter().chain(lines)).join(end);
        table += if has_last_end { end } else { "" };
        #[expect(clippy::little_endian_bytes, reason = "Windows saves UTF-16 this way")]
        let bytes: Vec<u8> = if is_utf16 { table.encode_utf16().flat_map(u16::to_le_bytes).collect() } else { table.into() };
        let loaded = load("--csv", None, bytes);
        prop_assert_eq!(loaded.records.len(), rows.len());
        let mut line = 2;
        for (at, (text, cell)) in rows.iter().enumerate() {
            prop_assert_eq!((loaded.records[at].0, &loaded.values[at]), (line, &json!({"text": text, "number": cell})));
            line += 1 + text.matches('\n').count() as u64;
        }
    }

    #[test]
    fn every_notation_gives_the_same_number(
        groups in ("-?[1-9][0-9]{0,2}", vec("[0-9]{3}", 0..8)),
        cents in "[0-9]{2}",
        (thousands, mark) in select(&[("", "."), ("", ","), (",", "."), (".", ","), ("\u{a0}", ","), ("'", ".")][..]),
    ) {
        let groups = [vec![groups.0], groups.1].concat();
        let loaded = typed(Format::Avro, &logical("bytes", "decimal"), "", &format!("{}{mark}{cents}", groups.join(thousands)));
        prop_assert_eq!(loaded.column(), json!([format!("{}.{cents}", groups.concat())]));
    }
}
