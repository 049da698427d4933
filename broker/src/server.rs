//! Starting, running and stopping a broker.
//!
//! ```text
//! thread "main"            runtime for accepting clients, the control loops and the metadata Raft group
//! threads "worker-N"       runtimes for client connections, partitions and their replication (`node.threads`)
//! thread "heartbeat"       runtime for heartbeats and votes between nodes, in a cluster
//! thread "admin"           runtime for metrics, signals, clock correction and housekeeping
//! thread "mirror"          runtime for the connections to the sources of mirrors
//! threads "http-N"         runtimes for the HTTP API and gRPC, if enabled
//! threads "auth-N"         runtimes for TLS and SASL handshakes, if a listener uses them
//! threads "bucket"         runtime for the requests of tiered storage, from its first use
//! other threads            the flusher in `replication`; Tokio's blocking pool for disk reads
//! ```
//! Startup order: raise the OS limits, bind the listeners (so that a port conflict is reported before a long
//! recovery), serve the admin port, recover the node, accept clients, print the ready line. Shutdown order:
//! transfer leadership while clients are still connected to learn of it, finish in-flight requests, then write a
//! checkpoint.

mod acceptors;
mod embedded;
mod fault_switch;
mod first_user;
mod guards;
mod guests;
mod housekeeping;
mod log_lines;
#[cfg(target_os = "linux")]
mod memory;
mod ports;
mod repeats;
mod threads;

use std::{io::Write as _, path::Path, sync::Arc, time::Duration};

use alluvium_config::{Config, Origin, loggers::Loggers};
use alluvium_http::admin::Admin;
use alluvium_kafka::{KafkaBroker, api};
pub use alluvium_service::launch::{Addresses, ServerOptions};
use alluvium_service::{
    broker::{Broker, node_options},
    clock::Clock,
    launch::{Ephemeral, Program, Sockets},
    limits::Limits,
    metrics::{self, Metrics},
    operations::{
        monitoring::{operator::Operator, restart, shutdown},
        tier::FinalFlush,
    },
    startup::{bucket_choice, check_secure_is_not_omitted, start_checks, state_settings, tier_options},
    stopping::Stopping,
};
use anyhow::Context as _;
use log_store::{disk::Disk, sys};
use replication::{
    Node, NodeOptions, ReplicationError,
    workers::{Worker, follow_load},
};
use serde_json::json;
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
};
use tracing_subscriber::{layer::SubscriberExt as _, util::SubscriberInitExt as _};

pub use self::embedded::Embedded;
use self::{
    acceptors::Acceptors,
    guards::{PortSecurity, warn_about_open_ports},
    housekeeping::start_housekeeping,
    ports::{OptionalPorts, Ports, Urls},
    threads::{BLOCKING_THREADS, Balancer, DISK_TIMEOUT, READER_NICE, RuntimeThread, reader_runtime},
};

/// How long shutdown waits for connections to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The write-ahead log file size of an ephemeral server.
const EPHEMERAL_WAL_FILE_BYTES: u64 = 4 << 20;
/// The memory budget for each HTTP thread, which decompresses records and builds responses before it can charge them.
/// There is at most one such thread for two workers, so that HTTP leaves cores to Kafka clients.
const HTTP_THREAD_BYTES: usize = 64 << 20;
/// How long startup may continue after a shutdown signal. A cluster node could otherwise wait for its peers forever.
const START_AFTER_STOP: Duration = Duration::from_secs(2);
/// Niceness of the password-checking threads. They get the lowest priority, because unauthenticated clients can keep
/// them busy.
const PASSWORD_NICE: i32 = 19;

/// Runs a server until SIGTERM, SIGINT or SIGHUP stops it.
///
/// # Errors
/// The server failed to start.
pub fn run(options: ServerOptions) -> anyhow::Result<()> {
    run_on(None, options)
}

