//! The schema commands in every output format.

use super::{Broker, json::document, run_with};

/// Each command, and what it prints as CSV after its header.
pub(super) const COMMANDS: [(&str, &str); 9] = [
    ("schema register orders -", "orders,1,1,AVRO"),
    ("schema check orders -", "orders,true"),
    ("schema list", "orders,1,1,AVRO,1,BACKWARD"),
    ("schema get orders", "orders,1,1,AVRO,"),
    ("schema config orders", "orders,BACKWARD,STRICT"),
    ("schema mode orders", "orders,READWRITE"),
    ("schema delete orders --dry-run", "orders,1,would be deleted"),
    ("schema import --from URL", "orders,1,1,AVRO,false"),
    ("schema adopt", "orders,1,1,AVRO,1,BACKWARD"),
];

#[test]
#[ignore = ".ci/run long"]
fn schema_commands_print_in_every_format() {
    let broker = Broker::ephemeral_with(&["--set=http.listen=127.0.0.1:0"]);
    let schema = r#"{"type": "fixed", "name": "orders", "size": 1}"#;
    let run = |format: &str, line: &str| {
        run_with(&broker.bootstrap, &format!("-O {format} {}", line.replace("URL", &broker.http)), schema)
    };
    for (line, row) in COMMANDS {
        for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
            let ran = run(format, line);
            assert!(
                ran.code == 0 && ran.stdout.contains(if format == "csv" { row } else { "orders" }),
                "{line} as {format}: {ran:?}"
            );
        }
        assert!(line.starts_with(document(&run("json", line))["command"].as_str().expect("a name")));
    }
}
