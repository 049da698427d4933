//! The tables: what settings there are, what each takes, its default, what it does.

use log_store::config::{SettingKind, TOPIC_SETTINGS, TopicSetting};
use replication::placement::NODE_SETTINGS;

/// What values a setting takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// A whole number within bounds, both inclusive.
    Integer {
        /// Smallest.
        min: i64,
        /// Largest.
        max: i64,
    },
    /// A number, not always a whole one, within bounds, both inclusive.
    Double {
        /// Smallest.
        min: f64,
        /// Largest.
        max: f64,
    },
    /// Any text.
    Text,
    /// Comma-separated texts.
    List,
    /// One of these words.
    OneOf(&'static [&'static str]),
}

/// One setting of the server.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Kafka's name, or ours where Kafka has none.
    pub name: &'static str,
    /// What it takes.
    pub kind: Kind,
    /// The default as one would write it; empty for "not set".
    pub default: &'static str,
    /// What it does, with its unit.
    pub meaning: &'static str,
    /// Whether the setting has an effect here; if not, it is only checked and shown.
    pub has_effect: bool,
    /// The topic setting for which this is the default.
    pub topic: Option<&'static TopicSetting>,
}

impl Setting {
    /// A value that the setting takes as Kafka shows it; see [`TopicSetting::normalize`].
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

const LOWEST: &str = "The lowest value that a group may set instead, under the name without 'group.'.";
const HIGHEST: &str = "The highest value that a group may set instead, under the name without 'group.'.";

const fn setting(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { name, kind, default, meaning, has_effect: true, topic: None }
}

const fn shown(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Setting {
    Setting { name, kind, default, meaning, has_effect: false, topic: None }
}

/// The default, in the same unit, of the topic setting that names it among its synonyms.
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

/// A setting that `alluvium cluster config` can also change at run time.
const fn of_node(name: &'static str) -> Setting {
    let mut at = 0;
    while !same(NODE_SETTINGS[at].name, name) {
        at += 1;
    }
    let TopicSetting { kind, default, meaning, .. } = NODE_SETTINGS[at];
    setting(name, kind_of(kind), default, meaning)
}

/// The same setting, not set by default, so that coarser ones (`.minutes`, `.hours`) count.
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
        SettingKind::ListOf(_) | SettingKind::ThrottledReplicas => Kind::List,
    }
}

