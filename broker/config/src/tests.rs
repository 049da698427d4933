use std::{ffi::OsString, path::Path};

use log_store::config::TOPIC_SETTINGS;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};

use super::{names::suggestion, toml_file::parse_file, *};

fn environment(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn deployed_config_file_matches_the_settings_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/alluvium.toml");
    if std::env::var_os("ALLUVIUM_BLESS").is_some() {
        std::fs::write(path, annotated()).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), annotated(), "run with ALLUVIUM_BLESS=1 to write it");
}

#[test]
fn uncommented_annotated_file_sets_every_default() {
    let text: String = annotated()
        .lines()
        .filter(|line| !line.starts_with("# "))
        .map(|line| format!("{}\n", line.trim_start_matches('#')))
        .collect();
    let flat = parse_file(Path::new("x"), &text, &BTreeMap::new()).unwrap();
    assert_eq!(flat.len(), SETTINGS.len());
    for (name, value) in flat {
        assert_eq!(find(&name).unwrap().default, value, "{name}");
    }
}

#[test]
fn precedence_is_flag_set_environment_file_default() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("alluvium.toml"),
        "num.partitions = 2\nnode.id = 2\nbroker.rack = \"file\"\nlog.level = \"warn\"",
    )
    .unwrap();
    let machine = folder.path().join("machine.toml");
    std::fs::write(&machine, "num.partitions = 1\nlog.format = \"json\"\nlog.level = \"off\"").unwrap();
    let files =
        vec![folder.path().join("alluvium.toml"), folder.path().join("missing.toml"), machine.clone()];
    let mut sources = Sources { files, ..Sources::default() };
    let config = Config::load(&sources).unwrap();
    assert_eq!((config.num_partitions, config.log_level.as_str(), config.log_json), (2, "warn", true));
    assert_eq!(config.values["log.format"].1, Origin::File(machine.clone()));
    let named = Sources { file: Some(machine), files: sources.files.clone(), ..Sources::default() };
    assert_eq!(Config::load(&named).unwrap().num_partitions, 1, "a file that is named stands alone");
    sources.environment = environment(&[
        ("ALLUVIUM_NUM_PARTITIONS", "3"),
        ("ALLUVIUM_NODE_ID", "3"),
        ("ALLUVIUM_BROKER_RACK", "env"),
    ]);
    assert_eq!(Config::load(&sources).unwrap().num_partitions, 3);
    sources.set = vec![("num.partitions".to_owned(), "4".to_owned()), ("node.id".to_owned(), "4".to_owned())];
    assert_eq!(Config::load(&sources).unwrap().num_partitions, 4);
    sources.flags = vec![("--node-id", "node.id", "5".to_owned())];
    let config = Config::load(&sources).unwrap();
    assert_eq!((config.node_id, config.num_partitions, config.rack.as_deref()), (5, 4, Some("env")));
    assert_eq!(config.values["node.id"].1, Origin::Flag("--node-id"));
    assert_eq!(config.values["broker.rack"].1.to_string(), "environment variable ALLUVIUM_BROKER_RACK");
    assert_eq!(config.log_level, "warn");
    assert_eq!(config.values["num.partitions"].1, Origin::Set);
}

#[test]
fn unknown_setting_gets_a_suggestion() {
    let error = Config::with(&[("log.retention.msec", "1")]).unwrap_err().to_string();
    assert_eq!(
        error,
        "--set: there is no setting 'log.retention.msec'; did you mean 'log.retention.ms', which is in milliseconds?"
    );
    let error = Config::with(&[("quite.something.else", "1")]).unwrap_err().to_string();
    assert_eq!(error, "--set: there is no setting 'quite.something.else'");
}