/// The functions with which the command line runs a server.
pub(crate) const FOR_COMMANDS: alluvium_local::Server = alluvium_local::Server {
    run: |sockets, options, switch| {
        if let Some(file) = switch {
            fault_switch::FILE.get_or_init(|| file);
        }
        if sockets.is_none() && !options.ephemeral {
            Program::allow_restart();
        }
        run_on(sockets, options)
    },
    run_until: |sockets, options, stop, ready| {
        run_on_until(Some(sockets), options, Some(stop), Box::new(|addresses, _| ready(addresses)))
    },
};

/// Like `run`, but uses the pre-bound sockets in `given`, if any.
fn run_on(given: Option<Arc<Sockets>>, mut options: ServerOptions) -> anyhow::Result<()> {
    sys::keep_free_memory();
    log_to_stderr(&options.config)?;
    for warning in &options.config.warnings {
        tracing::warn!("{warning}");
    }
    loop {
        let error = match run_on_until(given.clone(), options.clone(), None, Box::new(|_, _| {})) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };

        match error.downcast_ref() {
            Some(ReplicationError::Suspect(_)) => {
                tracing::warn!("restarting this node to rejoin its cluster")
            }
            Some(ReplicationError::OtherBucket) => {
                tracing::info!("restarting this node with the cluster's bucket")
            }
            _ if error.is::<RestartRequested>() => {
                let failure = Program::restartable().map(Program::execute);
                return Err(
                    failure.map_or(error, |failure| anyhow::Error::new(failure).context(RestartRequested))
                );
            }
            _ if error.is::<ClusterIsSecure>() => {
                tracing::info!("restarting this node with the setting secure, which the cluster has");
                let secured = options.config.change(&[("secure", true.to_string())], &Origin::Cluster);
                options.config = secured.context(ClusterIsSecure)?;
            }
            _ => return Err(error),
        }
    }
}

/// Ends a server whose process is to execute its command line again.
#[derive(Debug)]
struct RestartRequested;

impl std::fmt::Display for RestartRequested {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("could not execute the installed binary")
    }
}

/// Ends the start of a node that lacks the setting `secure`, in a cluster whose other nodes have it.
#[derive(Debug)]
struct ClusterIsSecure;

impl std::fmt::Display for ClusterIsSecure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("this cluster was started with --secure")
    }
}

/// Runs a server until `stop` completes. If `stop` is `None`, runs until a signal arrives. Calls `ready` once clients
/// are being served. This function is meant for embedded brokers, so it does not set up logging.
///
/// # Errors
/// The server failed to start.
pub fn run_until(
    options: ServerOptions,
    stop: Option<tokio::sync::oneshot::Receiver<()>>,
    ready: impl FnOnce(&Addresses),
) -> anyhow::Result<()> {
    run_on_until(None, options, stop, Box::new(|addresses, _| ready(addresses)))
}

/// Receives a server's addresses, and the URLs of its AMQP and MQTT ports.
type Ready<'a> = Box<dyn FnOnce(&Addresses, [Option<String>; 2]) + 'a>;