/// `==`, which constants lack.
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
    setting(
        "node.id",
        integer(0, I32_MAX),
        "1",
        "Number of this broker in the cluster; kept in the data directory and checked at start.",
    ),
    setting(
        "broker.rack",
        Kind::Text,
        "",
        "Rack or zone of this broker, shown in Metadata for consumers that prefer a near replica.",
    ),
    setting(
        "log.dir",
        Kind::Text,
        "./alluvium-data",
        "The data directory (`--data-dir`). Kafka's `log.dirs` means the same; there is one directory.",
    ),
    setting(
        "wal.dir",
        Kind::Text,
        "",
        "Directory of the write-ahead log where it should be on another device; empty: `wal` in the data directory.",
    ),
    setting(
        "wal.wipe.interval.ms",
        integer(100, I32_MAX),
        "300000",
        "How often old records in the write-ahead log are overwritten, so that deleted ones leave the disk; milliseconds.",
    ),
    setting(
        "wal.file.bytes",
        integer(1 << 20, 1 << 30),
        "67108864",
        "Bytes of each file of the write-ahead log, a multiple of 4096. A batch has to fit into one. There are up to eight; of 67108864 bytes or more, up to 48 once the node was busy, but no more than a sixteenth of the free space.",
    ),
    setting(
        "listeners",
        Kind::List,
        "PLAINTEXT://127.0.0.1:9092",
        "Where clients connect: NAME://HOST:PORT, comma-separated; port 0 takes a free one.",
    ),
    setting(
        "advertised.listeners",
        Kind::List,
        "",
        "What clients are told to connect to: NAME://HOST:PORT for each listener; empty: the listeners themselves.",
    ),
    setting(
        "listener.security.protocol.map",
        Kind::List,
        "PLAINTEXT:PLAINTEXT",
        "Security protocol of each listener whose name does not say it, NAME:PROTOCOL; PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL.",
    ),
    setting(
        "ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with this broker's private key and its certificates, its own first, for listeners that speak SSL. They are read again when \
         they change.",
    ),
    shown("ssl.keystore.type", Kind::Text, "PEM", "Only PEM is read."),
    setting(
        "ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with the certificates of those who may issue certificates of clients. They are read again when they change.",
    ),
    shown("ssl.truststore.type", Kind::Text, "PEM", "Only PEM is read."),
    setting(
        "ssl.client.auth",
        Kind::OneOf(&["none", "requested", "required"]),
        "none",
        "Whether clients of listeners that speak SSL show a certificate: never, if they have one, or else they are not served.",
    ),
    setting(
        "ssl.enabled.protocols",
        Kind::List,
        "TLSv1.2,TLSv1.3",
        "The versions of TLS that callers may speak; older ones never.",
    ),
    setting(
        "ssl.principal.mapping.rules",
        Kind::Text,
        "DEFAULT",
        "Turns the subject of a client's certificate into a user: RULE:pattern/replacement/[LU] or DEFAULT, separated by commas.",
    ),
    setting(
        "sasl.enabled.mechanisms",
        Kind::List,
        "SCRAM-SHA-256,SCRAM-SHA-512",
        "How clients of listeners with SASL sign in: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, OAUTHBEARER.",
    ),
    setting(
        "sasl.jaas.config",
        Kind::Text,
        "",
        "Users who sign in by PLAIN beside those of the cluster, each as user_NAME='PASSWORD'. The value is never shown.",
    ),
    setting(
        "sasl.server.max.receive.size",
        integer(0, I32_MAX),
        "524288",
        "Bytes of the largest frame before a client has signed in.",
    ),
    setting(
        "sasl.oauthbearer.jwks.endpoint.url",
        Kind::Text,
        "",
        "Where the public keys of the issuer of tokens are: file:PATH, or a URL.",
    ),
    setting(
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        integer(0, i64::MAX),
        "3600000",
        "Milliseconds after which these keys are read again.",
    ),
    setting(
        "sasl.oauthbearer.expected.audience",
        Kind::List,
        "",
        "A token has to name one of these audiences; empty: it must name none.",
    ),
    setting(
        "sasl.oauthbearer.expected.issuer",
        Kind::Text,
        "",
        "The issuer that a token has to name; empty: any.",
    ),
    setting(
        "sasl.oauthbearer.sub.claim.name",
        Kind::Text,
        "sub",
        "The claim of a token that names the user.",
    ),
    setting(
        "sasl.oauthbearer.clock.skew.seconds",
        integer(0, 1_000_000_000),
        "30",
        "Seconds by which the issuer's clock may differ from this one.",
    ),
    setting(
        "connections.max.reauth.ms",
        integer(0, i64::MAX),
        "0",
        "Milliseconds after which a client has to sign in again, or sooner if its token expires; 0: never.",
    ),
    setting(
        "connection.failed.authentication.delay.ms",
        integer(0, I32_MAX),
        "100",
        "Milliseconds until a failed sign-in is answered.",
    ),
    setting(
        "authorizer.class.name",
        Kind::Text,
        "",
        "StandardAuthorizer, with or without Kafka's package name: clients may do only what ACLs allow. Empty: they may do everything.",
    ),
    setting(
        "super.users",
        Kind::Text,
        "",
        "Principals who may do everything, separated by semicolons: User:admin;User:ops.",
    ),
    setting(
        "allow.everyone.if.no.acl.found",
        Kind::Bool,
        "false",
        "Whether a resource without any ACL is open to all.",
    ),
    setting(
        "quota.window.num",
        integer(1, I32_MAX),
        "11",
        "A client can save up its quota for this many windows, less one.",
    ),
    setting("quota.window.size.seconds", integer(1, I32_MAX), "1", "Seconds of such a window."),
    setting(
        "max.connection.creation.rate",
        integer(0, I32_MAX),
        "2147483647",
        "New connections a second. One that would have to wait longer than a second is closed.",
    ),
    setting(
        "admin.ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with a private key and its certificates: the admin port speaks HTTPS.",
    ),
    setting(
        "admin.ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with issuers: callers of the admin port have to show a certificate from one of them.",
    ),
    setting(
        "peer.ssl.keystore.location",
        Kind::Text,
        "",
        "PEM files with this node's private key and a certificate for the host of peer.advertise: nodes speak TLS with each other.",
    ),
    setting(
        "peer.ssl.truststore.location",
        Kind::Text,
        "",
        "PEM files with the issuer of the nodes' certificates. Each of its certificates makes a node, so it must issue none to clients.",
    ),
    setting(
        "peer.ssl.required",
        Kind::Bool,
        "",
        "False while a running cluster changes over to TLS: a node with a certificate still talks to those without. Not set: true \
         for a node with a certificate.",
    ),
    setting(
        "peer.listen",
        Kind::Text,
        "",
        "Where the other nodes of the cluster connect, HOST:PORT; empty: this node is alone. Whoever reaches it can change the cluster: keep \
         it on a private network.",
    ),
    setting(
        "peer.advertise",
        Kind::Text,
        "",
        "What the other nodes are told to connect to, HOST:PORT, where it differs from peer.listen.",
    ),
    setting(
        "peer.seeds",
        Kind::List,
        "",
        "The nodes that found the cluster together, HOST:PORT of each one's peer.listen; its own may be among them. The same on all of them.",
    ),
    setting(
        "cluster.bootstrap",
        Kind::OneOf(&["majority", "all"]),
        "majority",
        "How many seeds it takes to found a cluster. With `all`, nodes that have lost their data cannot found a second one while the \
         others are down.",
    ),
    setting(
        "cluster.id",
        Kind::Text,
        "",
        "The only cluster that this node may belong to, as `alluvium cluster info` shows it. A new cluster gets this ID, and needs all \
         seeds.",
    ),
    of_node("replica.absence.max.ms"),
    of_node("replica.moves.enable"),
    of_node("replica.moves.disk.max.percent"),
    of_node("leader.replication.throttled.rate"),
    of_node("follower.replication.throttled.rate"),
    of_node("log.check.interval.ms"),
    of_node("log.cleaner.backoff.ms"),
    of_node("log.cleaner.dedupe.buffer.size"),
    of_node("log.cleaner.io.max.bytes.per.second"),
    setting(
        "admin.listen",
        Kind::Text,
        "127.0.0.1:9644",
        "Where /metrics, /livez, /readyz and /healthz are served; empty: nowhere; port 0 takes a free one.",
    ),
    setting(
        "http.listen",
        Kind::Text,
        "127.0.0.1:8082",
        "Where records, queues and the console are served by HTTP; empty: nowhere. A broker with TLS, sign-in or ACLs serves them only if \
         this is set. Unless it is set, a free port is taken where this one is in use or the first listener has port 0.",
    ),
    setting(
        "http.listener.name",
        Kind::Text,
        "",
        "The listener whose TLS and sign-in hold for HTTP, too; empty: the first with sign-in, else with TLS, else the first.",
    ),
    setting(
        "http.allowed.origins",
        Kind::List,
        "",
        "Web pages that may use HTTP from a browser besides the console, such as https://example.com or http://localhost:*.",
    ),
    setting("num.partitions", integer(1, 10_000), "1", "Partitions of a topic created without a number."),
    setting(
        "default.replication.factor",
        integer(1, 32_767),
        "1",
        "Replicas of a topic created without a number; where there are fewer brokers, none is created (error 38). If it is not set, a cluster \
         of several nodes makes three, or one for each node where there are two.",
    ),
    setting(
        "auto.create.topics.enable",
        Kind::Bool,
        "true",
        "Whether a topic that a client asks for comes into being by itself.",
    ),
    setting("delete.topic.enable", Kind::Bool, "true", "Whether topics may be deleted."),
    setting(
        "socket.request.max.bytes",
        integer(1_024, I32_MAX),
        "104857600",
        "Largest request, bytes; a longer one closes the connection.",
    ),
    setting(
        "queued.max.request.bytes",
        integer(16 << 20, i64::MAX),
        "268435456",
        "Memory for the requests and responses of all clients, bytes. Unless it is set, at most a quarter of the cgroup's limit.",
    ),
    setting(
        "fetch.max.bytes",
        integer(1_024, I32_MAX),
        "57671680",
        "Largest fetch response, bytes; the first batch goes out also when larger.",
    ),
    setting(
        "max.incremental.fetch.session.cache.slots",
        integer(0, 1_000_000),
        "1000",
        "Incremental fetch sessions remembered; an evicted client starts over by itself.",
    ),
    setting(
        "socket.send.buffer.bytes",
        integer(-1, I32_MAX),
        "102400",
        "Bytes the system takes of an answer before the client has read; -1: as many as it sees fit. With a buffer of megabytes, a client \
         that reads old records costs twice the processor; one that is far away needs more than 100 KiB.",
    ),
    setting(
        "connections.max.idle.ms",
        integer(1, i64::MAX),
        "600000",
        "A connection without a request for so long is closed, milliseconds.",
    ),
    setting(
        "max.connections",
        integer(1, I32_MAX),
        "2147483647",
        "Connections of clients; more are closed at once. Descriptors bound it as well.",
    ),
    setting(
        "max.connections.per.ip",
        integer(1, I32_MAX),
        "2147483647",
        "Connections of clients from one address.",
    ),
    setting(
        "offsets.topic.num.partitions",
        integer(1, 10_000),
        "50",
        "Partitions of __consumer_offsets; fixed once it exists.",
    ),
    shown("offsets.topic.replication.factor", integer(1, 32_767), "3", "Replicas of __consumer_offsets."),
    setting(
        "offsets.retention.minutes",
        integer(1, I32_MAX),
        "10080",
        "Committed offsets of an empty group are kept so long, minutes.",
    ),
    setting(
        "offsets.retention.check.interval.ms",
        integer(1, i64::MAX),
        "600000",
        "How often expired offsets are looked for, milliseconds.",
    ),
    setting(
        "offset.metadata.max.bytes",
        integer(0, I32_MAX),
        "4096",
        "Longest text committed beside an offset, bytes.",
    ),
    setting(
        "group.initial.rebalance.delay.ms",
        integer(0, I32_MAX),
        "3000",
        "How long the first rebalance of an empty group waits for more members, milliseconds (0 with --ephemeral and in the demo).",
    ),
    setting(
        "group.min.session.timeout.ms",
        integer(1, I32_MAX),
        "6000",
        "Shortest session timeout that a member may ask for, milliseconds.",
    ),
    setting(
        "group.max.session.timeout.ms",
        integer(1, I32_MAX),
        "1800000",
        "Longest session timeout that a member may ask for, milliseconds.",
    ),
    setting("group.max.size", integer(1, I32_MAX), "2147483647", "Most members of a group."),
    setting(
        "group.consumer.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "A member that is silent for so many milliseconds is removed.",
    ),
    setting("group.consumer.min.session.timeout.ms", integer(1, I32_MAX), "45000", LOWEST),
    setting("group.consumer.max.session.timeout.ms", integer(1, I32_MAX), "60000", HIGHEST),
    setting(
        "group.consumer.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "Milliseconds between the heartbeats of a member.",
    ),
    setting("group.consumer.min.heartbeat.interval.ms", integer(1, I32_MAX), "5000", LOWEST),
    setting("group.consumer.max.heartbeat.interval.ms", integer(1, I32_MAX), "15000", HIGHEST),
    setting(
        "group.consumer.assignment.interval.ms",
        integer(0, I32_MAX),
        "1000",
        "Fewest milliseconds between two assignments.",
    ),
    setting("group.consumer.min.assignment.interval.ms", integer(0, I32_MAX), "0", LOWEST),
    setting("group.consumer.max.assignment.interval.ms", integer(0, I32_MAX), "15000", HIGHEST),
    setting(
        "group.share.session.timeout.ms",
        integer(1, I32_MAX),
        "45000",
        "A member that is silent for so many milliseconds is removed.",
    ),
    setting("group.share.min.session.timeout.ms", integer(1, I32_MAX), "45000", LOWEST),
    setting("group.share.max.session.timeout.ms", integer(1, I32_MAX), "60000", HIGHEST),
    setting(
        "group.share.heartbeat.interval.ms",
        integer(1, I32_MAX),
        "5000",
        "Milliseconds between the heartbeats of a member.",
    ),
    setting("group.share.min.heartbeat.interval.ms", integer(1, I32_MAX), "5000", LOWEST),
    setting("group.share.max.heartbeat.interval.ms", integer(1, I32_MAX), "15000", HIGHEST),
    setting(
        "group.share.assignment.interval.ms",
        integer(0, I32_MAX),
        "1000",
        "Fewest milliseconds between two assignments.",
    ),
    setting("group.share.min.assignment.interval.ms", integer(0, I32_MAX), "0", LOWEST),
    setting("group.share.max.assignment.interval.ms", integer(0, I32_MAX), "15000", HIGHEST),
    setting(
        "group.share.record.lock.duration.ms",
        integer(1, I32_MAX),
        "30000",
        "For how many milliseconds a reader has a record.",
    ),
    setting("group.share.min.record.lock.duration.ms", integer(1, I32_MAX), "15000", LOWEST),
    setting("group.share.max.record.lock.duration.ms", integer(1, I32_MAX), "60000", HIGHEST),
    setting("group.share.delivery.count.limit", integer(1, 1_000), "5", "Most deliveries of a record."),
    setting("group.share.min.delivery.count.limit", integer(1, 1_000), "2", LOWEST),
    setting("group.share.max.delivery.count.limit", integer(1, 1_000), "10", HIGHEST),
    setting(
        "group.share.partition.max.record.locks",
        integer(1, I32_MAX),
        "2000",
        "Most records of a partition that readers have at a time.",
    ),
    setting("group.share.min.partition.max.record.locks", integer(1, I32_MAX), "100", LOWEST),
    setting("group.share.max.partition.max.record.locks", integer(1, I32_MAX), "4000", HIGHEST),
    setting(
        "group.consumer.max.size",
        integer(1, I32_MAX),
        "2147483647",
        "Most members of a group with group.protocol=consumer.",
    ),
    setting(
        "group.consumer.migration.policy",
        Kind::Text,
        "bidirectional",
        "Whether a group changes its protocol while it has members: bidirectional, upgrade, downgrade or disabled.",
    ),
    setting("group.share.max.size", integer(1, I32_MAX), "200", "Most members of a share group."),
    setting(
        "group.share.max.share.sessions",
        integer(1, I32_MAX),
        "2000",
        "Most members of share groups that read from this broker.",
    ),
    setting(
        "transaction.state.log.num.partitions",
        integer(1, 10_000),
        "50",
        "Partitions of __transaction_state; fixed once it exists.",
    ),
    setting(
        "transaction.max.timeout.ms",
        integer(1, I32_MAX),
        "900000",
        "Longest time that a producer may ask for its transactions, milliseconds.",
    ),
    setting(
        "transactional.id.expiration.ms",
        integer(1, I32_MAX),
        "604800000",
        "A transactional id that nobody used for so long is forgotten, milliseconds.",
    ),
    setting(
        "producer.id.expiration.ms",
        integer(1, I32_MAX),
        "86400000",
        "An idempotent producer that wrote nothing for so long is forgotten, milliseconds.",
    ),
    shown(
        "replica.lag.time.max.ms",
        integer(1, i64::MAX),
        "30000",
        "A replica that is behind for longer leaves the in-sync replicas, milliseconds.",
    ),
    setting(
        "log.retention.check.interval.ms",
        integer(1, i64::MAX),
        "300000",
        "How often segments past their retention are looked for, milliseconds.",
    ),
    setting(
        "log.retention.hours",
        integer(-1, I32_MAX),
        "168",
        "Hours that records are kept where neither minutes nor milliseconds say otherwise; -1: for ever.",
    ),
    setting(
        "log.retention.minutes",
        integer(-1, I32_MAX),
        "",
        "Minutes that records are kept; beats log.retention.hours.",
    ),
    unset(topic_default("log.retention.ms")),
    topic_default("log.retention.bytes"),
    topic_default("log.segment.bytes"),
    setting(
        "log.roll.hours",
        integer(1, I32_MAX),
        "168",
        "Hours after which a segment is closed, unless log.roll.ms says otherwise.",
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
    setting(
        "metrics.partition.level",
        Kind::OneOf(&["auto", "all", "leaders", "off"]),
        "auto",
        "Which partitions have series of their own in /metrics, eight each and two for each group that reads it: as many as \
         metrics.partition.series.max lets, all that are held here, those led here (today the same), or none. Sums by topic and by \
         group are always there.",
    ),
    setting(
        "metrics.partition.series.max",
        integer(0, I32_MAX),
        "50000",
        "Most series of partitions in /metrics where metrics.partition.level is auto. Groups come first, then topics by name, each with \
         all of its partitions or none; alluvium_metrics_series_left_out counts what is missing.",
    ),
    setting(
        "log.level",
        Kind::Text,
        "info",
        "What is logged: error, warn, info, or a filter such as `info,alluvium::connection=warn`. Builds for release have no debug and trace.",
    ),
    setting("log.format", Kind::OneOf(&["text", "json"]), "text", "How log lines look on stderr."),
];