#[test]
fn invalid_values_report_what_is_expected() {
    for (name, value, words) in [
        ("num.partitions", "many", "whole number"),
        ("num.partitions", "0", "from 1 to 10000"),
        ("wal.file.bytes", "64MiB", "without a unit"),
        ("delete.topic.enable", "yes", "true or false"),
        ("compression.type", "zst", "did you mean 'zstd'?"),
        ("log.cleanup.policy", "bogus", "any of compact, delete"),
        ("log.cleaner.min.cleanable.ratio", "abc", "a number from 0 to 1"),
        ("compression.gzip.level", "0", "from 1 to 9, or -1"),
        ("listeners", "PLAINTEXT://localhost", "HOST:PORT"),
        ("listeners", "A://h:1,A://h:2", "twice"),
        ("listeners", "SSL://h:1", "ssl.keystore.location is not set"),
        ("listeners", "OTHER://h:1", "OTHER:PLAINTEXT for unencrypted connections"),
        ("listeners", "SASL_SSL://h:1", "SASL_SSL uses SSL"),
        ("listeners", "", "no client could connect"),
        ("advertised.listeners", "OTHER://h:1", "not among the listeners"),
        ("listener.security.protocol.map", "A:TLS", "NAME:PLAINTEXT"),
        ("admin.listen", "localhost", "HOST:PORT"),
        ("log.dir", "", "a directory"),
        ("log.dir", "disk1,disk2", "one directory"),
        ("log.dirs", "/a, /b", "one directory"),
        ("log.level", "verbose", "'verbose' is not one of error, warn"),
        ("log.level", "inf", "did you mean 'info'?"),
        ("log.level", "info,alluvium=loud", "invalid log filter"),
        ("wal.file.bytes", "1048577", "a multiple of 4096"),
        ("group.min.session.timeout.ms", "1800001", "above group.max"),
    ] {
        let error = Config::with(&[(name, value)]).unwrap_err().to_string();
        assert!(error.contains(words), "{name}={value}: {error}");
    }
    for (set, words) in [
        (
            [("log.cleaner.min.compaction.lag.ms", "2"), ("log.cleaner.max.compaction.lag.ms", "1")],
            "is above max.compaction.lag.ms",
        ),
        (
            [("listener.security.protocol.map", "A:PLAINTEXT"), ("listeners", "A://h:1,PLAINTEXT://h:1")],
            "h:1 is already used by another listener",
        ),
    ] {
        let error = Config::with(&set).unwrap_err().to_string();
        assert!(error.contains(words), "{set:?}: {error}");
    }
}

#[test]
fn file_takes_dotted_quoted_and_table_keys_lists_and_variables() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.toml");
    std::fs::write(
        &path,
        "\"log.retention.ms\" = 5\nlisteners = [\"PLAINTEXT://127.0.0.1:1\", \"B://127.0.0.1:2\"]\n\
         listener.security.protocol.map = [\"b:PLAINTEXT\"]\n\
         broker.rack = \"${RACK:none}-${ZONE}\"\n[log.segment]\nbytes = 1048576\n",
    )
    .unwrap();
    let sources = Sources {
        file: Some(path.clone()),
        environment: environment(&[("ZONE", "z")]),
        ..Sources::default()
    };
    let config = Config::load(&sources).unwrap();
    assert_eq!(config.log_defaults.retention_ms, Some(5));
    assert_eq!(config.log_defaults.segment_bytes, 1_048_576);
    assert_eq!(config.rack.as_deref(), Some("none-z"));
    assert_eq!(config.listeners.len(), 2);
    let missing = Sources { file: Some(path), ..Sources::default() };
    assert!(Config::load(&missing).unwrap_err().to_string().contains("ZONE is not set"));
    let absent = Sources { file: Some("/nonexistent/x.toml".into()), ..Sources::default() };
    assert!(Config::load(&absent).unwrap_err().to_string().starts_with("/nonexistent/x.toml: "));
}

#[test]
fn retention_in_milliseconds_beats_minutes_beats_hours() {
    let retention = |set: &[(&str, &str)]| Config::with(set).unwrap().log_defaults.retention_ms;
    assert_eq!(retention(&[]), Some(604_800_000));
    assert_eq!(retention(&[("log.retention.hours", "1")]), Some(3_600_000));
    assert_eq!(retention(&[("log.retention.hours", "1"), ("log.retention.minutes", "1")]), Some(60_000));
    assert_eq!(retention(&[("log.retention.minutes", "1"), ("log.retention.ms", "1")]), Some(1));
    assert_eq!(retention(&[("log.retention.minutes", "-1")]), None);
    assert_eq!(Config::with(&[("log.roll.hours", "2")]).unwrap().log_defaults.segment_ms, 7_200_000);
}

