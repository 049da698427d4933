//! Compares what the densest schemas and records allocate with what is counted for them.

use allocation_counter::measure;
use alluvium_formats::records::json::encode_base64;
use proptest::prelude::*;

use super::Cost;
use crate::{
    limits::Origin,
    protobuf::{Protobuf, encode, json, wire_format::put_sized},
    tree::{Counted, LEVELS},
    wire::{Framed, SchemaKey},
};

/// Parts of a message. What stands between the bars is repeated, with a number for `@`.
const SHAPES: &[&str] = &[
    "|M f@=@;|",
    "|optional M f@=@;|",
    "|Missing f@=1;|",
    "|M f=1;|",
    "|map<bool,M>f@=@;|",
    "|message A@{}|",
    "|message A@{M f=1;}|",
    "|message A{}|",
    "|enum E@{V@=0;}|",
    "enum E{Z=0;|V@=@;|}",
    "enum E{reserved 1;Z=0;|V@=1;|}",
    "|oneof o@{M f@=@;}|",
    "reserved 1|,1|;",
    "|reserved @;|",
    "reserved ''|,''|;",
    "extensions 1|,1|;",
    "|reserved 1 to 9999;M f@=@;|",
    "|extend M{M f@=@;}|",
    "|M f@=@[lazy=true];|",
    "M f=1[a=1|,a=1|];",
    "|option(a)=1;|",
    "option(a)|.a|=1;",
    "a|.a| f=1;",
    "option(a)={|a:1e308 |};",
    "}|import ''|",
    "}|enum |",
    "|$|",
    "|1a|",
    "|1a |",
    "|1a.|",
    "|1f|",
    "option(a)={|$|};",
    "={|enum |}",
    "|;|",
    "|/**/|",
    "option a='|\0a|';",
    "}service S{|rpc r@(M)returns(M);|",
    "}|service S@{}|message N{",
    "}|import'@';|message N{",
    "|group G@=@{}|",
];

const OPTIONS: &str = "import 'google/protobuf/descriptor.proto'; message O { repeated O o = 1; repeated int32 n = 2; optional O p = 3; }
    extend google.protobuf.FileOptions { optional O o = 5000; }";

fn repeated(shape: &str, count: usize) -> String {
    let parts: Vec<_> = shape.split('|').collect();
    let middle: String = (1..=count).map(|number| parts[1].replace('@', &number.to_string())).collect();
    [parts[0], &middle, parts[2]].concat()
}

/// Returns what exceeds its count.
fn check_schema(text: &str) -> Option<String> {
    let mut cost = Cost::default();
    let mut parsed = None;
    let real = measure(|| {
        parsed = Protobuf::parse_counting(text, &Vec::new(), &mut cost).ok();
        drop(parsed.as_ref().map(Protobuf::identity));
    });
    let kept = parsed.map_or(0, |schema| schema.memory());
    let report =
        format!("peak {} of {}, kept {} of {kept}", real.bytes_max, cost.peak_bytes, real.bytes_current);
    (real.bytes_max > cost.peak_bytes as u64 || real.bytes_current > kept as i64).then_some(report)
}

fn sized(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_sized(number, bytes, &mut out);
    out
}

/// This also builds the libraries' global pool, which must not count.
fn record_schema() -> Protobuf {
    let text = "import 'google/protobuf/struct.proto'; import 'google/protobuf/field_mask.proto';
        message M { repeated M m = 1; repeated int64 n = 2; map<int32, M> k = 3; optional google.protobuf.Value v = 4;
        optional google.protobuf.FieldMask f = 5; optional string s = 6; extensions 7; } extend M { optional M e = 7; }";
    Protobuf::parse(text, &Vec::new(), Origin::New).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 0, ..ProptestConfig::default() })]

    // A vector wastes the most just above a power of two.
    #[test]
    fn a_schema_allocates_no_more_than_is_counted(count in 65..260_usize, name in 1..30_usize) {
        record_schema();
        let mut excess = Vec::new();
        for (count, depth) in [(count, 0), (129, 0), (65, 28)] {
            let open = format!("message {} {{", "N".repeat(name)).repeat(depth);
            for shape in SHAPES {
                let text = format!("syntax='proto3';{open}message M{{{}}}{}", repeated(shape, count), "}".repeat(depth));
                excess.extend(check_schema(&text).map(|report| format!("{count} of {shape} at depth {depth}: {report}")));
            }
        }
        for shape in ["option(o)={|o{p{}}|};", "option(o)={n:[1|,1|]};", "|option(o).o={n:1};|"] {
            excess.extend(check_schema(&format!("{OPTIONS}{}", repeated(shape, 10 * count))).map(|report| format!("{shape}: {report}")));
        }
        for number in 2..=10 {
            let empty = sized(number, &[]).repeat(count);
            for file in [sized(4, &empty), empty] {
                excess.extend(check_schema(&encode_base64(&file)).map(|report| format!("descriptor {:?}: {report}", &file[..6])));
            }
        }
        prop_assert!(excess.is_empty(), "{excess:#?}");
    }

    #[test]
    fn a_record_allocates_no_more_than_is_counted(count in 4097..6000_usize) {
        let schema = record_schema();
        for shape in [
            r#"{"m":[{}|,{}|]}"#, r#"{"m":[{}|,{"s":""}|]}"#, r#"{"n":[0|,-1|]}"#, r#"{"k":{"0":{}|,"@":{}|}}"#, r#"{"v":[0|,[]|]}"#,
            r#"{"f":"a|,a|"}"#, r#"{"s":"|\u0000|"}"#, r#"{"[e]":{"m":[{}|,{"s":""}|]}}"#,
        ] {
            let text = repeated(shape, count).into_bytes();
            let mut payload = Vec::new();
            let encoding = measure(|| schema.encode(&[0], &text, &mut payload).unwrap()).bytes_max as usize;
            prop_assert!(encoding <= encode::memory(&Counted::new(&text, LEVELS).unwrap(), text.len()), "{shape}: {encoding}");
            let framed = Framed { key: SchemaKey::Id(1), indexes: Some(&[]), payload: &payload };
            prop_assert_eq!(measure(|| schema.validate(&framed).unwrap()).bytes_max, 0);
            let mut output = 0;
            let decoding = measure(|| output = schema.decode(&framed).unwrap().len()).bytes_max as usize;
            let values = if shape.contains("u0000") { 1 } else { count };
            prop_assert!(decoding <= json::memory(payload.len(), values, output), "{shape}: {decoding}");
        }
    }
}
