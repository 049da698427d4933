//! Tests the schema registry on three nodes with its third-party clients, and the AsyncAPI document with its official
//! parser.
//!
//! `schemas/` holds the schema of an order in each format, with a reference to the schema of a customer. A format is
//! named by the extension of its files. For each format, a client program registers both schemas through the first node
//! and writes the same order twice to each of two topics, which validate payloads:
//!
//! - `FORMAT-auto`: the serializer registers its schema for the first record, and looks it up for the second.
//! - `FORMAT-latest`: the serializer uses the subject's latest version.
//!
//! The first record has the schema ID as a prefix, and the second has the GUID in a header. The program then consumes
//! all records and deserializes them through the second node.
//!
//! With `use.latest.version`, the Python serializer finds only top-level Protobuf messages, so it writes one of those.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use serde_json::Value;

use crate::support::{
    broker::{program, without_test_variables},
    nodes::Nodes,
    toolchain::{self, run_checked},
    wait::wait_for,
};

const TOPICS: [&str; 6] =
    ["avsc-auto", "avsc-latest", "proto-auto", "proto-latest", "json-auto", "json-latest"];
const ORDER: &str = r#"{"id": 7, "customer": {"name": "Ada"}, "placed": "2026-01-02T03:04:05Z"}"#;

/// Runs an installation command, which may take longer than a client.
fn install(command: &mut Command) {
    let printed = toolchain::run_within(900, command, "");
    assert!(printed.success, "{command:?}\n{}", printed.stderr);
}

/// Returns a directory in which `fill` has installed `packages`, possibly in an earlier run.
fn installed(name: &str, packages: &[String], fill: impl FnOnce(&Path)) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clients").join(name);
    let (list, wanted) = (folder.join("installed"), packages.join("\n"));
    if fs::read_to_string(&list).unwrap_or_default() != wanted {
        fs::create_dir_all(&folder).expect("the client's directory");
        fill(&folder);
        fs::write(&list, wanted).expect("writing the list of packages");
    }
    folder
}

/// A Python interpreter with confluent-kafka's serializers and the Protobuf compiler.
fn python() -> Command {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    let folder = FOLDER.get_or_init(|| {
        let packages = [
            format!("confluent-kafka[avro,protobuf,json]=={}", toolchain::version("confluent-kafka")),
            format!("grpcio-tools=={}", toolchain::version("grpcio-tools")),
        ];
        installed("schemas-python", &packages, |folder| {
            install(Command::new("python3").args(["-m", "venv", "--clear"]).arg(folder));
            install(Command::new(folder.join("bin/pip")).args(["install", "--quiet"]).args(&packages));
        })
    });
    Command::new(folder.join("bin/python"))
}

/// Installs npm packages side by side, and returns a command that runs `js/NAME.cjs` with them.
fn node(name: &str, packages: &[&str]) -> Command {
    let packages: Vec<String> =
        packages.iter().map(|it| format!("{it}@{}", toolchain::version(it))).collect();
    let folder = installed(&format!("{name}-js"), &packages, |folder| {
        let mut npm = Command::new("npm");
        npm.args(["install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix"]);
        install(npm.arg(folder).args(&packages));
    });
    let mut node = Command::new("node");
    node.arg(toolchain::sources().join(format!("js/{name}.cjs")))
        .env("NODE_PATH", folder.join("node_modules"));
    node
}

/// The program in `go_schemas/`, for one of its two clients.
fn go(client: &str) -> Command {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let built = BUILT.get_or_init(|| {
        let sources = toolchain::sources().join("go_schemas");
        let module = fs::read_to_string(sources.join("go.mod")).expect("go.mod");
        for name in ["confluent-kafka-go/v2", "franz-go", "franz-go/pkg/sr"] {
            let wanted = format!("/{name} v{}\n", toolchain::version(name));
            assert!(module.contains(&wanted), "go.mod does not name {wanted}");
        }
        let built = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clients/schemas-go");
        install(Command::new("go").arg("-C").arg(&sources).args(["build", "-o"]).arg(&built));
        built
    });
    let mut command = Command::new(built);
    command.arg(client);
    command
}