/// A setting of the commands that talk to brokers, in the order of precedence of those of the server: a flag of its
/// name, `-X name=value`, a variable, the table `[client]` of a file, default.
#[derive(Debug)]
pub struct ClientSetting {
    /// Its name.
    pub name: &'static str,
    /// What Kafka or librdkafka calls it; taken as well.
    pub alias: &'static str,
    /// The default as one would write it.
    pub default: &'static str,
    /// What it does.
    pub meaning: &'static str,
    /// Its variable.
    pub variable: &'static str,
    /// Another variable that means the same.
    pub variable_alias: Option<&'static str>,
}

/// `brokers`.
pub const BROKERS: ClientSetting = ClientSetting {
    name: "brokers",
    alias: "bootstrap.servers",
    default: "127.0.0.1:9092",
    meaning: "Brokers to begin with, HOST:PORT separated by commas.",
    variable: "ALLUVIUM_BROKERS",
    variable_alias: Some("ALLUVIUM_BOOTSTRAP_SERVER"),
};
/// `output`.
pub const OUTPUT: ClientSetting = ClientSetting {
    name: "output",
    alias: "output",
    default: "table",
    meaning: "How results are printed: table, wide, json, jsonl, csv or name.",
    variable: "ALLUVIUM_OUTPUT",
    variable_alias: None,
};
/// `color`.
pub const COLOR: ClientSetting = ClientSetting {
    name: "color",
    alias: "color",
    default: "auto",
    meaning: "When to use colour: auto, always or never.",
    variable: "ALLUVIUM_COLOR",
    variable_alias: None,
};
/// `timeout`.
pub const TIMEOUT: ClientSetting = ClientSetting {
    name: "timeout",
    alias: "request.timeout.ms",
    default: "4s",
    meaning: "How long a broker may take to answer, such as 500ms or 10s.",
    variable: "ALLUVIUM_TIMEOUT",
    variable_alias: None,
};
/// `client-id`.
pub const CLIENT_ID: ClientSetting = ClientSetting {
    name: "client-id",
    alias: "client.id",
    default: "alluvium-cli",
    meaning: "The client id that brokers see.",
    variable: "ALLUVIUM_CLIENT_ID",
    variable_alias: None,
};
/// `security`.
pub const SECURITY: ClientSetting = ClientSetting {
    name: "security",
    alias: "security.protocol",
    default: "",
    meaning: "How to speak to brokers: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL; empty: as the settings below imply.",
    variable: "ALLUVIUM_SECURITY",
    variable_alias: None,
};
/// `ca`.
pub const CA: ClientSetting = ClientSetting {
    name: "ca",
    alias: "ssl.truststore.location",
    default: "",
    meaning: "PEM files with the certificates of those who may issue a broker's certificate; empty: those that this machine trusts.",
    variable: "ALLUVIUM_CA",
    variable_alias: None,
};
/// `certificate`.
pub const CERTIFICATE: ClientSetting = ClientSetting {
    name: "certificate",
    alias: "ssl.keystore.location",
    default: "",
    meaning: "PEM files with a private key and its certificate, for brokers that want to see one.",
    variable: "ALLUVIUM_CERTIFICATE",
    variable_alias: None,
};
/// `user`.
pub const USER: ClientSetting = ClientSetting {
    name: "user",
    alias: "sasl.username",
    default: "",
    meaning: "The user who signs in.",
    variable: "ALLUVIUM_SASL_USER",
    variable_alias: None,
};
/// `password`.
pub const PASSWORD: ClientSetting = ClientSetting {
    name: "password",
    alias: "sasl.password",
    default: "",
    meaning: "That user's password.",
    variable: "ALLUVIUM_SASL_PASSWORD",
    variable_alias: None,
};
/// `token`.
pub const TOKEN: ClientSetting = ClientSetting {
    name: "token",
    alias: "sasl.token",
    default: "",
    meaning: "A JWT to sign in with instead.",
    variable: "ALLUVIUM_SASL_TOKEN",
    variable_alias: None,
};
/// `mechanism`.
pub const MECHANISM: ClientSetting = ClientSetting {
    name: "mechanism",
    alias: "sasl.mechanism",
    default: "",
    meaning: "How to sign in; empty: SCRAM-SHA-256, or OAUTHBEARER with a token.",
    variable: "ALLUVIUM_SASL_MECHANISM",
    variable_alias: None,
};
/// All of them.
pub const CLIENT_SETTINGS: [&ClientSetting; 12] = [
    &BROKERS,
    &OUTPUT,
    &COLOR,
    &TIMEOUT,
    &CLIENT_ID,
    &SECURITY,
    &CA,
    &CERTIFICATE,
    &USER,
    &PASSWORD,
    &TOKEN,
    &MECHANISM,
];
