//! The table of server settings: name, type, default and description.

use log_store::config::{SettingKind, TOPIC_SETTINGS, TopicSetting};
use metadata::node_settings::NODE_SETTINGS;

use crate::{bucket, table_catalog};

/// The type and valid range of a setting.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// An integer in `min..=max`.
    Integer { min: i64, max: i64 },
    /// A floating-point number in `min..=max`.
    Double { min: f64, max: f64 },
    /// Any string.
    Text,
    /// A comma-separated list of strings.
    List,
    /// One of the listed values.
    OneOf(&'static [&'static str]),
}

/// Whose a setting is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Each node has its own value, and reads it at its start.
    Node,
    /// The cluster has one value, which can change at run time.
    Cluster,
    /// The cluster has one value, which shapes stored data. A node reads it at its start.
    Fixed,
}

/// The definition of a server setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The setting's name, which is the same as in Kafka if Kafka has the setting.
    pub name: &'static str,
    pub kind: Kind,
    pub scope: Scope,
    /// The default value as written in a configuration file; empty means unset.
    pub default: &'static str,
    /// The user-facing description, including the unit.
    pub meaning: &'static str,
    /// False for settings that are only validated and reported, for compatibility with Kafka tools.
    pub has_effect: bool,
    /// The topic setting for which this is the default.
    pub topic: Option<&'static TopicSetting>,
}

impl Setting {
    /// Formats a valid value as Kafka would report it; see `TopicSetting::normalize`.
    pub fn normalize(&self, value: &str) -> String {
        let normal = match (self.topic, self.kind) {
            (Some(topic), _) => topic.normalize(value).ok(),
            (None, Kind::Bool) => Some(value.to_ascii_lowercase()),
            (None, Kind::Integer { .. }) => value.parse().ok().map(|number: i64| number.to_string()),
            (None, Kind::List) => Some(value.split(',').map(str::trim).collect::<Vec<_>>().join(",")),
            (None, Kind::Double { .. } | Kind::Text | Kind::OneOf(_)) => None,
        };
        normal.unwrap_or_else(|| value.to_owned())
    }
}

const fn setting(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { name, kind, scope: Scope::Cluster, default, meaning, has_effect: true, topic: None }
}

const fn of_node(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { scope: Scope::Node, ..setting(name, kind, default, meaning) }
}

const fn fixed(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { scope: Scope::Fixed, ..setting(name, kind, default, meaning) }
}

const fn no_effect(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { has_effect: false, ..of_node(name, kind, default, meaning) }
}

/// Defines a broker setting that supplies the default for a topic setting. `name` must be one of the topic setting's
/// synonyms, and both settings must use the same unit.
const fn topic_default(name: &'static str) -> Setting {
    let mut at = 0;
    while at < TOPIC_SETTINGS.len() {
        let topic = &TOPIC_SETTINGS[at];
        let mut synonym = 0;
        while synonym < topic.synonyms.len() {
            if same(topic.synonyms[synonym].0, name) && topic.synonyms[synonym].1 == 1 {
                return Setting {
                    name,
                    kind: kind_of(topic.kind),
                    scope: Scope::Cluster,
                    default: topic.default,
                    meaning: topic.meaning,
                    has_effect: topic.has_effect,
                    topic: Some(topic),
                };
            }
            synonym += 1;
        }
        at += 1;
    }
    panic!("no topic setting has this synonym")
}

/// A setting that the `replication` crate reads from the metadata.
const fn dynamic_setting(name: &'static str) -> Setting {
    let mut at = 0;
    while !same(NODE_SETTINGS[at].name, name) {
        at += 1;
    }
    let TopicSetting { kind, default, meaning, .. } = NODE_SETTINGS[at];
    setting(name, kind_of(kind), default, meaning)
}

/// Clears the default of a `.ms` setting, so that its `.minutes` or `.hours` variant applies unless the `.ms` setting
/// is given explicitly.
const fn unset(setting: Setting) -> Setting {
    Setting { default: "", ..setting }
}

const fn kind_of(kind: SettingKind) -> Kind {
    match kind {
        SettingKind::Int { min, max } => integer(min as i64, max as i64),
        SettingKind::Long { min } => integer(min, i64::MAX),
        SettingKind::Double { min, max } => Kind::Double { min, max },
        SettingKind::Boolean => Kind::Bool,
        SettingKind::Text => Kind::Text,
        SettingKind::OneOf(words) => Kind::OneOf(words),
        SettingKind::List | SettingKind::ListOf(_) | SettingKind::ThrottledReplicas => Kind::List,
    }
}

/// String equality for const contexts, where `==` is not available.
const fn same(left: &str, right: &str) -> bool {
    let (left, right) = (left.as_bytes(), right.as_bytes());
    let mut at = 0;
    while at < left.len() && at < right.len() && left[at] == right[at] {
        at += 1;
    }
    at == left.len() && at == right.len()
}

const fn integer(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max }
}

const I32_MAX: i64 = i32::MAX as i64;

