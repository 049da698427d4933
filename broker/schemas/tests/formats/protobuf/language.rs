//! What protoc accepts is accepted, in a time that grows with its size.

use std::time::{Duration, Instant};

use alluvium_schemas::{Format::Protobuf, Schema, Source};

use super::message;
use crate::{assert_fails, decode, encode, framed, parse, problems, try_parse, with_stack};

/// protoc compiles each line of `accepted.txt`.
#[test]
fn unusual_files_are_accepted_as_text_and_as_descriptors() {
    for text in include_str!("accepted.txt").lines() {
        let schema = parse(Protobuf, text);
        let printed = parse(Protobuf, schema.serialized().unwrap());
        assert_eq!(printed.inlined(""), schema.inlined(""), "{text}");
        assert_eq!(problems(&printed, &schema) + &problems(&schema, &printed), "", "{text}");
    }
    let inlined =
        parse(Protobuf, r"message M { reserved '_id'; optional string s = 1 [default = '\ud83d\ude00']; }")
            .inlined("")
            .unwrap();
    assert!(
        ["reserved \"_id\";", "\"😀\""].iter().all(|it| inlined.as_str().unwrap().contains(it)),
        "{inlined}"
    );
}

#[test]
fn a_file_with_similar_names_stays_proto3() {
    let text = message("string user_name = 1; string username = 2; repeated int32 n = 3; int32 zero = 4;");
    for schema in [parse(Protobuf, text.serialized().unwrap()), text] {
        let encoded =
            encode(&schema, r#"{"userName": "a", "username": "b", "n": [1, 2], "zero": 0}"#).unwrap();
        assert_eq!(encoded, framed(b"\0\x0a\x01a\x12\x01b\x1a\x02\x01\x02"));
        assert_eq!(
            decode(&schema, &encoded).unwrap(),
            r#"{"user_name":"a","username":"b","n":[1,2],"zero":0}"#
        );
    }
}

#[test]
fn errors_name_their_cause_and_place() {
    for (body, words) in [
        ("int32 a_b = 1;\nint32 aB = 2;", "line 2:7: a field with JSON name 'aB'"),
        ("int32 a_b = 1; int32 ab = 2; enum E { A = 1; }", "must be 0"),
        ("map<int32, M> m = 1; /* a\n */ message N { Id id = 1; }", "line 2:17: name 'Id' is not defined"),
        ("option (a) = 1;\nId id = 1;", "line 2:1: name 'Id'"),
        ("\noption depreciated = true;", "line 2:1: option field 'depreciated'"),
        ("reserved 1 to 5, 3 to 9;\nM m = 7;", "line 2:7: field number '7' conflicts"),
        ("\nM m 1;", "line 2:5: expected '='"),
        ("\n /* a", "line 2:2: the comment does not end"),
        ("\nreserved 'a\\';", "line 2:10: the string does not end"),
        ("}\nimport 'default'; message N {", "line 2:1: import 'default' is part of a cycle"),
    ] {
        assert_fails(try_parse(Protobuf, &format!("syntax = 'proto3'; message M {{ {body} }}"), &[]), words);
    }
    assert_fails(try_parse(Protobuf, "edition = '2023';", &[]), "editions are not supported");
    assert_fails(
        try_parse(Protobuf, "import 'a';", &[("a", "\nextend A { optional A a = 1; }")]),
        "a:2:8: name 'A'",
    );
}

#[test]
fn exactly_the_imported_and_the_publicly_imported_files_are_visible() {
    let user = "import 'b'; message A { optional D d = 1; }";
    let chain = |last| [("d", "message D {}"), ("c", last), ("b", "import public 'c';")];
    let schema = try_parse(Protobuf, user, &chain("import public 'd';")).unwrap();
    let again = try_parse(Protobuf, &schema.serialized().unwrap(), &chain("import public 'd';")).unwrap();
    assert_eq!(again.serialized(), schema.serialized());
    assert_fails(
        try_parse(Protobuf, &schema.serialized().unwrap(), &chain("import 'd';")),
        "'D' is not defined",
    );
    let files = [("hidden", "package shop.common;"), ("b", "package common; import 'hidden'; message Id {}")];
    try_parse(Protobuf, "package shop; import 'b'; message A { optional common.Id id = 1; }", &files)
        .unwrap();
    // There are 2^40 paths to the first file.
    let imports = |count| String::from_iter((0..count).map(|it| format!("import public '{it}';")));
    let files = Vec::from_iter((0..40).map(|it| (it.to_string(), imports(it))));
    try_parse(Protobuf, &imports(40), &Vec::from_iter(files.iter().map(|it| (&*it.0, &*it.1)))).unwrap();
}

/// Every second part of `shape` is repeated, with a number for `@`.
fn expand(shape: &str, count: usize) -> String {
    let repeat =
        |part: &str| String::from_iter((20_000..20_000 + count).map(|it| part.replace('@', &it.to_string())));
    shape
        .split('|')
        .enumerate()
        .map(|(at, part)| if at % 2 == 0 { part.to_owned() } else { repeat(part) })
        .collect()
}

#[test]
fn work_that_would_multiply_is_rejected_before_it_starts() {
    with_stack(|| {
        for (shape, count, words) in [
            ("enum E { |V@ = @;| reserved 1|,1@|; }", 4500, "too many steps to check its numbers"),
            ("extend |AAAAAAAAAAAAAAAAAAAA| { |A a = 1;| }", 5000, "MiB of memory"),
        ] {
            assert_fails(try_parse(Protobuf, &expand(shape, count), &[]), words);
        }
    });
}

#[test]
#[ignore = ".ci/run long"]
fn a_stored_file_may_take_more_steps_than_a_new_one() {
    let text = expand("enum E { |V@ = @;| reserved 1|,1@|; }", 4500);
    assert_fails(try_parse(Protobuf, &text, &[]), "too many steps");
    let source = Source { format: Protobuf, text, references: Vec::new() };
    assert_eq!(Schema::parse_stored(source.into(), &|_| None).err(), None);
}

#[test]
#[ignore = ".ci/run timing"]
fn the_largest_file_of_each_construct_takes_seconds() {
    with_stack(|| {
        let options = "import 'google/protobuf/descriptor.proto'; extend google.protobuf.FileOptions";
        for (shape, count, words) in [
            ("message M { |int32 f@=@;| }", 49_999, ""),
            ("message M { |Id f@=@;| }", 49_999, "'Id' is not defined"),
            ("message M { |M f@=@[lazy=true];| }", 30_000, ""),
            ("|message M@{}|", 40_000, ""),
            ("|message M@{}|", 50_000, "MiB of memory"),
            ("enum E { Z=0; |V@=-@;| }", 49_000, ""),
            ("message M { oneof |ooooooooooooooo| { |M f@=@;| } }", 20_000, ""),
            ("message M { |reserved 1 to max; M f@=@;| }", 4000, "conflicts"),
            ("message M { extensions 1|,@| [a=1|,a=1|]; }", 20_000, ""),
            ("|/* /* */|", 100_000, ""),
            ("message M { reserved 1|,1|; }", 500_000, "MiB of memory"),
            (&format!("{options} {{ |bool o@=@;| }} |option(o@)=true;|"), 15_000, ""),
            (&format!("{options} {{ O o=5000; }} message O {{ O o=1; }} option (o)|.o|={{}};"), 200_000, ""),
        ] {
            let text = format!("syntax = 'proto3'; {}", expand(shape, count));
            let started = Instant::now();
            let parsed = try_parse(Protobuf, &text, &[]).map(|it| (it.inlined(""), problems(&it, &it)));
            println!("{shape}: {:?}", started.elapsed());
            assert!(started.elapsed() < Duration::from_secs(15), "{shape}");
            match words {
                "" => assert_eq!(parsed.err(), None, "{shape}"),
                _ => assert_fails(parsed, words),
            }
        }
    });
}
