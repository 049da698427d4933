//! `alluvium cluster compare`: checks that a mirror has copied everything.
//!
//! Offsets and counts prove nothing: a mirror drops transaction markers and may repeat records, and each cluster deletes and
//! compacts on its own. So this reads both copies of each partition.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    connection::succeeded,
    consumer::{FetchOptions, Fetcher, TIMEOUT},
    failure::{Exit, Failure},
};
use alluvium_formats::records::json::ConsumedRecord;
use clap::Args;
use futures_util::future::join_all;
use replication::metadata::Configs;
use serde_json::json;

use super::definitions::{all_topics, check_all_visible};
use crate::{
    Context,
    commands::topic::{matches_pattern, resolve_topics},
    connection::settings::{GlobalArgs, Layer, Settings},
    terminal::{
        error::CommandError,
        notice::note,
        output::{Column, Progress, Report},
    },
};

const CONCURRENT_PARTITIONS: usize = 8;
/// MirrorMaker's own topics, which differ between the clusters.
const MIRROR_TOPICS: [&str; 3] = ["mm2-*.internal", "*.checkpoints.internal", "heartbeats"];

#[derive(Args)]
pub(crate) struct CompareArgs {
    /// Topics, or patterns such as 'orders.*' [default: all but the internal ones and MirrorMaker's]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// The bootstrap brokers of the cluster that is being copied
    #[arg(long, value_name = "HOST:PORT,..")]
    source: String,
    /// A client.properties, or a TOML file with a client table, with the source's TLS and SASL settings [default: none are used]
    #[arg(long, value_name = "FILE")]
    source_config: Option<PathBuf>,
    /// Check only the last N offsets of each source partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    last: Option<i64>,
}

struct Comparison {
    source: Arc<Client>,
    target: Arc<Client>,
    last: Option<i64>,
    now_ms: i64,
}

/// How the two copies of a topic may differ.
struct Tolerance {
    is_compacted: bool,
    keeps_timestamps: bool,
    /// The source is about to delete the records before this time.
    expiry_ms: i64,
}

fn missing(item: &str, message: String) -> Failure {
    Failure::local(Exit::Unhealthy, "MISSING", item, message)
}

/// The source must not get the credentials of this cluster, so it takes no variable or profile.
fn source_settings(context: &Context, arguments: &CompareArgs) -> Result<Settings, Failure> {
    let flags = GlobalArgs {
        brokers: Some(arguments.source.clone()),
        timeout: Some(context.settings.timeout_ms.to_string()),
        ..Default::default()
    };
    let mut layers = vec![Layer::of_flags(&flags)?];
    let mut warnings = Vec::new();
    if let Some(path) = &arguments.source_config {
        layers.push(Layer::of_toml_or_properties(path, &mut warnings)?);
    }

    let settings = Settings::of(&layers)?;
    for warning in warnings.iter().chain(&settings.warnings) {
        context.terminal.warn(warning);
    }
    Ok(settings)
}