/// Runs a command of the CLI against the third node and returns its stdout.
fn alluvium(nodes: &Nodes, arguments: &[&str]) -> String {
    let mut command = Command::new(program());
    without_test_variables(&mut command).args(["-B", &nodes.cluster.bootstrap[2], "--timeout", "60s"]);
    run_checked(command.args(arguments), "").stdout
}

/// Runs a client program on a new cluster and decodes its records with the CLI. Returns the cluster, and leaves the
/// program's arguments in `client`.
fn case(client: &mut Command) -> Nodes {
    let (nodes, urls) = Nodes::start("http");
    let (sources, compiled) = (toolchain::sources().join("schemas"), nodes.cluster.folder.path());
    let mut protoc = python();
    protoc.args(["-m", "grpc_tools.protoc", "--include_imports", "customer.proto", "order.proto"]);
    protoc.arg(format!("--proto_path={}", sources.display()));
    protoc.arg(format!("--python_out={}", compiled.display()));
    protoc.arg(format!("--descriptor_set_out={}/order.binpb", compiled.display()));
    run_checked(&mut protoc, "");

    let mut create = vec!["topic", "create", "-p", "1", "-r", "3"];
    create.extend(["-c", "confluent.value.schema.validation=true", "-c", "schema.validation.payload=true"]);
    create.extend(TOPICS);
    alluvium(&nodes, &create);

    client.args([&nodes.cluster.bootstrap[0], &urls[0], &urls[1]]).arg(&sources).arg(compiled);
    assert_eq!(run_checked(client, "").stdout, "ok\n");

    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("JSON");
    let ids = TOPICS.map(|topic| {
        let printed = alluvium(&nodes, &["consume", topic, "--decode", "--jsonl", "-e"]);
        let records: Vec<Value> = printed.lines().map(parse).collect();
        assert_eq!(records.len(), 2, "{printed}");
        let id = records[0]["value_schema_id"].as_i64().expect("a schema ID");
        for record in &records {
            assert_eq!(record["value"], parse(ORDER), "{printed}");
            assert_eq!(record["value_schema_id"], id, "{printed}");
        }
        id
    });
    assert_eq!(ids[2], ids[3], "a Protobuf file has one ID, as source text or as a serializer sends it");
    nodes
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka_for_python() {
    let mut client = python();
    client.arg("-B").arg(toolchain::sources().join("python/schemas.py"));
    let nodes = case(&mut client);

    for topic in TOPICS {
        let mut produce = vec!["produce", topic, "--schema", "latest", ORDER];
        if topic == "proto-auto" {
            produce.extend(["--message", "shop.Events.Placed"]);
        }
        alluvium(&nodes, &produce);
    }
    assert_eq!(run_checked(client.arg("read"), "").stdout, "ok\n");
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka_for_go() {
    case(&mut go("confluent"));
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_schemaregistry_for_javascript() {
    case(&mut node("schemas", &["@confluentinc/schemaregistry", "@bufbuild/protobuf", "kafkajs"]));
}

#[test]
#[ignore = ".ci/run interop"]
fn franz_go_sr() {
    case(&mut go("sr"));
}

/// The document has key and value schemas in all formats, references, recursive types, a topic without a schema, and a
/// consumer group.
#[test]
#[ignore = ".ci/run interop"]
fn the_official_parser_accepts_the_asyncapi_document() {
    let packages = ["@asyncapi/parser", "@asyncapi/avro-schema-parser", "@asyncapi/protobuf-schema-parser"];
    let (mut register, mut check) = (node("asyncapi", &packages), node("asyncapi", &packages));
    let (nodes, urls) = Nodes::start("http");
    let mut create = vec!["topic", "create", "-p", "1", "-r", "3", "plain"];
    create.extend(["avsc-orders", "avsc-trees", "proto-orders", "proto-trees", "json-orders", "json-trees"]);
    alluvium(&nodes, &create);
    run_checked(register.arg(&urls[0]).arg(toolchain::sources().join("schemas")), "");
    alluvium(&nodes, &["produce", "plain", "hello"]);
    alluvium(&nodes, &["consume", "plain", "--group", "readers", "-n", "1"]);

    // Each node refreshes its view of the groups periodically.
    let document = wait_for(|| Some(alluvium(&nodes, &["asyncapi"])).filter(|it| it.contains("readers")));
    assert_eq!(run_checked(check.arg(&urls[1]), &document).stdout, "ok\n");
}