/// Like `run_until`, but uses the pre-bound sockets in `given`, if any. It is not generic, so that the server is compiled
/// once.
fn run_on_until(
    given: Option<Arc<Sockets>>,
    options: ServerOptions,
    stop: Option<tokio::sync::oneshot::Receiver<()>>,
    ready: Ready<'_>,
) -> anyhow::Result<()> {
    alluvium_config::version::set_commit(crate::COMMIT);
    let ServerOptions { config, ephemeral, print_ready, temporary, disk } = options;
    let (config, ephemeral) = if ephemeral {
        let (config, ephemeral) = make_ephemeral(config, &temporary)?;
        (config, Some(ephemeral))
    } else {
        (config, None)
    };
    let limits = Limits::raise();
    limits.grow_descriptor_table();

    let main =
        reader_runtime(BLOCKING_THREADS).enable_all().build().context("could not start the runtime")?;
    let admin = RuntimeThread::start("admin", READER_NICE).context("could not start the admin thread")?;
    let is_guarded = config.listeners.iter().any(|listener| !listener.security.is_open());
    if is_guarded {
        // Disable core dumps, which would contain passwords and private keys.
        let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
        rustix::process::setrlimit(rustix::process::Resource::Core, none)
            .context("could not disable core dumps")?;
    }
    let worker_count = config.threads.unwrap_or_else(|| limits.threads());
    let auth = if is_guarded { start_auth_threads(worker_count)? } else { Vec::new() };
    let workers = RuntimeThread::start_workers(worker_count).context("could not start the worker threads")?;
    let heartbeat = (config.peers.is_some())
        .then(|| RuntimeThread::start("heartbeat", READER_NICE))
        .transpose()
        .context("could not start the heartbeat thread")?;
    let threads = Threads { admin, auth, heartbeat, workers };
    let admin = &threads.admin;
    let stopping = Arc::new(Stopping::default());
    match stop {
        None => {
            let stopping = Arc::clone(&stopping);
            admin.runtime.spawn(async move { watch_signals(&stopping).await });
        }
        Some(stop) => {
            let stopping = Arc::clone(&stopping);
            admin.runtime.spawn(async move {
                // Dropping the sender also requests a shutdown.
                let _ = stop.await;
                stopping.set();
            });
        }
    }
    let result =
        main.block_on(serve(config, limits, disk, given, stopping, &threads, |addresses, [amqp, mqtt]| {
            if print_ready {
                let line = json!({
                    "bootstrap": addresses.bootstrap,
                    "admin": addresses.admin,
                    "http": addresses.http,
                    "amqp": amqp,
                    "mqtt": mqtt,
                    "pid": std::process::id(),
                    "node_id": addresses.node_id,
                });
                let mut stdout = std::io::stdout().lock();
                // Keep running even if the parent process has closed the pipe.
                let _ = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
            }
            ready(addresses, [amqp, mqtt]);
        }));
    let Threads { admin, auth, heartbeat, workers } = threads;
    RuntimeThread::stop_all(auth.into_iter().chain(heartbeat).chain([admin]).chain(workers));
    main.shutdown_timeout(DISK_TIMEOUT);
    drop(ephemeral);
    result
}

/// Starts one thread for two workers, so that unauthenticated clients leave cores to the others. Two or three workers get two.
fn start_auth_threads(workers: usize) -> anyhow::Result<Vec<RuntimeThread>> {
    let count = (workers / 2).max(workers.min(2));
    (0..count)
        .map(|number| RuntimeThread::start(&format!("auth-{number}"), PASSWORD_NICE))
        .collect::<Result<Vec<_>, _>>()
        .context("could not start the authentication threads")
}

/// The threads that run for as long as the server, besides the one that started it.
struct Threads {
    admin: RuntimeThread,
    auth: Vec<RuntimeThread>,
    heartbeat: Option<RuntimeThread>,
    workers: Vec<RuntimeThread>,
}

impl Threads {
    fn worker_runtimes(&self) -> Vec<runtime::Handle> {
        self.workers.iter().map(|thread| thread.runtime.clone()).collect()
    }

    /// The current runtime stands in on a single node, which has no heartbeat thread.
    fn heartbeat_runtime(&self) -> runtime::Handle {
        self.heartbeat.as_ref().map_or_else(runtime::Handle::current, |thread| thread.runtime.clone())
    }

    /// The runtimes of these threads and of those that start later, and the current one.
    #[cfg(target_os = "linux")]
    fn all_runtimes(&self, http: &[RuntimeThread], mirror: &RuntimeThread) -> Vec<runtime::Handle> {
        let others = http.iter().chain(&self.heartbeat).chain(&self.auth).chain([&self.admin, mirror]);
        let runtimes = others.chain(&self.workers).map(|thread| thread.runtime.clone());
        runtimes.chain([runtime::Handle::current()]).collect()
    }
}