pub(super) async fn run(context: &Context, arguments: &CompareArgs) -> Result<Exit, CommandError> {
    let source = Client::connect(&source_settings(context, arguments)?).await?;
    let target = Client::connect(&context.settings).await?;
    if source.metadata(Some(&[])).await?.cluster_id == target.metadata(Some(&[])).await?.cluster_id {
        return Err(Failure::usage("--source", "--source and --brokers have the same cluster ID").into());
    }
    let (mut topics, mut failures) = resolve_topics(&source, &arguments.topics).await?;
    if arguments.topics.is_empty() {
        let all = all_topics(&source).await?;
        failures.extend(check_all_visible(&source, &all).await.err());
        for name in all.into_keys() {
            if MIRROR_TOPICS.iter().any(|pattern| matches_pattern(pattern, &name)) {
                note(format!("topic '{name}' is taken for MirrorMaker's own; name it to compare it"));
            } else {
                topics.push(name.into());
            }
        }
    }
    let comparison = Comparison { source, target, last: arguments.last, now_ms: context.clock.now_ms() };
    let columns = [
        Column::left("NAME", "name"),
        Column::left("KIND", "kind"),
        Column::right("CHECKED", "checked"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster compare", &columns);
    let mut add = |name: &str, kind: &str, checked: Result<usize, Failure>| {
        let result = match &checked {
            Ok(_) => "complete",
            Err(failure) if failure.exit() == Exit::Unhealthy => "incomplete",
            Err(_) => "unknown",
        };
        report.row(json!({"name": name, "kind": kind, "checked": checked.as_ref().ok(), "result": result}));
        failures.extend(checked.err());
    };
    let progress = Progress::start("{spinner} {human_pos} topics, {elapsed}");
    for (done, topic) in (1..).zip(&topics) {
        add(topic, "topic", comparison.topic(topic).await);
        progress.at(done);
    }
    let (groups, unlisted) = comparison.source.groups().await?;
    for (group, (_, listed)) in &groups {
        match comparison.group(group, *listed.protocol_type == *"share", &topics).await {
            Ok(0) => {}
            checked => add(group, "group", checked),
        }
    }
    drop(progress);
    for failure in failures.into_iter().chain(unlisted) {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

async fn settings_of(client: &Client, topic: &Arc<str>) -> Result<Configs, Failure> {
    let result = client.settings_of(std::slice::from_ref(topic)).await?.pop().unwrap_or_default();
    succeeded(result.error_code, &format!("topic '{topic}'"), result.error_message.as_deref())?;
    Ok(result
        .configs
        .iter()
        .filter_map(|it| Some((it.name.to_string(), it.value.as_deref()?.to_owned())))
        .collect())
}

impl Comparison {
    /// Returns the number of records that were checked.
    async fn topic(&self, name: &Arc<str>) -> Result<usize, Failure> {
        let partitions = self.source.partitions(std::slice::from_ref(name)).await?;
        let copies = match self.target.partitions(std::slice::from_ref(name)).await {
            Err(failure) if failure.exit() == Exit::NotFound => {
                return Err(missing(name, format!("topic '{name}' is missing")));
            }
            copies => copies?.len(),
        };
        if copies != partitions.len() {
            return Err(missing(
                name,
                format!(
                    "the partition count of topic '{name}' is {copies}, and {} at the source",
                    partitions.len()
                ),
            ));
        }
        let original = settings_of(&self.source, name).await?;
        let has_policy = |policy| original.get("cleanup.policy").is_some_and(|it| it.contains(policy));
        let retention = original.get("retention.ms").and_then(|it| it.parse::<i64>().ok());
        let tolerance = Tolerance {
            is_compacted: has_policy("compact"),
            keeps_timestamps: settings_of(&self.target, name)
                .await?
                .get("message.timestamp.type")
                .is_none_or(|it| it == "CreateTime"),
            expiry_ms: retention
                .filter(|it| *it >= 0 && has_policy("delete"))
                .map_or(0, |it| self.now_ms - it),
        };
        let sources = self.source.watermarks(&partitions).await?;
        let targets = self.target.watermarks(&partitions).await?;
        let mut checked = 0;
        for some in partitions.chunks(CONCURRENT_PARTITIONS) {
            for result in
                join_all(some.iter().map(|it| self.partition(it, sources[it], targets[it], &tolerance))).await
            {
                checked += result?;
            }
        }
        let now = self.source.watermarks(&partitions).await?;
        match sources.iter().find(|(partition, (_, end))| now[*partition].1 != *end) {
            Some((partition, _)) => {
                Err(missing(name, format!("{partition} is still being written at the source")))
            }
            None => Ok(checked),
        }
    }

    async fn partition(
        &self,
        partition: &TopicPartition,
        (start, end): (i64, i64),
        (mut copy_start, copy_end): (i64, i64),
        tolerance: &Tolerance,
    ) -> Result<usize, Failure> {
        let mut originals =
            Reader::new(&self.source, partition, self.last.map_or(start, |it| start.max(end - it)), end);
        let mut next = originals.next().await?;
        while copy_start > 0
            && next.as_ref().is_some_and(|it| (0..tolerance.expiry_ms).contains(&it.timestamp))
        {
            next = originals.next().await?;
        }
        let Some(first) = &next else { return Ok(0) };
        if tolerance.keeps_timestamps && !tolerance.is_compacted && first.timestamp >= 0 {
            let found = self.target.list_offsets(&[(partition.clone(), first.timestamp)]).await?;
            copy_start = found.into_values().fold(copy_start, i64::max);
        }
        let mut copies = Reader::new(&self.target, partition, copy_start, copy_end);
        let lacks = |offset| {
            missing(
                &partition.topic,
                format!("{partition}: the source's record at offset {offset} is missing"),
            )
        };
        let hasher = RandomState::new();
        let digest = |it: &ConsumedRecord| {
            hasher.hash_one((
                &it.key,
                &it.value,
                &it.headers,
                tolerance.keeps_timestamps.then_some(it.timestamp),
            ))
        };
        // For each key of a compacted topic: the last offset, its digest, and whether the copy agrees.
        let mut latest = HashMap::new();
        let mut checked = 0;
        while let Some(record) = next {
            let wanted = digest(&record);
            if tolerance.is_compacted {
                // Compaction also removes tombstones.
                latest.insert(hasher.hash_one(&record.key), (record.offset, wanted, record.value.is_none()));
            } else {
                while digest(&copies.next().await?.ok_or_else(|| lacks(record.offset))?) != wanted {}
            }
            checked += 1;
            next = originals.next().await?;
        }
        while tolerance.is_compacted
            && let Some(copy) = copies.next().await?
        {
            if let Some((_, wanted, agrees)) = latest.get_mut(&hasher.hash_one(&copy.key)) {
                *agrees = digest(&copy) == *wanted;
            }
        }
        latest.values().filter(|it| !it.2).map(|it| it.0).min().map_or(Ok(checked), |it| Err(lacks(it)))
    }

    /// Returns the number of offsets. Without one, a consumer may start at the end and skip records.
    async fn group(&self, name: &str, is_shared: bool, topics: &[Arc<str>]) -> Result<usize, Failure> {
        let mut wanted = positions(&self.source, name, is_shared).await?;
        wanted.retain(|it| topics.contains(&it.topic));
        if wanted.is_empty() {
            return Ok(0);
        }
        let copied = positions(&self.target, name, is_shared).await?;
        match wanted.iter().find(|it| copied.binary_search(it).is_err()) {
            Some(partition) => {
                let seek = if is_shared {
                    format!("queue seek {name}")
                } else {
                    format!("group seek {name} --topics")
                };
                let failure = missing(name, format!("group '{name}' has no offset for {partition}"));
                Err(failure.hint(format!(
                    "if it has finished the topic: alluvium {seek} {} --to end",
                    partition.topic
                )))
            }
            None => Ok(wanted.len()),
        }
    }
}

/// The partitions in which a group has an offset, sorted.
async fn positions(client: &Client, group: &str, is_shared: bool) -> Result<Vec<TopicPartition>, Failure> {
    let found = if is_shared {
        client.share_group_offsets(group, false).await.map(|offsets| offsets.into_keys().collect())
    } else {
        client.committed(group).await.map(|offsets| offsets.into_keys().collect())
    };
    found.or_else(|it| if it.exit() == Exit::NotFound { Ok(Vec::new()) } else { Err(it) })
}

/// Reads the committed records of a partition up to an offset.
struct Reader<'a> {
    partition: &'a TopicPartition,
    /// `None` at the end.
    fetcher: Option<Fetcher>,
    records: std::vec::IntoIter<ConsumedRecord>,
    end: i64,
}

impl<'a> Reader<'a> {
    fn new(client: &Arc<Client>, partition: &'a TopicPartition, start: i64, end: i64) -> Self {
        let options =
            FetchOptions { read_committed: true, max_wait: Duration::from_millis(50), ..Default::default() };
        let fetcher = (start < end).then(|| {
            Fetcher::start(Arc::clone(client), BTreeMap::from([(partition.clone(), start)]), options)
        });
        Self { partition, fetcher, records: Default::default(), end }
    }

    async fn next(&mut self) -> Result<Option<ConsumedRecord>, Failure> {
        while self.records.as_slice().is_empty()
            && let Some(fetcher) = &mut self.fetcher
        {
            let Ok(Some(fetched)) = tokio::time::timeout(TIMEOUT, fetcher.next()).await else {
                let message = format!("{} cannot be read to its end", self.partition);
                let failure = Failure::local(Exit::Unreachable, "TIMED_OUT", &*self.partition.topic, message);
                return Err(failure.hint("is a transaction open? alluvium transaction list"));
            };
            let fetched = fetched?;
            self.fetcher.take_if(|_| fetched.next_offset >= self.end);
            self.records = fetched.records.into_iter();
        }
        Ok(self.records.next().filter(|it| it.offset < self.end))
    }
}