#[test]
fn server_ignores_the_client_table() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("alluvium.toml");
    std::fs::write(&path, "node.id = 7\n[client]\nbrokers = [\"a:1\"]\ntimeout = \"9s\"\n").unwrap();
    let sources = Sources { files: vec![path], ..Sources::default() };
    assert_eq!(Config::load(&sources).unwrap().node_id, 7);
}

/// This test must also pass in release builds, where the debug and trace levels are compiled out.
#[test]
fn levels_that_a_build_lacks_are_rejected() {
    for (filter, needed) in [
        ("info", LevelFilter::INFO),
        ("debug", LevelFilter::DEBUG),
        ("warn,alluvium::connection=trace", LevelFilter::TRACE),
    ] {
        assert_eq!(log_filter(filter).is_ok(), needed <= STATIC_MAX_LEVEL, "{filter}");
    }
}

#[test]
fn files_are_looked_for_in_the_usual_folders() {
    let files = |pairs: &[(&str, &str)]| {
        let environment = environment(pairs);
        let files = config_files(&|name| environment.get(name).cloned());
        files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" ")
    };
    let user = "alluvium.toml /home/u/.config/alluvium/alluvium.toml /etc/alluvium/alluvium.toml";
    assert_eq!(files(&[("HOME", "/home/u")]), user);
    assert_eq!(files(&[("HOME", "/home/u"), ("XDG_CONFIG_HOME", "")]), user);
    assert_eq!(files(&[("HOME", "/home/u"), ("XDG_CONFIG_HOME", "relative")]), user);
    let other = "alluvium.toml /x/alluvium/alluvium.toml /etc/alluvium/alluvium.toml";
    assert_eq!(files(&[("HOME", "/home/u"), ("XDG_CONFIG_HOME", "/x")]), other);
    assert_eq!(files(&[("HOME", "")]), "alluvium.toml /etc/alluvium/alluvium.toml");
}

#[test]
fn only_alluvium_variables_must_be_utf8() {
    use std::os::unix::ffi::OsStringExt;
    let bytes = || OsString::from_vec(vec![b'x', 0xff]);
    let others = [("OTHER".into(), bytes()), (bytes(), "x".into()), ("ALLUVIUM_NODE_ID".into(), "3".into())];
    let sources = Sources::from_variables(others.into_iter()).unwrap();
    assert_eq!(sources.environment, environment(&[("ALLUVIUM_NODE_ID", "3")]));
    let error = Sources::from_variables([("ALLUVIUM_LOG_DIR".into(), bytes())].into_iter()).unwrap_err();
    assert_eq!(error.to_string(), "environment variable ALLUVIUM_LOG_DIR: its value is not UTF-8");
}

#[test]
fn blanks_around_a_value_change_nothing() {
    let plain = Config::with(&[]).unwrap();
    for setting in SETTINGS {
        let config = Config::with(&[(setting.name, &format!(" {}\t", setting.default))]).unwrap();
        assert_eq!(config.values[setting.name].0, setting.default, "{}", setting.name);
        assert_eq!(config.log_defaults, plain.log_defaults, "{}", setting.name);
    }
    let config =
        Config::with(&[("log.retention.hours", "24 "), ("metrics.partition.level", " all")]).unwrap();
    assert_eq!(config.log_defaults.retention_ms, Some(86_400_000));
    assert_eq!(config.metrics_partition_level, PartitionLevel::All);
}

#[test]
fn topic_defaults_match_the_settings_table() {
    assert_eq!(Config::with(&[]).unwrap().log_defaults, LogConfig::default());
    let known = |name: &str| find(name).is_some();
    for topic in TOPIC_SETTINGS.iter().filter(|topic| topic.has_effect) {
        assert!(
            topic.synonyms.iter().any(|(name, _)| known(name)) || topic.synonyms.is_empty(),
            "{}",
            topic.name
        );
    }
}

#[test]
fn wildcard_listener_is_never_advertised() {
    let config = Config::with(&[
        ("listeners", "PLAINTEXT://0.0.0.0:9092,IN://127.0.0.1:0"),
        ("advertised.listeners", "IN://example.org:1"),
        ("listener.security.protocol.map", "IN:PLAINTEXT"),
    ])
    .unwrap();
    assert!(!["0.0.0.0", "", "::"].contains(&config.listeners[0].advertised_host.as_str()));
    assert_eq!(
        (config.listeners[1].advertised_host.as_str(), config.listeners[1].advertised_port),
        ("example.org", 1)
    );
}