/// All settings, in the order of `deploy/alluvium.toml`.
pub const SETTINGS: &[Setting] = &[
    of_node(
        "node.id",
        integer(0, I32_MAX),
        "1",
        "The node ID of this broker. It is stored in the data directory and verified at startup.",
    ),
    of_node(
        "broker.rack",
        Kind::Text,
        "",
        "The rack or zone of this broker, reported in Metadata responses for consumers that prefer a nearby replica.",
    ),
    of_node(
        "node.threads",
        integer(0, 1024),
        "0",
        "The number of worker threads, which share the client connections and the partitions. 0 uses one for each core \
         that the process may use, within the CPU limit of its cgroup.",
    ),
    of_node(
        "node.memory.bytes",
        integer(0, i64::MAX),
        "",
        "The memory in bytes that the node divides into pools (see manual/reference/limits.md#memory). If unset, it follows the memory limit \
         of the cgroup, `ulimit -d` and the physical memory.",
    ),
    of_node(
        "log.dir",
        Kind::Text,
        "./alluvium-data",
        "The data directory (`--data-dir`). Kafka's `log.dirs` is an alias, but only one directory is supported.",
    ),
    of_node(
        "log.dir.allow.empty",
        Kind::Bool,
        "true",
        "Whether the node starts on an empty data directory. Set it to false after the first start, so that a volume \
         that is not mounted stops the node instead of counting as a replaced disk.",
    ),
    of_node(
        "wal.dir",
        Kind::Text,
        "",
        "The write-ahead log directory, for placing the log on a separate device. If empty, `wal` in the data directory is used.",
    ),
    setting(
        "wal.wipe.interval.ms",
        integer(100, I32_MAX),
        "300000",
        "How often, in milliseconds, old write-ahead log contents are overwritten, so that deleted records do not remain on disk.",
    ),
    of_node(
        "wal.file.bytes",
        integer(1 << 20, 1 << 30),
        "67108864",
        "The size of each write-ahead log file in bytes; must be a multiple of 4096. A batch must fit in one file. The \
         log uses up to 8 files. With files of 67108864 bytes or more, it grows under load to as many as 48, within a \
         sixteenth of the free disk space.",
    ),
    of_node(
        "listeners",
        Kind::List,
        "PLAINTEXT://127.0.0.1:9092",
        "The addresses to listen on for clients, as a comma-separated list of NAME://HOST:PORT. Port 0 picks a free port.",
    ),
    of_node(
        "advertised.listeners",
        Kind::List,
        "",
        "The address advertised to clients for each listener, as NAME://HOST:PORT. If empty, the addresses in listeners are used.",
    ),
    of_node(
        "listener.security.protocol.map",
        Kind::List,
        "PLAINTEXT:PLAINTEXT",
        "Maps listener names to security protocols, as NAME:PROTOCOL, where PROTOCOL is PLAINTEXT, SSL, SASL_PLAINTEXT \
         or SASL_SSL. A listener named after its protocol needs no entry.",
    ),
    of_node(
        "secure",
        Kind::Bool,
        "false",
        "Secures the broker in one step (`--secure`): every listener authenticates its clients, with TLS if there is a \
         certificate; ACLs are enforced; the super user admin is created; and the console is served beside the listener.",
    ),
    of_node(
        "admin.password",
        Kind::Text,
        "",
        "With secure, the password of the user admin. It is stored when a node starts with another value than last time, \
         unless `alluvium user create --replace` has set the password. If empty, a new cluster generates one, and one node \
         shows it once. The value is never displayed.",
    ),
    of_node(
        "admin.password.file",
        Kind::Text,
        "",
        "A file that contains admin.password (`--admin-password-file`).",
    ),
    of_node(
        "certs.dir",
        Kind::Text,
        "",
        "A directory that `alluvium generate certs` has written (`--certs`). Its files are the defaults of the ssl.* and \
         peer.ssl.* keystores and truststores.",
    ),
    of_node(
        "ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with the broker's private key and certificate chain, leaf first, for TLS listeners. They are \
         reloaded when they change.",
    ),
    no_effect("ssl.keystore.type", Kind::Text, "PEM", "Only PEM is supported."),
    of_node(
        "ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with the CA certificates used to verify client certificates. They are reloaded when they change.",
    ),
    no_effect("ssl.truststore.type", Kind::Text, "PEM", "Only PEM is supported."),
    setting(
        "ssl.client.auth",
        Kind::OneOf(&["none", "requested", "required"]),
        "none",
        "Whether TLS listeners ask for a client certificate. With requested it is optional; with required, clients \
         without one are rejected.",
    ),
    setting(
        "ssl.enabled.protocols",
        Kind::List,
        "TLSv1.2,TLSv1.3",
        "The TLS versions to accept. Versions older than TLSv1.2 are not supported.",
    ),
    setting(
        "ssl.principal.mapping.rules",
        Kind::Text,
        "DEFAULT",
        "Comma-separated rules that map a client certificate's subject to a user name: RULE:pattern/replacement/[LU] or DEFAULT.",
    ),
    setting(
        "sasl.enabled.mechanisms",
        Kind::List,
        "SCRAM-SHA-256,SCRAM-SHA-512",
        "The mechanisms enabled on SASL listeners: any of SCRAM-SHA-256, SCRAM-SHA-512, PLAIN and OAUTHBEARER.",
    ),
    of_node(
        "sasl.jaas.config",
        Kind::Text,
        "",
        "Static users for SASL/PLAIN, each as user_NAME='PASSWORD', in addition to the users stored in the cluster. \
         The value is never displayed.",
    ),
    setting(
        "sasl.server.max.receive.size",
        integer(0, I32_MAX),
        "524288",
        "The maximum request size in bytes before a client has authenticated.",
    ),
    setting(
        "sasl.oauthbearer.jwks.endpoint.url",
        Kind::Text,
        "",
        "The location of the token issuer's public keys (JWKS): file:PATH or a URL. If empty, the discovery document of the expected issuer names it.",
    ),
    setting(
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        integer(0, i64::MAX),
        "3600000",
        "How often, in milliseconds, the token issuer's public keys are reloaded.",
    ),
    setting(
        "sasl.oauthbearer.expected.audience",
        Kind::List,
        "",
        "A token must have one of these audiences. If empty, a token must have no audience.",
    ),
    setting(
        "sasl.oauthbearer.expected.issuer",
        Kind::Text,
        "",
        "The issuer that a token must have. If empty, any issuer is accepted.",
    ),
    setting(
        "sasl.oauthbearer.sub.claim.name",
        Kind::Text,
        "sub",
        "The token claim that contains the user name.",
    ),
    setting(
        "sasl.oauthbearer.groups.claim.name",
        Kind::Text,
        "",
        "The token claim with the user's directory groups, which ACLs name as Group:NAME. A JSON pointer, such as /realm_access/roles, selects a nested claim.",
    ),
    setting(
        "oidc.client.id",
        Kind::Text,
        "",
        "The public client with which the console and `alluvium login` sign people in at the expected issuer. If empty, there is no single sign-on.",
    ),
    setting(
        "oidc.parameters",
        Kind::Text,
        "",
        "audience=VALUE or resource=VALUE, for a provider that chooses a token's audience by that parameter, as Auth0 does.",
    ),
    setting(
        "oidc.scopes",
        Kind::Text,
        "openid profile offline_access",
        "The scopes that single sign-on asks for.",
    ),
    setting(
        "sasl.oauthbearer.clock.skew.seconds",
        integer(0, 1_000_000_000),
        "30",
        "The allowed clock skew between the token issuer and this broker, in seconds.",
    ),
    setting(
        "connections.max.reauth.ms",
        integer(0, i64::MAX),
        "0",
        "The time in milliseconds after which a client must re-authenticate, or sooner if its token expires. 0 sets no limit.",
    ),
    setting(
        "connection.failed.authentication.delay.ms",
        integer(0, I32_MAX),
        "100",
        "How long, in milliseconds, the response to a failed authentication is delayed.",
    ),
    setting(
        "authorizer.class.name",
        Kind::Text,
        "",
        "Set to StandardAuthorizer, with or without Kafka's package name, to enforce ACLs. If empty, all operations are allowed.",
    ),
    setting(
        "super.users",
        Kind::Text,
        "",
        "Principals that bypass ACLs, separated by semicolons, such as User:admin;User:ops.",
    ),
    setting(
        "allow.everyone.if.no.acl.found",
        Kind::Bool,
        "false",
        "Whether everyone may access a resource that has no ACLs.",
    ),
    setting(
        "max.stored.bytes.per.user",
        integer(1 << 20, i64::MAX),
        "1073741824",
        "With ACLs, the bytes that a user may store in persistent MQTT sessions, and again in server-named AMQP queues.",
    ),
    setting(
        "quota.window.num",
        integer(1, I32_MAX),
        "11",
        "The number of quota windows. A client can accumulate unused quota for this many windows minus one.",
    ),
    setting(
        "quota.window.size.seconds",
        integer(1, I32_MAX),
        "1",
        "The length of a quota window in seconds.",
    ),
    setting(
        "max.connection.creation.rate",
        integer(0, I32_MAX),
        "2147483647",
        "The maximum number of new connections per second. A connection that would be delayed by more than a second is closed.",
    ),
    of_node(
        "admin.ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with a private key and certificate chain. If set, the admin port uses HTTPS.",
    ),
    of_node(
        "admin.ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with CA certificates. If set, clients of the admin port must present a certificate issued by one of these CAs.",
    ),
    of_node(
        "peer.ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with this node's private key and a certificate for the host in peer.advertise. If set, connections \
         between nodes use TLS.",
    ),
    of_node(
        "peer.ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with the CA that issues node certificates. Anyone with a certificate from this CA is trusted as a \
         node, so it must not issue client certificates.",
    ),
    of_node(
        "peer.ssl.required",
        Kind::Bool,
        "",
        "Whether peers must use TLS. Set it to false while migrating a running cluster to TLS, so that nodes with a \
         certificate can still communicate with nodes without one. If unset, a node that has a certificate \
         requires TLS. A node that restricts its clients but has no peer certificate needs false, or peer.listen on loopback.",
    ),
    of_node(
        "peer.listen",
        Kind::Text,
        "",
        "The HOST:PORT to listen on for other nodes. If empty, the node runs standalone. Without TLS, anyone who can \
         connect to this port can modify the cluster.",
    ),
    of_node(
        "peer.advertise",
        Kind::Text,
        "",
        "The HOST:PORT advertised to other nodes, if it differs from peer.listen.",
    ),
    of_node(
        "peer.seeds",
        Kind::List,
        "",
        "The peer.listen addresses (HOST:PORT) of the nodes that bootstrap the cluster. Use the same list on all of \
         them; it may include this node.",
    ),
    of_node(
        "cluster.bootstrap",
        Kind::OneOf(&["majority", "all"]),
        "all",
        "How many of the seeds are needed to bootstrap a new cluster. With `majority`, nodes that have lost their data \
         can form a second, empty cluster while the others are down.",
    ),
    setting(
        "controlled.shutdown.max.wait.ms",
        integer(0, 365 * 86_400_000),
        "0",
        "How long a node keeps serving after SIGTERM while another node is catching up, stopping, or down and still needed. \
         It does not wait if all nodes are stopping, or if it has no quorum. The service manager's stop timeout must be longer.",
    ),
    of_node(
        "decommission.exit.enable",
        Kind::Bool,
        "true",
        "Whether the process exits once its node is decommissioned. If false, it answers on the admin port until it is \
         stopped, for service managers that restart every process that exits.",
    ),
    of_node(
        "cluster.id",
        Kind::Text,
        "",
        "Restricts this node to the cluster with this ID, as shown by `alluvium cluster info`. A new cluster is \
         created with this ID, and needs all seeds to bootstrap.",
    ),
    dynamic_setting("feature.levels.hold"),
    dynamic_setting("leader.preferred.rack"),
    dynamic_setting("replica.absence.max.ms"),
    dynamic_setting("replica.moves.enable"),
    dynamic_setting("replica.moves.disk.max.percent"),
    dynamic_setting("leader.replication.throttled.rate"),
    dynamic_setting("follower.replication.throttled.rate"),
    dynamic_setting("log.check.interval.ms"),
    dynamic_setting("log.cleaner.backoff.ms"),
    Setting { scope: Scope::Node, ..dynamic_setting("log.cleaner.dedupe.buffer.size") },
    dynamic_setting("log.cleaner.io.max.bytes.per.second"),
    of_node(
        "admin.listen",
        Kind::Text,
        "127.0.0.1:9644",
        "The address that serves /metrics, /livez, /readyz and /healthz. An empty value disables it. Port 0 picks a free port.",
    ),
    of_node(
        "amqp.listen",
        Kind::Text,
        "",
        "The address for AMQP 0-9-1 clients, such as 127.0.0.1:5672. If empty, AMQP is disabled.",
    ),
    of_node(
        "amqp.listener.name",
        Kind::Text,
        "",
        "The listener whose TLS and authentication settings also apply to AMQP. If empty, it is chosen as for \
         http.listener.name.",
    ),
    of_node(
        "mqtt.listen",
        Kind::Text,
        "",
        "The address for MQTT clients, such as 127.0.0.1:1883. If it is set, the HTTP port also accepts MQTT over WebSocket.",
    ),
    of_node(
        "mqtt.listener.name",
        Kind::Text,
        "",
        "The listener whose TLS and authentication settings also apply to mqtt.listen. If empty, it is chosen as for \
         http.listener.name.",
    ),
    fixed(
        "mqtt.topic",
        Kind::Text,
        "mqtt",
        "The topic that holds MQTT's messages. Retained messages are also kept in a topic whose name adds .retained.",
    ),
    setting(
        "mqtt.max.session.expiry.seconds",
        Kind::Integer { min: 0, max: u32::MAX as i64 },
        "1209600",
        "The longest time for which an MQTT session is kept without a connection.",
    ),
    of_node(
        "mqtt.max.state.bytes",
        Kind::Integer { min: 1 << 16, max: i64::MAX },
        "134217728",
        "The memory for the subscriptions of this broker's MQTT clients. The retained messages may take as much \
         again. If unset, it follows node.memory.bytes.",
    ),
    setting(
        "mqtt.max.subscriptions",
        Kind::Integer { min: 1, max: 100_000 },
        "20000",
        "The most subscriptions that one MQTT session may have.",
    ),
    fixed(
        "sqs.account.id",
        Kind::Text,
        "000000000000",
        "The account ID in the URLs and ARNs of SQS queues. Requests may name any account.",
    ),
    of_node(
        "otlp.endpoint",
        Kind::Text,
        "",
        "The URL of an OpenTelemetry collector for OTLP over HTTP, such as http://collector:4318. If it is set, the broker adds \
         spans to the traces of sampled records.",
    ),
    of_node(
        "otlp.headers",
        Kind::Text,
        "",
        "Headers for the requests to otlp.endpoint, as NAME=VALUE pairs separated by commas. Values may be percent-encoded.",
    ),
    of_node("otlp.service.name", Kind::Text, "alluvium", "The service.name of the broker's spans."),
    of_node(
        "otlp.max.spans.per.second",
        Kind::Integer { min: 1, max: 1_000_000 },
        "2000",
        "The maximum number of spans that this broker makes per second. The excess is dropped and counted.",
    ),
    of_node(
        "schema.registry.listen",
        Kind::Text,
        "",
        "An additional address that serves only the schema registry's API, such as 127.0.0.1:8081. It has the TLS and \
         authentication settings of http.listener.name.",
    ),
    fixed("kafkastore.topic", Kind::Text, "_schemas", "The topic that stores the schema registry."),
    of_node(
        "http.listen",
        Kind::Text,
        "127.0.0.1:8082",
        "The address of the HTTP API, gRPC, the schema registry and the console. An empty value closes the port. A broker with \
         TLS, SASL or ACLs opens it only if this, http.bind or secure is set. If it is not set, a free port is picked when \
         the default port is in use or the first listener has port 0. Without the port, the CLI reaches the HTTP API \
         and the schema registry through a Kafka listener.",
    ),
    of_node(
        "http.bind",
        Kind::OneOf(&["loopback", "listener"]),
        "loopback",
        "The host that HTTP binds if http.listen is not set. `listener` means the host of http.listener.name, and is the \
         default with secure and in the container image. A secured broker then serves HTTP if that listener authenticates its clients.",
    ),
    of_node(
        "http.listener.name",
        Kind::Text,
        "",
        "The listener whose TLS and authentication settings also apply to HTTP. If empty, the first listener with \
         authentication is used, or else the first with TLS, or else the first listener.",
    ),
    of_node(
        "http.advertised.url",
        Kind::Text,
        "",
        "The URL at which browsers reach this broker's HTTP port, such as https://broker-1.example.com:8082. A console continues \
         there if its own broker fails. If empty, it is derived from http.listen and the advertised host.",
    ),
    of_node(
        "http.allowed.origins",
        Kind::List,
        "",
        "The origins, besides the console, that may call the HTTP API from a browser, such as https://example.com or http://localhost:*.",
    ),
    setting("num.partitions", integer(1, 10_000), "1", "The default number of partitions for new topics."),
    setting(
        "default.replication.factor",
        integer(1, 32_767),
        "",
        "The default replication factor for new topics. If there are fewer brokers, creation fails with \
         INVALID_REPLICATION_FACTOR. If unset, it is 3, or the number of nodes in a smaller cluster.",
    ),
    setting(
        "auto.create.topics.enable",
        Kind::Bool,
        "true",
        "Whether a topic is created automatically when a client requests it.",
    ),
    setting("delete.topic.enable", Kind::Bool, "true", "Whether topics may be deleted."),
    of_node(
        "socket.request.max.bytes",
        integer(1_024, I32_MAX),
        "104857600",
        "The maximum request size in bytes. A larger request closes the connection.",
    ),
    of_node(
        "queued.max.request.bytes",
        integer(16 << 20, i64::MAX),
        "268435456",
        "The memory budget in bytes for all client requests and responses. If unset, it grows and shrinks with \
         node.memory.bytes.",
    ),
    setting(
        "fetch.max.bytes",
        integer(1_024, I32_MAX),
        "57671680",
        "The maximum size of a fetch response in bytes. The first batch is returned even if it is larger.",
    ),
    of_node(
        "max.incremental.fetch.session.cache.slots",
        integer(0, 1_000_000),
        "1000",
        "The maximum number of cached incremental fetch sessions. A client whose session is evicted starts a new one automatically.",
    ),
    of_node(
        "socket.send.buffer.bytes",
        integer(-1, I32_MAX),
        "102400",
        "The socket send buffer size (SO_SNDBUF) in bytes; -1 uses the OS default. A buffer of several megabytes \
         doubles the CPU cost of serving old records, but clients on high-latency links need more than 100 KiB.",
    ),
    setting(
        "connections.max.idle.ms",
        integer(1, i64::MAX),
        "600000",
        "Connections that are idle for this many milliseconds are closed.",
    ),
    of_node(
        "max.connections",
        integer(1, I32_MAX),
        "2147483647",
        "The maximum number of client connections; further connections are closed immediately. The file descriptor limit also applies.",
    ),
    setting(
        "max.connections.per.ip",
        integer(1, I32_MAX),
        "2147483647",
        "The maximum number of client connections from one IP address.",
    ),
    fixed(
        "offsets.topic.num.partitions",
        integer(1, 10_000),
        "12",
        "The number of partitions of __consumer_offsets. At most this many nodes coordinate groups, and with fewer \
         partitions a commit costs less. It cannot change once the topic exists.",
    ),
    no_effect(
        "offsets.topic.replication.factor",
        integer(1, 32_767),
        "3",
        "The replication factor of __consumer_offsets, which follows the number of nodes instead (see manual/reference/limits.md#replicas-of-internal-topics).",
    ),
    setting(
        "offsets.retention.minutes",
        integer(1, I32_MAX),
        "10080",
        "How long, in minutes, the committed offsets of an empty group are retained. Unless this is set, they stay beyond \
         that time until the coordinators need their memory.",
    ),
    setting(
        "offsets.retention.check.interval.ms",
        integer(1, i64::MAX),
        "600000",
        "How often, in milliseconds, to check for expired offsets.",
    ),
    setting(
        "offsets.history.interval.ms",
        integer(0, 600_000),
        "60000",
        "How often, in milliseconds, changed offsets are recorded in __offset_history, or 0 to record none.",
    ),
    setting(
        "offset.metadata.max.bytes",
        integer(0, I32_MAX),
        "4096",
        "The maximum size in bytes of the metadata in an offset commit.",
    ),
    setting(
        "group.initial.rebalance.delay.ms",
        integer(0, I32_MAX),
        "3000",
        "How long, in milliseconds, the first rebalance of an empty group waits for more members (0 with --ephemeral and in the demo).",
    ),
    setting(
        "group.min.session.timeout.ms",
        integer(1, I32_MAX),
        "6000",
        "The minimum session timeout that a member may request, in milliseconds.",
    ),
    setting(
        "group.max.session.timeout.ms",
        integer(1, I32_MAX),
        "1800000",
        "The maximum session timeout that a member may request, in milliseconds.",
    ),
    setting("group.max.size", integer(1, I32_MAX), "2147483647", "The maximum number of members in a group."),
    setting(
        "group.consumer.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "A consumer group member that sends no heartbeat for this many milliseconds is removed.",
    ),
    setting(
        "group.consumer.min.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "The lowest consumer.session.timeout.ms that a group may set.",
    ),
    setting(
        "group.consumer.max.session.timeout.ms",
        integer(1, I32_MAX),
        "60000",
        "The highest consumer.session.timeout.ms that a group may set.",
    ),
    setting(
        "group.consumer.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "The heartbeat interval of consumer group members, in milliseconds.",
    ),
    setting(
        "group.consumer.min.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "The lowest consumer.heartbeat.interval.ms that a group may set.",
    ),
    setting(
        "group.consumer.max.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "15000",
        "The highest consumer.heartbeat.interval.ms that a group may set.",
    ),
    setting(
        "group.consumer.assignment.interval.ms",
        integer(0, I32_MAX),
        "1000",
        "The minimum time between assignment updates in a consumer group, in milliseconds.",
    ),
    setting(
        "group.consumer.min.assignment.interval.ms",
        integer(0, I32_MAX),
        "0",
        "The lowest consumer.assignment.interval.ms that a group may set.",
    ),
    setting(
        "group.consumer.max.assignment.interval.ms",
        integer(0, I32_MAX),
        "15000",
        "The highest consumer.assignment.interval.ms that a group may set.",
    ),
    setting(
        "group.share.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "A share group member that sends no heartbeat for this many milliseconds is removed.",
    ),
    setting(
        "group.share.min.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "The lowest share.session.timeout.ms that a group may set.",
    ),
    setting(
        "group.share.max.session.timeout.ms",
        integer(1, I32_MAX),
        "60000",
        "The highest share.session.timeout.ms that a group may set.",
    ),
    setting(
        "group.share.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "The heartbeat interval of share group members, in milliseconds.",
    ),
    setting(
        "group.share.min.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "The lowest share.heartbeat.interval.ms that a group may set.",
    ),
    setting(
        "group.share.max.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "15000",
        "The highest share.heartbeat.interval.ms that a group may set.",
    ),
    setting(
        "group.share.assignment.interval.ms",
        integer(0, I32_MAX),
        "1000",
        "The minimum time between assignment updates in a share group, in milliseconds.",
    ),
    setting(
        "group.share.min.assignment.interval.ms",
        integer(0, I32_MAX),
        "0",
        "The lowest share.assignment.interval.ms that a group may set.",
    ),
    setting(
        "group.share.max.assignment.interval.ms",
        integer(0, I32_MAX),
        "15000",
        "The highest share.assignment.interval.ms that a group may set.",
    ),
    setting(
        "group.share.record.lock.duration.ms",
        integer(1, I32_MAX),
        "30000",
        "How long, in milliseconds, a consumer holds the lock on an acquired record.",
    ),
    setting(
        "group.share.min.record.lock.duration.ms",
        integer(1, I32_MAX),
        "15000",
        "The lowest share.record.lock.duration.ms that a group may set.",
    ),
    setting(
        "group.share.max.record.lock.duration.ms",
        integer(1, I32_MAX),
        "60000",
        "The highest share.record.lock.duration.ms that a group may set.",
    ),
    setting(
        "group.share.delivery.count.limit",
        integer(1, 1_000),
        "5",
        "The maximum number of delivery attempts for a record.",
    ),
    setting(
        "group.share.min.delivery.count.limit",
        integer(1, 1_000),
        "2",
        "The lowest share.delivery.count.limit that a group may set.",
    ),
    setting(
        "group.share.max.delivery.count.limit",
        integer(1, 1_000),
        "10",
        "The highest share.delivery.count.limit that a group may set.",
    ),
    setting(
        "group.share.partition.max.record.locks",
        integer(1, I32_MAX),
        "2000",
        "The maximum number of records per partition that consumers can have locked at one time.",
    ),
    setting(
        "group.share.min.partition.max.record.locks",
        integer(1, I32_MAX),
        "100",
        "The lowest share.partition.max.record.locks that a group may set.",
    ),
    setting(
        "group.share.max.partition.max.record.locks",
        integer(1, I32_MAX),
        "4000",
        "The highest share.partition.max.record.locks that a group may set.",
    ),
    setting(
        "group.consumer.max.size",
        integer(1, I32_MAX),
        "2147483647",
        "The maximum number of members in a group with group.protocol=consumer.",
    ),
    setting(
        "group.consumer.migration.policy",
        Kind::Text,
        "bidirectional",
        "Whether a non-empty group may migrate between the classic and consumer protocols: bidirectional, upgrade, \
         downgrade or disabled.",
    ),
    setting(
        "group.offsets.new.partitions.from.start",
        Kind::Bool,
        "true",
        "Whether groups read partitions that are added to their topics from the start, whatever auto.offset.reset says.",
    ),
    setting(
        "group.share.max.size",
        integer(1, I32_MAX),
        "200",
        "The maximum number of members in a share group.",
    ),
    setting(
        "group.share.max.share.sessions",
        integer(1, I32_MAX),
        "2000",
        "The maximum number of share sessions on this broker. Each share group member that fetches from it uses one.",
    ),
    fixed(
        "transaction.state.log.num.partitions",
        integer(1, 10_000),
        "50",
        "The number of partitions of __transaction_state. It cannot change once the topic exists.",
    ),
    setting(
        "transaction.max.timeout.ms",
        integer(1, I32_MAX),
        "900000",
        "The maximum transaction timeout that a producer may request, in milliseconds.",
    ),
    setting(
        "transactional.id.expiration.ms",
        integer(1, I32_MAX),
        "604800000",
        "A transactional ID expires after this many milliseconds without use.",
    ),
    setting(
        "producer.id.expiration.ms",
        integer(1, I32_MAX),
        "86400000",
        "An idempotent producer's state expires after this many milliseconds without a write.",
    ),
    no_effect(
        "replica.lag.time.max.ms",
        integer(1, i64::MAX),
        "30000",
        "In Kafka, a replica that lags for this many milliseconds is removed from the in-sync replicas.",
    ),
    setting(
        "log.retention.check.interval.ms",
        integer(1, i64::MAX),
        "300000",
        "How often, in milliseconds, to check for segments that are past their retention.",
    ),
    setting(
        "log.retention.hours",
        integer(-1, I32_MAX),
        "168",
        "How many hours records are retained, unless log.retention.minutes or log.retention.ms is set. -1 retains them forever.",
    ),
    setting(
        "log.retention.minutes",
        integer(-1, I32_MAX),
        "",
        "How many minutes records are retained. Overrides log.retention.hours.",
    ),
    unset(topic_default("log.retention.ms")),
    topic_default("log.retention.bytes"),
    dynamic_setting("log.disk.target.percent"),
    dynamic_setting("log.disk.target.min.age.ms"),
    topic_default("log.segment.bytes"),
    setting(
        "log.roll.hours",
        integer(1, I32_MAX),
        "168",
        "The number of hours after which a new segment is rolled, unless log.roll.ms is set.",
    ),
    unset(topic_default("log.roll.ms")),
    topic_default("log.roll.jitter.ms"),
    topic_default("log.cleanup.policy"),
    topic_default("message.max.bytes"),
    topic_default("min.insync.replicas"),
    topic_default("compression.type"),
    topic_default("log.message.timestamp.type"),
    topic_default("log.message.timestamp.before.max.ms"),
    topic_default("log.message.timestamp.after.max.ms"),
    topic_default("log.segment.delete.delay.ms"),
    topic_default("log.index.interval.bytes"),
    topic_default("log.index.size.max.bytes"),
    topic_default("log.flush.interval.messages"),
    topic_default("log.flush.interval.ms"),
    topic_default("log.preallocate"),
    topic_default("unclean.leader.election.enable"),
    topic_default("log.cleaner.delete.retention.ms"),
    topic_default("log.cleaner.min.cleanable.ratio"),
    topic_default("log.cleaner.min.compaction.lag.ms"),
    topic_default("log.cleaner.max.compaction.lag.ms"),
    topic_default("compression.gzip.level"),
    topic_default("compression.lz4.level"),
    topic_default("compression.zstd.level"),
    fixed(
        bucket::URL,
        Kind::Text,
        "",
        "The bucket for tiered storage: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, or \
         file:///DIRECTORY on a file system that all nodes share. \
         A node that lacks it uses the cluster's. With it, topics are uploaded by default.",
    ),
    fixed(
        bucket::ENDPOINT,
        Kind::Text,
        "",
        "The URL of the store, such as https://minio.example.com:9000. If empty, the cloud provider's own is used, \
         or for S3 the one in AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL. For S3, AWS_CA_BUNDLE can name a PEM file with \
         the server's CA.",
    ),
    fixed(
        bucket::REGION,
        Kind::Text,
        "",
        "The region of an S3 bucket. If empty, AWS_REGION or AWS_DEFAULT_REGION is used, or else us-east-1.",
    ),
    of_node(
        bucket::CREDENTIALS,
        Kind::OneOf(&["keys", "sas", "web-identity", "container", "instance"]),
        "keys",
        "The only source of the bucket's credentials. keys: the environment variables AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY, GOOGLE_APPLICATION_CREDENTIALS, or AZURE_STORAGE_KEY; sas: AZURE_STORAGE_SAS_TOKEN; \
         web-identity: the identity of a service account on EKS or AKS; container: an ECS task role or EKS Pod \
         Identity; instance: the metadata service of the virtual machine, or of GKE.",
    ),
    fixed(
        bucket::ENCRYPTION,
        Kind::OneOf(&["default", "AES256", "aws:kms", "aws:kms:dsse"]),
        "default",
        "The server-side encryption that each upload to S3 asks for, in the header x-amz-server-side-encryption. Some \
         bucket policies require it. With default, no header is sent, and the bucket's own encryption applies.",
    ),
    fixed(
        bucket::KMS_KEY_ID,
        Kind::Text,
        "",
        "The ID or ARN of the KMS key for remote.log.storage.encryption. If empty, S3 uses the key that AWS manages.",
    ),
    of_node(
        "remote.log.cache.bytes",
        integer(1 << 20, i64::MAX),
        "268435456",
        "The memory for records that were downloaded from the bucket, in bytes. Unless it is set, it is at most an \
         eighth of node.memory.bytes.",
    ),
    topic_default("log.local.retention.ms"),
    topic_default("log.local.retention.bytes"),
    dynamic_setting("remote.log.upload.interval.ms"),
    dynamic_setting("remote.log.manager.copy.max.bytes.per.second"),
    dynamic_setting("remote.log.delete.delay.ms"),
    dynamic_setting("remote.fetch.max.wait.ms"),
    of_node(
        bucket::TABLE_URL,
        Kind::Text,
        "",
        "Where Iceberg tables are stored: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, or file:///DIRECTORY on a file system \
         that all nodes share. It must be the same on every node. The endpoint and the credentials are those of \
         remote.log.storage.*.",
    ),
    of_node(
        table_catalog::URL,
        Kind::Text,
        "",
        "An external Iceberg REST catalog that lists the tables too. It must be the same on every node.",
    ),
    of_node(table_catalog::WAREHOUSE, Kind::Text, "", "The catalog's warehouse, if it has several."),
    of_node(table_catalog::NAMESPACE, Kind::Text, "topics", "The tables' namespace in that catalog."),
    of_node(
        table_catalog::CREDENTIAL,
        Kind::Text,
        "",
        "A bearer token for the catalog, or CLIENT_ID:SECRET for OAuth. The value is never displayed.",
    ),
    of_node(
        table_catalog::TOKEN_URL,
        Kind::Text,
        "",
        "The OAuth token endpoint. If empty, the catalog's /v1/oauth/tokens.",
    ),
    of_node(table_catalog::SCOPE, Kind::Text, "catalog", "The OAuth scope."),
    setting(
        "metrics.partition.level",
        Kind::OneOf(&["auto", "all", "leaders", "off"]),
        "auto",
        "Which partitions get their own series in /metrics (eight per partition, plus two per consuming group). auto: \
         as many as metrics.partition.series.max allows; all or leaders (currently equivalent): every partition that \
         this broker leads; off: none. Per-topic and per-group totals are always exported.",
    ),
    setting(
        "metrics.partition.series.max",
        integer(0, I32_MAX),
        "50000",
        "The maximum number of per-partition series in /metrics when metrics.partition.level is auto. Groups are \
         included first, then topics in name order, each with all of its partitions or none. \
         alluvium_metrics_series_left_out counts the omitted series.",
    ),
    of_node(
        "log.level",
        Kind::Text,
        "info",
        "The log level: error, warn, info, or a filter such as `info,alluvium::connection=warn`. Release builds do not \
         support debug or trace.",
    ),
    of_node("log.format", Kind::OneOf(&["text", "json"]), "text", "The format of the log written to stderr."),
];