fn make_ephemeral(config: Config, parent: &Path) -> anyhow::Result<(Config, Ephemeral)> {
    let ephemeral = Ephemeral::create(parent)
        .with_context(|| format!("could not make a temporary directory in {}", parent.display()))?;
    let data_dir = ephemeral.data_dir();
    let data_dir = data_dir.to_str().with_context(|| format!("{} is not UTF-8", data_dir.display()))?;
    let mut changes = vec![
        ("log.dir", data_dir.to_owned()),
        ("wal.dir", String::new()),
        ("wal.file.bytes", EPHEMERAL_WAL_FILE_BYTES.to_string()),
    ];
    const DELAY: &str = "group.initial.rebalance.delay.ms";
    if config.values[DELAY].1 == Origin::Default {
        changes.push((DELAY, "0".to_owned()));
    }
    Ok((config.change(&changes, &Origin::Flag("--ephemeral"))?, ephemeral))
}

/// Starts a broker, serves clients until it has to stop, and shuts it down.
///
/// Whatever must outlive the shutdown is a local of this function, and the steps only borrow it.
async fn serve(
    mut config: Config,
    limits: Limits,
    disk: Arc<dyn Disk>,
    given: Option<Arc<Sockets>>,
    stop_requested: Arc<Stopping>,
    threads: &Threads,
    ready: impl FnOnce(&Addresses, [Option<String>; 2]),
) -> anyhow::Result<()> {
    let clock = Clock::unchecked();
    let fsync_seconds = metrics::fsync_seconds()?;
    let metrics = Metrics::new(&api::names(), fsync_seconds.clone())?;

    config.check_certificates_exist()?;
    guards::check_data_exists(&config)?;
    let admin_password = config.admin_password()?;
    let mut security =
        PortSecurity::start(&config, &metrics, &threads.admin, &threads.auth).map_err(anyhow::Error::msg)?;
    let tier = tier_options(&config, &limits).map_err(anyhow::Error::msg)?;

    let ports = Ports::bind(&config, &limits, &clock, given.as_deref(), &mut security, &threads.admin)?;
    // The listeners use duplicates of the pre-bound sockets. Drop the originals, or the ports would stay open during
    // shutdown.
    drop(given);
    let addresses = ports.addresses(&config);
    let urls = ports.optional.urls(&config);

    let recovery_observer = ports.admin.recovery_observer();
    let options =
        node_options(&config, disk, &clock, &ports.endpoints, recovery_observer, &limits, fsync_seconds);
    let options = NodeOptions {
        cluster: ports
            .cluster
            .map(|cluster| cluster.await_checks().choose_bucket(bucket_choice(&config, &limits))),
        runtimes: threads.worker_runtimes(),
        heartbeat_runtime: threads.heartbeat_runtime(),
        tier,
        ..options
    };
    let stays_when_removed = !config.exits_when_decommissioned();
    let node = match start_node(options, &config, &stop_requested).await {
        Ok(Some(node)) => node,
        Ok(None) => return Ok(()),
        Err(error)
            if stays_when_removed && matches!(error.downcast_ref(), Some(ReplicationError::Removed(_))) =>
        {
            tracing::warn!("{error:#}");
            // Clients must try another broker.
            drop(ports.kafka);
            drop(ports.optional);
            ports.admin.decommissioned();
            wait_for_signal(&stop_requested).await;
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    guards::close_directories_to_others(&config);
    node.wait_for_clocks().await;
    clock.correct(node.median_time(), node.is_clock_confirmed());

    config.resolve_default("http.listen", ports.optional.http_address());
    let created = check_secure(&config, &node).and_then(|()| {
        let stopping = Arc::default();
        let broker = Broker::new(
            &config,
            clock.clone(),
            Arc::clone(&node),
            ports.endpoints,
            limits,
            stopping,
            metrics,
        )?;
        guards::configure_listeners(&broker.config(), &security.authenticators, &threads.admin.runtime)
            .map_err(anyhow::Error::msg)?;
        Ok(broker)
    });
    let broker = match created {
        Ok(broker) => alluvium_service::startup::start(broker),
        Err(error) => {
            node.prepare_shutdown().await;
            node.shutdown().await;
            return Err(error);
        }
    };
    state_settings(&broker).await;
    if security.authenticators.iter().any(Option::is_some) {
        threads
            .admin
            .runtime
            .spawn(guards::follow_settings(Arc::downgrade(&broker), security.authenticators.clone()));
    }

    let operator = Operator::new(&broker, &node);
    threads.admin.runtime.spawn(operator.monitor(urls.console.clone()));
    let mirror_thread = start_mirrors(&broker)?;
    if fault_switch::FILE.get().is_some() {
        tokio::spawn(fault_switch::watch(Arc::downgrade(&node)));
    }

    let mut acceptors = Acceptors::default();
    let http_threads = start_http_threads(&broker, &node, ports.optional.serves_http())?;
    let relay = alluvium_http::relay::on(http_threads.iter().map(|thread| thread.runtime.clone()).collect());
    let kafka = KafkaBroker::new(&broker, relay);
    let OptionalPorts { mqtt, amqp, registry, http } = ports.optional;
    acceptors.start_http(http.into_iter().chain(registry), &broker, &http_threads, mqtt.is_some());

    let open_to = warn_about_open_ports(&broker.config(), &ports.kafka);
    let balancer = Arc::new(Balancer::new(node.workers().to_vec()));
    acceptors.start_guests(amqp.into_iter().chain(mqtt), &broker, &balancer);
    acceptors.start_kafka(ports.kafka, security.authenticators, &kafka, &balancer)?;

    start_housekeeping(&broker, &node, clock, &threads.admin);
    #[cfg(target_os = "linux")]
    threads
        .admin
        .runtime
        .spawn(memory::release_periodically(threads.all_runtimes(&http_threads, &mirror_thread)));
    start_liveness_ticks(&ports.admin, &node);
    tokio::spawn(follow_load(node.workers().to_vec()));

    first_user::set_up(&broker, admin_password).await;
    start_checks(&broker, security.certificates).await;
    ports.admin.started(operator);
    log_ready(&broker, &node, &addresses, &urls, open_to);
    ready(&addresses, [urls.amqp, urls.mqtt]);

    let cause = wait_for_stop(&broker, &node, &stop_requested).await;
    let stays = stays_when_removed && matches!(cause, StopCause::Decommissioned);
    if stays {
        ports.admin.decommissioned();
    }
    shut_down(&broker, &node, &mut acceptors, http_threads, mirror_thread).await;

    if stays {
        wait_for_signal(&stop_requested).await;
    }
    match cause {
        StopCause::Disowned(reason) => Err(reason.into()),
        StopCause::Restart if !stop_requested.is_set() => Err(anyhow::Error::msg(RestartRequested)),
        StopCause::Decommissioned | StopCause::Requested | StopCause::Restart => Ok(()),
    }
}

async fn wait_for_signal(stop_requested: &Stopping) {
    tracing::info!("waiting for a signal to exit, because decommission.exit.enable is false");
    stop_requested.wait().await;
}

/// Recovers the node and joins its cluster. Returns `None` if a stop was requested while it waited for other nodes.
async fn start_node(
    options: NodeOptions,
    config: &Config,
    stop_requested: &Stopping,
) -> anyhow::Result<Option<Arc<Node>>> {
    let gives_up = async {
        stop_requested.wait().await;
        tokio::time::sleep(START_AFTER_STOP).await;
    };
    let started = tokio::select! {
        biased;
        started = Node::start(options) => started,
        () = gives_up, if config.peers.is_some() => {
            tracing::info!("stopped while waiting for the other nodes");
            return Ok(None);
        }
    };

    started.map(Some).map_err(|error| {
        let what = match error {
            ReplicationError::Rejected(_)
            | ReplicationError::Removed(_)
            | ReplicationError::Suspect(_)
            | ReplicationError::Bucket(_) => {
                format!("node {} cannot start", config.node_id)
            }
            _ => format!("could not open the data directory {}", config.data_dir.display()),
        };
        anyhow::Error::new(error).context(what)
    })
}

/// Fails if [`check_secure_is_not_omitted`] does. A member of a cluster then starts again, with that setting.
fn check_secure(own: &Config, node: &Node) -> anyhow::Result<()> {
    let image = node.metadata();
    match check_secure_is_not_omitted(own, &image.access) {
        Ok(()) => Ok(()),
        Err(_) if image.brokers.len() > 1 => Err(anyhow::Error::msg(ClusterIsSecure)),
        Err(reason) => Err(anyhow::Error::msg(reason)),
    }
}

fn start_mirrors(broker: &Arc<Broker>) -> anyhow::Result<RuntimeThread> {
    let thread = RuntimeThread::start("mirror", READER_NICE).context("could not start the mirror thread")?;
    alluvium_service::operations::mirrors::start_copying(broker, &thread.runtime);
    Ok(thread)
}

/// Starts at least one thread: without a port, it serves the requests that the Kafka listeners relay.
fn start_http_threads(
    broker: &Broker,
    node: &Node,
    has_http_port: bool,
) -> anyhow::Result<Vec<RuntimeThread>> {
    let affordable = broker.budget.total() / HTTP_THREAD_BYTES;
    let wanted = if has_http_port { node.workers().len().div_ceil(2) } else { 1 };

    (0..wanted.min(affordable).max(1))
        .map(|number| RuntimeThread::start(&format!("http-{number}"), READER_NICE))
        .collect::<Result<Vec<_>, _>>()
        .context("could not start the HTTP threads")
}

/// Makes the workers' runtimes and the current one tick. `/livez` reports on the runtimes that do.
fn start_liveness_ticks(admin: &Admin, node: &Node) {
    for runtime in node.workers().iter().map(Worker::thread).chain([&runtime::Handle::current()]) {
        runtime.spawn(admin.clone().tick());
    }
}

fn log_ready(broker: &Broker, node: &Node, addresses: &Addresses, urls: &Urls, open_to: &str) {
    tracing::info!(
        node_id = addresses.node_id,
        bootstrap = %addresses.bootstrap,
        admin = addresses.admin.as_deref().unwrap_or("none"),
        http = addresses.http.as_deref().unwrap_or("none"),
        console = urls.console,
        amqp = urls.amqp,
        mqtt = urls.mqtt,
        schema_registry = urls.registry,
        data_dir = %broker.config().data_dir.display(),
        descriptors = broker.limits.descriptors,
        memory_bytes = broker.pools.total(),
        threads = node.workers().len(),
        open_to,
        version = alluvium_config::version::with_commit(),
        "ready"
    );
}

enum StopCause {
    Requested,
    Restart,
    Decommissioned,
    /// The cluster has disowned the node, and no stop was requested.
    Disowned(ReplicationError),
}

/// Waits until a requested stop is safe, or until the cluster disowns or decommissions this node.
async fn wait_for_stop(broker: &Arc<Broker>, node: &Node, stop_requested: &Stopping) -> StopCause {
    let may_stop = async {
        stop_requested.wait().await;
        shutdown::wait_until_safe(broker).await;
    };

    tokio::select! {
        () = may_stop => StopCause::Requested,
        () = restart::requested(broker) => {
            tracing::info!("restarting with the installed binary");
            StopCause::Restart
        }
        reason = node.disowned() => {
            tracing::error!("stopping this node: {reason}");
            broker.stopping.set();
            // An error could make the node start again to rejoin its cluster.
            if stop_requested.is_set() { StopCause::Requested } else { StopCause::Disowned(reason) }
        }
        () = node.wait_until_decommissioned() => {
            match node.partition_count() {
                0 => tracing::info!("this node was decommissioned and is stopping; its data directory can be removed"),
                replicas => tracing::warn!(
                    replicas,
                    "this node was decommissioned while it was unreachable, and is stopping. Keep its data directory \
                     if it may hold records that the cluster lacks"
                ),
            }
            broker.stopping.set();
            StopCause::Decommissioned
        }
    }
}

async fn shut_down(
    broker: &Arc<Broker>,
    node: &Node,
    acceptors: &mut Acceptors,
    http_threads: Vec<RuntimeThread>,
    mirror_thread: RuntimeThread,
) {
    let final_flush = FinalFlush::begin(broker).await;

    // Transfer leadership while clients are still connected to learn of it.
    node.prepare_shutdown().await;
    broker.stopping.set();

    tracing::info!("stopping: finishing requests");
    acceptors.stop();
    drain(broker).await;
    RuntimeThread::stop_all(http_threads.into_iter().chain([mirror_thread]));

    final_flush.finish().await;
    node.shutdown().await;
    broker.stop_tracing();
    tracing::info!("stopped");
}

async fn drain(broker: &Broker) {
    let end = broker.clock.instant() + DRAIN_TIMEOUT;
    while broker.metrics.connections.get() > 0 && broker.clock.instant() < end {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The first signal starts a graceful shutdown. A second exits immediately, which is as safe as a crash.
async fn watch_signals(stopping: &Stopping) {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        tracing::error!("could not watch for signals");
        return;
    };
    // SIGHUP is sent when the terminal closes. Under `nohup`, the process starts with SIGHUP ignored. Install no
    // handler in that case, so that the signal stays ignored.
    let mut hangup = if sys::is_signal_ignored(SignalKind::hangup().as_raw_value()) {
        None
    } else {
        signal(SignalKind::hangup()).ok()
    };
    // SIGXFSZ (25) is caught so that a write beyond the file size limit fails with EFBIG instead of killing the
    // process.
    let mut file_size = signal(SignalKind::from_raw(25)).ok();
    sys::install_sigbus_handler();
    loop {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
            Some(()) = async { file_size.as_mut()?.recv().await } => continue,
        }
        if stopping.is_set() {
            tracing::warn!(
                "second signal: exiting immediately; the next startup will recover from the write-ahead log"
            );
            std::process::exit(0);
        }
        stopping.set();
    }
}

/// Sets up logging to stderr, as text or JSON.
fn log_to_stderr(config: &Config) -> anyhow::Result<()> {
    let filter = Loggers::install(&config.log_level).map_err(anyhow::Error::msg)?;
    let subscriber = tracing_subscriber::registry().with(filter).with(repeats::Limit);
    let is_json = config.log_json;
    let lines = tracing_subscriber::fmt::layer().with_writer(move || log_lines::Stderr { is_json });
    let installed = if is_json {
        subscriber.with(lines.json().flatten_event(true)).try_init()
    } else {
        subscriber.with(lines.with_ansi(false)).try_init()
    };
    installed.map_err(|error| anyhow::anyhow!("could not set up logging: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_overrides_are_applied_and_reported() {
        let parent = tempfile::tempdir().unwrap();
        let set = [("wal.dir", "/elsewhere"), ("num.partitions", "3")];
        let (config, ephemeral) = make_ephemeral(Config::with(&set).unwrap(), parent.path()).unwrap();
        assert_eq!(config.data_dir, ephemeral.data_dir());
        assert_eq!(config.values["log.dir"].0, ephemeral.data_dir().display().to_string());
        assert_eq!((config.wal_dir, config.wal_file_bytes), (None, EPHEMERAL_WAL_FILE_BYTES));
        assert_eq!(config.values["wal.file.bytes"].0, EPHEMERAL_WAL_FILE_BYTES.to_string());
        assert_eq!(config.group_initial_rebalance_delay, Duration::ZERO);
        assert_eq!(config.values["num.partitions"], ("3".to_owned(), Origin::Set));
        let own = Config::with(&[("group.initial.rebalance.delay.ms", "5")]).unwrap();
        let (config, _ephemeral) = make_ephemeral(own, parent.path()).unwrap();
        assert_eq!(config.values["group.initial.rebalance.delay.ms"], ("5".to_owned(), Origin::Set));
    }
}