fn in_file(name: &str, text: &[u8]) -> Result<Config, ConfigError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join(name);
    std::fs::write(&path, text).unwrap();
    Config::load(&Sources { file: Some(path), ..Sources::default() })
}

/// The default `server.properties` from the Kafka distribution, with most comments removed.
const SERVER_PROPERTIES: &str = "\
# The role of this server. Setting this puts us in KRaft mode
process.roles=broker,controller
node.id=1
controller.quorum.bootstrap.servers=localhost:9093
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
inter.broker.listener.name=PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL
num.network.threads=3
socket.receive.buffer.bytes=102400
socket.request.max.bytes=104857600
log.dirs=/tmp/kraft-combined-logs
num.partitions=3
num.recovery.threads.per.data.dir=1
offsets.topic.replication.factor=1
log.retention.hours=24
";

#[test]
fn kafka_server_properties_is_accepted() {
    // The format is detected from the contents, regardless of the file name.
    for name in ["server.properties", "kafka.conf"] {
        let config = in_file(name, SERVER_PROPERTIES.as_bytes()).unwrap();
        assert_eq!(config.data_dir, Path::new("/tmp/kraft-combined-logs"));
        assert_eq!((config.num_partitions, config.log_defaults.retention_ms), (3, Some(86_400_000)));
        assert_eq!((config.listeners.len(), config.listeners[0].port), (1, 9092));
        assert_eq!(config.listeners[0].advertised_host, "localhost");
        let ignored = [
            "controller.listener.names",
            "controller.quorum.bootstrap.servers",
            "inter.broker.listener.name",
            "num.network.threads",
            "num.recovery.threads.per.data.dir",
            "offsets.topic.replication.factor",
            "process.roles",
            "socket.receive.buffer.bytes",
        ];
        assert_eq!(config.warnings.len(), ignored.len(), "{:?}", config.warnings);
        for (warning, name) in config.warnings.iter().zip(ignored) {
            assert!(warning.contains(&format!("{name} is ignored")), "{warning}");
        }
    }
}

#[test]
fn unenforceable_kafka_settings_are_rejected_together() {
    let text = "authorizer.class.name=com.example.Authorizer\n\
        listeners=SSL://:9093\nlog.dirs=/a,/b\nlog.retention.hous=5\nnum.partitions=none\n\
        controller.quorum.voters=1@a:1,2@b:1\ncom.example.plugin=x\n";
    let error = in_file("server.properties", text.as_bytes()).unwrap_err().to_string();
    for part in [
        "5 settings are invalid",
        "only StandardAuthorizer is supported",
        "SSL uses SSL, but ssl.keystore.location is not set",
        "one directory",
        "did you mean 'log.retention.hours'?",
        "num.partitions = 'none'",
    ] {
        assert!(error.contains(part), "{part}: {error}");
    }
    assert!(!error.contains("plugin") && !error.contains("quorum"), "{error}");
}

#[test]
fn properties_in_latin_1_are_rejected_with_their_line() {
    const REASON: &str = "line 2: it is not valid UTF-8; save it as UTF-8";
    let bytes = b"log.dir=/donn\xc3\xa9es\nbroker.rack=Z\xfcrich\n";
    for name in ["server.properties", "kafka.conf"] {
        let error = in_file(name, bytes).unwrap_err().to_string();
        assert!(error.contains(REASON), "{error}");
    }
    assert_eq!(crate::client_text(bytes).unwrap_err(), REASON);
}

#[test]
fn properties_are_read_as_java_reads_them() {
    let text = "! a comment\n  num.partitions : 5\r\nbroker.rack = a\\u00e9\\ \\\n    b\nlog.dir=C\\:\\\\data\nnode.id 9\n\nnum.partitions=6";
    let config = in_file("x.properties", text.as_bytes()).unwrap();
    assert_eq!((config.node_id, config.num_partitions), (9, 6));
    assert_eq!(config.rack.as_deref(), Some("a\u{e9} b"));
    assert_eq!(config.data_dir, Path::new("C:\\data"));
}

