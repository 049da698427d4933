//! A temporary broker inside another program, such as a test.

use std::{
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use alluvium_config::Config;
use anyhow::{Context as _, anyhow};
use log_store::disk::RealDisk;
use tokio::sync::oneshot;

use super::{Addresses, ServerOptions, run_on_until};

const FREE_PORTS: [(&str, &str); 5] = [
    ("listeners", "PLAINTEXT://127.0.0.1:0"),
    ("admin.listen", "127.0.0.1:0"),
    ("http.listen", "127.0.0.1:0"),
    ("amqp.listen", "127.0.0.1:0"),
    ("mqtt.listen", "127.0.0.1:0"),
];

/// A broker on its own threads, with every protocol on a free loopback port. Dropping it stops the broker and deletes
/// its data.
#[derive(Debug)]
pub struct Embedded {
    /// Kafka, the admin port and HTTP, which also serves SQS, gRPC and the schema registry.
    pub addresses: Addresses,
    /// The URL of the AMQP port, unless a setting turns it off.
    pub amqp: Option<String>,
    /// The URL of the MQTT port, unless a setting turns it off.
    pub mqtt: Option<String>,
    running: Option<(oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>)>,
}

impl Embedded {
    /// Starts a broker with these settings, and returns once clients can connect. It reads no configuration file and
    /// no `ALLUVIUM_` variable.
    ///
    /// # Errors
    /// A setting is invalid, or the server failed to start.
    pub fn start(settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        let options = ServerOptions {
            config: Config::with(&[&FREE_PORTS[..], settings].concat())?,
            ephemeral: true,
            print_ready: false,
            temporary: std::env::temp_dir(),
            disk: Arc::new(RealDisk),
        };
        let (stop, stopped) = oneshot::channel();
        let (announce, announced) = mpsc::channel();
        let ready = move |addresses: &Addresses, urls| _ = announce.send((addresses.clone(), urls));
        let server = thread::Builder::new()
            .name("alluvium".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || run_on_until(None, options, Some(stopped), Box::new(ready)))
            .context("could not start the broker's thread")?;
        let Ok((addresses, [amqp, mqtt])) = announced.recv() else {
            let error = server.join().ok().and_then(Result::err);
            return Err(error.unwrap_or_else(|| anyhow!("the broker stopped before it was ready")));
        };
        Ok(Self { addresses, amqp, mqtt, running: Some((stop, server)) })
    }
}

/// As much as the main thread has, on which the `alluvium` program runs its server.
const STACK_BYTES: usize = 8 << 20;

impl Drop for Embedded {
    fn drop(&mut self) {
        let Some((stop, server)) = self.running.take() else { return };
        drop(stop);
        if let Ok(Err(error)) = server.join() {
            tracing::error!("the embedded broker failed: {error:#}");
        }
    }
}
