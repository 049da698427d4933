//! Measures how much of each resource one node uses, and how fast its disk fills.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::pools::Pool,
    rpc::{self, Call, CallId},
    tasks::blocking::run_cancellable,
};
use replication::metadata::STANDARD_REPLICATION_FACTOR;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// A day's worth.
const MAX_SAMPLES: usize = 24 * 60;
/// CPU use is that of the busiest of this many intervals.
const CPU_INTERVALS: usize = 60;
/// Fewer samples say little about the growth of the disk.
const MIN_DISK_SAMPLES: usize = 10;
const DAY_SECONDS: f64 = 86_400.0;

/// The pools that clients fill. The others are caches, which are meant to be full.
const CLIENT_POOLS: [Pool; 10] = [
    Pool::Requests,
    Pool::Connections,
    Pool::Coordinators,
    Pool::Producers,
    Pool::Queues,
    Pool::MqttSubscriptions,
    Pool::MqttShared,
    Pool::MqttRetained,
    Pool::MqttSessions,
    Pool::Schemas,
];

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Samples::default());
    rpc::register::<MeasureLoad>(broker);
    broker.add_task("load samples", take_samples);
}

/// The oldest first.
#[derive(Default)]
struct Samples(Mutex<VecDeque<Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_seconds: f64,
    /// The sum for all workers.
    busy_seconds: f64,
    disk_bytes: Option<u64>,
}

impl Sample {
    /// May wait for the disk.
    fn take(broker: &Broker) -> Self {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let workers = broker.node().workers().iter();
        let busy: Duration =
            workers.map(|worker| worker.thread().metrics().worker_total_busy_duration(0)).sum();
        Self {
            at: Instant::now(),
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            busy_seconds: busy.as_secs_f64(),
            disk_bytes: broker.node().disk_space().ok().map(|space| space.used_bytes),
        }
    }
}

async fn take_samples(broker: Weak<Broker>) {
    while let Some(broker) = broker.upgrade() {
        run_cancellable(move || {
            let sample = Sample::take(&broker);
            let mut samples = lock(&broker.state::<Samples>().0);
            if samples.len() == MAX_SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample);
        })
        .await;
        sleep(SAMPLE_INTERVAL).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Resource {
    Cpu,
    Memory,
    Disk,
    Replicas,
}

/// The use of one limited thing.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Gauge {
    pub(super) resource: Resource,
    /// Tells apart the gauges of one resource.
    pub(super) part: String,
    pub(super) used: f64,
    pub(super) limit: f64,
    /// What the other nodes take over if this one is lost. The key is the number of nodes that must remain for that: a
    /// replica of a partition with three replicas is rebuilt only if three nodes remain.
    pub(super) passed_on: BTreeMap<usize, f64>,
}