#[test]
fn files_come_in_every_encoding_that_editors_write() {
    let text = "\"node.id\" = 7\r\n\"broker.rack\" = \"\u{e9}\"\r\n";
    let units = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let big = units(u16::to_be_bytes);
    let little = units(|unit| u16::to_be_bytes(unit.swap_bytes()));
    for (what, bytes) in [
        ("UTF-8", text.as_bytes().to_vec()),
        ("with a mark", [b"\xef\xbb\xbf", text.as_bytes()].concat()),
        ("UTF-16", [&[0xff, 0xfe][..], &little].concat()),
        ("the other way round", [&[0xfe, 0xff][..], &big].concat()),
    ] {
        let config = in_file("a.toml", &bytes).unwrap();
        assert_eq!((config.node_id, config.rack.as_deref()), (7, Some("\u{e9}")), "{what}");
    }
    for (bytes, words) in [
        (b"\"broker.rack\" = \"\xe9\"".to_vec(), "not valid UTF-8"),
        ([&[0xff, 0xfe][..], &little[..5]].concat(), "not valid UTF-16LE"),
        (little.clone(), "UTF-16 without a byte-order mark; save it as UTF-8"),
    ] {
        let error = in_file("a.toml", &bytes).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn toml_errors_report_cause_and_position() {
    for (line, cause) in [
        ("log.dir = \"x", "not closed"),
        ("log.dir = /var/lib", "needs quotes"),
        ("admin.listen = 127.0.0.1:9644", "needs quotes"),
        ("log.dir = \"C:\\data\"", "backslash"),
        ("log.dir = \"C:\\Users\"", "backslash"),
        ("broker.rack = \"b\"", "set twice"),
        ("broker.rack.name = \"b\"", "both names"),
        ("[client", "table's name"),
        ("listeners = [\"a\" \"b\"]", "commas"),
        ("log.dir \"x\"", "the form"),
        ("log.dir = \"a\" b", "after the closing quote"),
        ("log.retention.ms = 99999999999999999999", "too large"),
    ] {
        let error =
            in_file("a.toml", format!("broker.rack = \"ä\"\n{line}").as_bytes()).unwrap_err().to_string();
        assert!(["line 2, column", cause, line].iter().all(|it| error.contains(it)), "{cause}: {error}");
    }
}

#[test]
fn toml_errors_in_values_that_span_lines_have_their_own_causes() {
    for (text, cause) in [
        ("listeners = [\n\"a\",\n]\nlisteners = [\"b\"]", "set twice"),
        ("listeners = [\"b\"]\nlisteners = [\n\"a\",\n]", "set twice"),
        ("listeners = [\n\"C:\\data\",\n]", "backslash"),
        ("log.dir = \"\"\"\nC:\\data\n\"\"\"", "backslash"),
        ("log.dir = \"\"\"\nx\n", "not closed"),
        ("log.dir = \"\"\"\nx\n\"\"\" y", "after the closing quote"),
        ("log.dir = \"a\\\"b\" c", "after the closing quote"),
        ("a = \"\"\nlog.retention.ms = 99_999_999_999_999_999_999 # big", "too large"),
        ("log = {\ndir = \"x\"\nlevel = \"y\"\n}", "inline table"),
    ] {
        let error = in_file("a.toml", text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn all_errors_in_a_file_are_reported_together() {
    let text = "\"num.partitions\" = 0\n\"log.retention.msec\" = 5\n\"listeners\" = \"nowhere\"\n\"log.level\" = \"loud\"";
    let error = in_file("a.toml", text.as_bytes()).unwrap_err().to_string();
    for part in ["4 settings are invalid", "from 1 to 10000", "'log.retention.ms',", "HOST:PORT", "'loud'"] {
        assert!(error.contains(part), "{part}: {error}");
    }
}

#[test]
fn a_misspelt_variable_is_rejected_and_another_unknown_one_is_reported() {
    let load = |pairs: &[(&str, &str)]| {
        let known_variables = vec!["ALLUVIUM_PARTITIONS".to_owned()];
        Config::load(&Sources { environment: environment(pairs), known_variables, ..Sources::default() })
    };
    let warnings = |pairs: &[(&str, &str)]| load(pairs).unwrap().warnings;
    for (given, meant) in [
        ("ALLUVIUM_LOG_RETENTION_MSEC", "; did you mean ALLUVIUM_LOG_RETENTION_MS?"),
        ("ALLUVIUM_RETENTION_MS", "; did you mean ALLUVIUM_LOG_RETENTION_MS?"),
        ("ALLUVIUM_SEGMENT_MS", "; did you mean ALLUVIUM_LOG_ROLL_MS?"),
        ("ALLUVIUM_NUM_PARTITION", "; did you mean ALLUVIUM_NUM_PARTITIONS?"),
    ] {
        let error = load(&[(given, "1")]).err().unwrap().to_string();
        assert_eq!(error, format!("environment variable {given} matches no setting{meant}"));
    }
    assert_eq!(
        warnings(&[("ALLUVIUM_QUITE_SOMETHING_ELSE", "1")]),
        ["environment variable ALLUVIUM_QUITE_SOMETHING_ELSE matches no setting and is ignored"]
    );
    let kubernetes = ["ALLUVIUM_PORT", "ALLUVIUM_PORT_9092_TCP_ADDR", "ALLUVIUM_SERVICE_HOST"];
    for name in kubernetes.into_iter().chain(["ALLUVIUM_PARTITIONS", "ALLUVIUM_BROKERS", "ALLUVIUM_NODE_ID"])
    {
        assert_eq!(warnings(&[(name, "1")]), Vec::<String>::new(), "{name}");
    }
}

#[test]
fn kafka_aliases_are_accepted() {
    let variables = [("ALLUVIUM_LOG_DIRS", "/data"), ("ALLUVIUM_BROKER_ID", "8")];
    let config =
        Config::load(&Sources { environment: environment(&variables), ..Sources::default() }).unwrap();
    assert_eq!((config.data_dir.as_path(), config.node_id), (Path::new("/data"), 8));
    let both = [("log.dirs", "/a"), ("log.dir", "/b")];
    assert_eq!(Config::with(&both).unwrap().data_dir, Path::new("/b"), "the later one");
}

/// If a topic setting's name is given as a broker setting, the error suggests the equivalent broker setting. It never
/// suggests a setting that is merely spelled similarly.
#[test]
fn suggestions_do_not_change_the_meaning() {
    for topic in TOPIC_SETTINGS {
        let Some((synonym, _)) = topic.synonyms.first().filter(|(name, _)| find(name).is_some()) else {
            continue;
        };
        if find(topic.name).is_none() {
            assert_eq!(suggestion(topic.name), Some(*synonym), "{}", topic.name);
        }
    }
    for other in ["remote.storage.enable", "remote.log.copy.disable"] {
        assert_eq!(suggestion(other), None, "{other}");
    }
}

#[test]
fn no_host_means_every_address() {
    let config = Config::with(&[("listeners", "PLAINTEXT://:0")]).unwrap();
    let listener = std::net::TcpListener::bind(&config.listeners[0].addresses().unwrap()[..]).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::net::TcpStream::connect(("127.0.0.1", port)).expect("over IPv4");
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        std::net::TcpStream::connect(("::1", port)).expect("over IPv6");
    }
}

#[test]
fn security_is_never_weaker_than_its_settings_say() {
    for (lines, reason) in [
        ("sasl.jaas.config=user_admin='${env:PASSWORD}'", "placeholder cannot be used as a password"),
        ("listener.name.a.plain.sasl.server.callback.handler.class=com.example.Ldap", "without this class"),
        ("peer.ssl.required=true", "peer.ssl.keystore.location is not set"),
        ("sasl.enabled.mechanisms=GSSAPI", "'GSSAPI' is not one of"),
        (
            "listener.name.a.plain.connections.max.reauth.ms=0\nlistener.name.a.connections.max.reauth.ms=5",
            "all mechanisms of a listener must use the same",
        ),
    ] {
        let text = format!("listeners=A://:1\nlistener.security.protocol.map=A:SASL_PLAINTEXT\n{lines}");
        let error = in_file("server.properties", text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(reason), "{lines}: {error}");
    }
    let unused =
        b"sasl.enabled.mechanisms=GSSAPI\nssl.keystore.type=JKS\nprincipal.builder.class=com.example.Names";
    assert!(in_file("server.properties", unused).is_ok(), "no listener needs them");
}
