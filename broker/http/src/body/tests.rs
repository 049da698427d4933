//! Compares what the densest bodies and records allocate with their charge.

use allocation_counter::measure;
use alluvium_formats::records::{json::ConsumedRecord, memory_of_parts};
use futures_util::FutureExt;
use proptest::{prelude::*, sample::select};

use super::*;
use crate::{
    producing::parsing::{from_json, from_lines},
    reading::Record,
    settings::Values,
};

/// Returns whether the body was accepted.
#[track_caller]
fn assert_fits<T>(body: String, parse: impl FnOnce(&Bytes) -> Result<T, ServiceError>) -> bool {
    let bytes = Bytes::from(body.clone());
    let charge = estimate_working_memory(&bytes);
    let mut is_accepted = false;
    let real = measure(|| is_accepted = parse(&bytes).is_ok());
    assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}: {body:.80}");
    is_accepted
}

fn list(item: &str, count: usize) -> String {
    format!("[{}]", vec![item; count].join(","))
}

fn object(value: &str, count: usize) -> String {
    format!("{{{}}}", (0..count).map(|key| format!(r#""{key:x}":{value}"#)).collect::<Vec<_>>().join(","))
}

/// A list has the most spare capacity just above a power of two.
fn counts() -> impl Strategy<Value = usize> {
    prop_oneof![1..300_usize, (0..9_u32).prop_map(|power| (1 << power) + 1)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn the_densest_bodies_fit_their_charge(count in counts(), depth in 1..9_usize) {
        let tree = list(&format!("{}0{}", r#"{"":"#.repeat(depth), "}".repeat(depth)), count);
        for (field, value, is_valid) in [
            ("headers", list(r#""","""#, count), true),
            ("headers", list(r#"["a",null]"#, count), true),
            ("headers", list(r#"{"key":{"base64":""},"value":{"base64":"YQ"}}"#, count), true),
            ("headers", object("null", count), true),
            ("key", tree.clone(), true),
            ("headers", tree.clone(), false),
            ("timestamp", tree.clone(), false),
            ("partition", tree.clone(), false),
        ] {
            let record = format!(r#"{{"value":0,"{field}":{value}}}"#);
            prop_assert_eq!(assert_fits(list(&record, 1), |body| from_json(body)), is_valid);
            prop_assert_eq!(assert_fits(record, |body| from_lines(body.clone())), is_valid);
        }
        for record in [r#"{"key":0}"#, r#"{"key":0,"headers":{"":""}}"#] {
            assert!(assert_fits(list(record, count), |body| from_json(body)));
            assert!(assert_fits(format!("{record}\n").repeat(count), |body| from_lines(body.clone())));
        }
        assert!(!assert_fits(list("0", count), |body| from_json(body)));
        assert!(assert_fits(list(r#""""#, count), |body| parse::<Vec<String>>(body)));
        assert!(assert_fits(object("0", count), |body| parse::<Values>(body)));

        let budget = Budget::new(1 << 30);
        let mut parsed = None;
        let real = measure(|| parsed = parse::<serde_json::Value>(tree.as_bytes()).ok());
        let (same, memory) = parse_tree(tree.as_bytes(), &budget).now_or_never().unwrap().unwrap();
        prop_assert!(parsed == Some(same) && real.bytes_max as usize <= memory.bytes());
    }

    #[test]
    fn a_record_in_a_response_is_no_larger_than_decoded(count in counts(), part in select(vec![&b""[..], b"\xff"])) {
        let part = Bytes::from_static(part);
        let headers = vec![(part.clone(), Some(part.clone())); count];
        let record = ConsumedRecord { topic: "t".into(), partition: 0, offset: 0, timestamp: 0, key: None, value: Some(part), headers };
        let charge = memory_of_parts(&record.key, &record.value, &record.headers);
        let real = measure(|| serde_json::to_writer(io::sink(), &Record::from((record, Default::default()))).unwrap());
        prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
    }
}

#[test]
fn long_strings_fit_their_charge_also_in_the_wrong_place() {
    for text in ["a".repeat(70_000), "\x7f".repeat(70_000), "a".repeat(70_000) + r"\n", r"\b".repeat(35_000)]
    {
        assert!(assert_fits(format!(r#"{{"records":[{{"value":"{text}"}}]}}"#), |body| from_json(body)));
        assert!(assert_fits(format!(r#"[{{"key":["{text}"]}}]"#), |body| from_json(body)));
        assert!(!assert_fits(format!(r#"{{"records":"{text}"}}"#), |body| from_json(body)));
        assert!(!assert_fits(format!(r#"[{{"key":0,"headers":"{text}"}}]"#), |body| from_json(body)));
        assert!(!assert_fits(format!(r#""{text}""#), |body| from_lines(body.clone())));
    }
}