impl Gauge {
    /// For a load that follows the clients to any other node.
    pub(super) fn of_clients(resource: Resource, part: &str, used: f64, limit: f64) -> Self {
        Self { resource, part: part.to_owned(), used, limit, passed_on: BTreeMap::from([(1, used)]) }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Load {
    pub(super) gauges: Vec<Gauge>,
    /// `None` until the node has run for long enough.
    pub(super) disk_bytes_per_day: Option<f64>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureLoad;

impl Call for MeasureLoad {
    type Response = Load;
    const ID: CallId = CallId::Plain(209);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Load, ServiceError> {
        let broker = Arc::clone(broker);
        Ok(run_cancellable(move || measure(&broker)).await.ok_or(ErrorCode::BrokerNotAvailable)?)
    }
}

fn measure(broker: &Broker) -> Load {
    let mut samples: Vec<Sample> = lock(&broker.state::<Samples>().0).iter().copied().collect();
    // The new sample replaces the latest, because a very short interval between them would show a single burst.
    if samples.len() > 1 {
        samples.pop();
    }
    samples.push(Sample::take(broker));

    let mut gauges = Vec::new();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = broker.node().workers().len();
    let cpu = busiest(&samples, |sample| sample.cpu_seconds);
    gauges.extend(cpu.map(|used| Gauge::of_clients(Resource::Cpu, "cores", used, cores as f64)));
    let busy = busiest(&samples, |sample| sample.busy_seconds);
    gauges.extend(busy.map(|used| Gauge::of_clients(Resource::Cpu, "worker threads", used, workers as f64)));

    for (pool, used) in broker.memory_usage().filter(|(pool, _)| CLIENT_POOLS.contains(pool)) {
        let limit = super::memory::limit(broker, pool);
        let mut gauge =
            Gauge::of_clients(Resource::Memory, &format!("pool {}", pool.name()), used as f64, limit as f64);
        // Each node has a whole copy of these.
        if matches!(pool, Pool::Schemas | Pool::MqttRetained) {
            gauge.passed_on.clear();
        }
        gauges.push(gauge);
    }

    gauges.extend(storage(broker));
    Load { gauges, disk_bytes_per_day: disk_growth(&samples) }
}

/// The highest rate of `counter` in a recent interval.
fn busiest(samples: &[Sample], counter: fn(&Sample) -> f64) -> Option<f64> {
    let rate =
        |pair: &[Sample]| (counter(&pair[1]) - counter(&pair[0])) / (pair[1].at - pair[0].at).as_secs_f64();
    samples.windows(2).rev().take(CPU_INTERVALS).map(rate).filter(|rate| rate.is_finite()).reduce(f64::max)
}

/// The gauges of replicas and of the disk. A lost replica is rebuilt only if its partition keeps a majority, and another
/// node has none of it. So only partitions with at least the standard replication factor count as `passed_on`.
fn storage(broker: &Broker) -> Vec<Gauge> {
    let mut bytes = BTreeMap::new();
    let mut replicas = BTreeMap::new();
    let partitions = broker.node().partitions();
    for (topic, index, partition) in &partitions {
        let replication_factor = topic.wanted(*index).count();
        if replication_factor >= STANDARD_REPLICATION_FACTOR {
            *bytes.entry(replication_factor).or_default() += partition.size() as f64;
            *replicas.entry(replication_factor).or_default() += 1.0;
        }
    }

    let gauge = |resource, used: u64, limit: u64, passed_on| Gauge {
        resource,
        part: String::new(),
        used: used as f64,
        limit: limit as f64,
        passed_on,
    };
    let mut gauges =
        vec![gauge(Resource::Replicas, partitions.len() as u64, broker.limits.partitions(), replicas)];
    if let Ok(space) = broker.node().disk_space() {
        let usable = space.used_bytes + space.free_bytes.saturating_sub(space.reserve_bytes);
        gauges.push(gauge(Resource::Disk, space.used_bytes, usable, bytes));
    }
    gauges
}

/// The slope of a least-squares line, which the steps of retention disturb less than the difference of two samples.
fn disk_growth(samples: &[Sample]) -> Option<f64> {
    let first = samples.first()?.at;
    let point =
        |sample: &Sample| Some(((sample.at - first).as_secs_f64() / DAY_SECONDS, sample.disk_bytes? as f64));
    let points: Vec<(f64, f64)> = samples.iter().filter_map(point).collect();
    if points.len() < MIN_DISK_SAMPLES {
        return None;
    }

    let mean_day = points.iter().map(|(day, _)| day).sum::<f64>() / points.len() as f64;
    // Subtracting any constant from the bytes gives the same slope. This one keeps the products small.
    let (_, first_bytes) = points[0];
    let covariance: f64 = points.iter().map(|(day, bytes)| (day - mean_day) * (bytes - first_bytes)).sum();
    let variance: f64 = points.iter().map(|(day, _)| (day - mean_day).powi(2)).sum();
    Some(covariance / variance)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(minutes: u32, disk_bytes: fn(u64) -> u64) -> Vec<Sample> {
        let first = Instant::now();
        let sample = |minute| Sample {
            at: first + SAMPLE_INTERVAL * minute,
            cpu_seconds: if minute < 5 { 0.0 } else { 90.0 },
            busy_seconds: 0.0,
            disk_bytes: Some(disk_bytes(minute.into())),
        };
        (0..minutes).map(sample).collect()
    }

    #[test]
    fn growth_is_unknown_at_first_and_ignores_the_steps_of_retention() {
        assert_eq!(disk_growth(&samples(9, |minute| minute)), None);
        assert_eq!(disk_growth(&samples(10, |minute| 1000 * minute)).map(f64::round), Some(1_440_000.0));
        assert_eq!(disk_growth(&samples(600, |_| 1 << 40)), Some(0.0));
        assert!(disk_growth(&samples(1440, |minute| 1000 * (minute % 10))).unwrap().abs() < 100.0);
    }

    #[test]
    fn cpu_use_is_that_of_the_busiest_minute_of_the_last_hour() {
        let cpu = |minutes| busiest(&samples(minutes, |_| 0), |sample| sample.cpu_seconds);
        assert_eq!([cpu(1), cpu(30), cpu(90)], [None, Some(1.5), Some(0.0)]);
    }
}
