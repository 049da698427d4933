//! `alluvium schema`, `produce --schema`, `consume --decode`, and the example of the manual.

use std::{fs, process::Command};

use super::{ORDER, assert_fails, avro, get, register, run, run_ok, start};
use crate::support::{broker::program, toolchain::run_checked};

#[test]
fn the_first_example_of_the_manual_works() {
    let (broker, folder) = (start(), tempfile::tempdir().expect("a directory"));
    let block = include_str!("../../deploy/manual/guides/schemas.md")
        .split("```")
        .nth(1)
        .and_then(|it| it.strip_prefix("sh\n"))
        .expect("an example");
    std::os::unix::fs::symlink(program(), folder.path().join("alluvium")).expect("a link");
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &format!("cd \"$0\"; PATH=$0:$PATH\n{block}")])
        .arg(folder.path())
        .env("ALLUVIUM_BROKERS", &broker.bootstrap);
    let printed = run_checked(&mut shell, "").stdout;
    assert!(printed.contains(r#"{"id":1042,"total":19.5}"#), "{printed}");
}

#[test]
fn schema_files_are_utf8_or_have_a_byte_order_mark() {
    let (broker, folder) = (start(), tempfile::tempdir().expect("a directory"));
    let texts = [
        ("a.avsc", "{\"type\": \"enum\", \"name\": \"E\",\n \"doc\": \"é\", \"symbols\": [\"A\"]}\n"),
        ("b.proto", "// é\nsyntax = \"proto3\";\nmessage M {}\n"),
        ("c.json", "{\"type\": \"object\",\n \"title\": \"é\"}"),
    ];
    for ((name, text), (id, kind)) in texts.into_iter().zip([(1, "AVRO"), (2, "PROTOBUF"), (3, "JSON")]) {
        let (path, windows) = (folder.path().join(name), format!("\u{feff}{}", text.replace('\n', "\r\n")));
        let utf16 = windows.encode_utf16().flat_map(|it| it.swap_bytes().to_be_bytes()).collect();
        for bytes in [windows.into_bytes(), text.into(), utf16] {
            fs::write(&path, bytes).expect("a file");
            let printed =
                run_ok(&broker.bootstrap, &format!("schema register {name} {} -O csv", path.display()), "");
            assert_eq!(printed, format!("subject,version,id,type\n{name},1,{id},{kind}\n"));
        }

        let latin_1: Vec<u8> = text.chars().map(|character| character as u8).collect();
        fs::write(&path, latin_1).expect("a file");
        let ran = run(&broker.bootstrap, &format!("schema register {name} {}", path.display()), "");
        assert_fails(ran, 2, "it is not valid UTF-8; save it as UTF-8");
    }
    assert_eq!(run_ok(&broker.bootstrap, "schema get b.proto", ""), texts[1].1);
    assert_fails(
        run(&broker.bootstrap, "schema register s -", "message M {\n int32 = 1; }"),
        2,
        "-: Invalid PROTOBUF schema: line 2",
    );
}

#[test]
fn schemas_are_checked_configured_and_deleted() {
    let broker = start();
    let at = &broker.bootstrap;
    run_ok(at, "schema register base -", &avro(&["a"]));
    run_ok(at, "schema register user - --reference R=base", r#"["R"]"#);
    assert_fails(
        run(at, "schema check base -", &avro(&["b:int"])),
        1,
        "READER_FIELD_MISSING_DEFAULT_VALUE at /b",
    );
    assert_fails(run(at, "schema check basse -", &avro(&["b:int"])), 3, "'base', if that was meant");
    assert!(run_ok(at, "schema check basse - --allow-new", &avro(&["b:int"])).contains("true"));
    assert_fails(run(at, "schema check base - --allow-new", &avro(&["b:int"])), 1, "READER_FIELD");
    assert_fails(run(at, "schema register base -", &avro(&["b:int"])), 1, "incompatible");
    assert_eq!(
        run_ok(at, "schema config base --compatibility forward -O csv", ""),
        "subject,compatibility,policy\nbase,FORWARD,STRICT\n"
    );
    run_ok(at, "schema check base -", &avro(&["b:int"]));
    assert!(run_ok(at, "schema config base --unset", "").contains("BACKWARD"));
    assert!(run_ok(at, "schema mode user --mode readonly", "").contains("READONLY"));
    assert_fails(run(at, "schema delete user --yes", ""), 2, "READONLY");
    run_ok(at, "schema mode user --unset", "");
    assert_fails(run(at, "schema delete base --yes", ""), 2, "Schema 2 references version 1");
    assert_fails(run(at, "schema delete user", ""), 2, "--yes");
    run_ok(at, "schema delete user latest --yes", "");
    assert_eq!(
        run_ok(at, "schema list user -O csv", ""),
        "subject,version,id,type,deleted\nuser,1,2,AVRO,true\n"
    );
    assert_eq!(run_ok(at, "schema get --schema-id 2", ""), "[\"R\"]\n");
    run_ok(at, "schema delete user --permanent --yes", "");
    assert_fails(run(at, "schema get user", ""), 3, "not found");
    assert_eq!(get(&broker.http, "subjects?deleted=true"), serde_json::json!(["base"]));
}

#[test]
fn produce_stops_at_a_line_that_does_not_fit_and_consume_output_can_be_produced_again() {
    let broker = start();
    let at = &broker.bootstrap;
    run_ok(at, "topic create t copy", "");
    register(&broker.http, "t-value", ORDER);
    register(&broker.http, "t-key", "\"string\"");
    assert_fails(run(at, "produce copy --schema latest {}", ""), 3, "'copy-value' not found");
    assert_fails(
        run(at, r#"produce t --schema latest {"id":1} {}"#, ""),
        2,
        "value 2: the value does not match schema 1: /id",
    );
    let ran = run(
        at,
        "produce t --schema latest --key-schema latest -k ann",
        "{\"id\":1}\n{\"id\":2,\"note\":\"n\"}\n{\"Id\":3}\n{\"id\":4}\n",
    );
    assert_fails(ran, 2, "line 3: the value does not match schema 1: /Id: the schema has no such field");
    let decoded = run_ok(at, "consume t -e --decode --jsonl", "");
    run_ok(at, "produce copy --jsonl --schema 1 --key-schema 2", &decoded);
    let [original, copy] =
        ["t", "copy"].map(|topic| run_ok(at, &format!("consume {topic} -e -f %k{{hex}}:%v{{hex}},"), ""));
    assert_eq!(
        (&*original, &original),
        ("000000000206616e6e:00000000010200,000000000206616e6e:00000000010402026e,", &copy)
    );
    run_ok(at, "produce t --encoding utf-8", "\0\0\0\0\x09\n");
    let ran = run(at, "consume t -e -g g --decode -f %v\\n", "");
    assert!(
        ran.stdout.starts_with("{\"id\":1,\"note\":null}\n")
            && ran.stderr.contains("offset 2: the value is not decoded"),
        "{}",
        ran.stderr
    );
}
