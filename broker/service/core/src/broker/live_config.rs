//! The configuration in effect, which follows the cluster's settings in the metadata.

use std::sync::{
    Arc, Mutex, Weak,
    atomic::{AtomicI64, Ordering},
};

use alluvium_config::{Config, ConfigError};
use arc_swap::{ArcSwap, Guard};
use replication::{
    Node,
    metadata::{Configs, MetadataImage, stated::StatedSettings},
};

use crate::lock;

/// A snapshot of the configuration in effect.
pub type CurrentConfig = Guard<Arc<Config>>;

#[derive(Debug)]
pub struct LiveConfig {
    node: Weak<Node>,
    /// What this node's sources say, with the cluster's bucket.
    pub own: Config,
    pub statement: Configs,
    pub(super) at_start: Arc<Config>,
    current: ArcSwap<Config>,
    /// The `next_offset` of the metadata that `current` follows from.
    version: AtomicI64,
    basis: Mutex<Basis>,
}

/// The last update.
#[derive(Debug)]
struct Basis {
    stated: Arc<StatedSettings>,
    dynamic: Configs,
    /// The configuration without the dynamic values.
    without_dynamic: Arc<Config>,
    /// Why this node keeps an earlier configuration.
    error: Option<String>,
}

impl LiveConfig {
    /// Fails if this node cannot run with the cluster's settings.
    pub(crate) fn new(own: &Config, node: &Arc<Node>) -> Result<Self, ConfigError> {
        let image = node.metadata();
        let statement = own.statement();
        let own = own.with_bucket(&own.bucket_of_cluster(&image))?;

        let without_dynamic = own.with_stated(&image.stated_after(own.node(), &statement))?;
        without_dynamic.check_new_node(&image.stated)?;
        let current = Arc::new(without_dynamic.with_dynamic(image.broker_configs(None))?);
        let basis = Basis {
            stated: Arc::clone(&image.stated),
            dynamic: image.broker_configs(None).clone(),
            without_dynamic: Arc::new(without_dynamic),
            error: None,
        };
        Ok(Self {
            node: Arc::downgrade(node),
            own,
            statement,
            at_start: Arc::clone(&current),
            current: ArcSwap::new(current),
            version: AtomicI64::new(image.next_offset),
            basis: Mutex::new(basis),
        })
    }

    /// The first caller to see new metadata makes the update, so the result is never older than an image read before.
    pub(crate) fn current(&self, node: &Node) -> CurrentConfig {
        if self.version.load(Ordering::Acquire) != node.metadata_version() {
            self.update(node);
        }
        self.current.load()
    }

    /// For the coordinators, which must not keep a stopped node alive.
    pub(crate) fn last_known(&self) -> CurrentConfig {
        self.node.upgrade().map_or_else(|| self.current.load(), |node| self.current(&node))
    }

    pub fn without_dynamic(&self, node: &Node) -> Arc<Config> {
        drop(self.current(node));
        Arc::clone(&lock(&self.basis).without_dynamic)
    }

    pub fn error(&self) -> Option<String> {
        lock(&self.basis).error.clone()
    }

    fn update(&self, node: &Node) {
        let mut basis = lock(&self.basis);
        let image = node.metadata();
        let dynamic = image.broker_configs(None);

        if !Arc::ptr_eq(&basis.stated, &image.stated) || basis.dynamic != *dynamic {
            basis.stated = Arc::clone(&image.stated);
            basis.dynamic.clone_from(dynamic);
            basis.error = self.replace(&mut basis, &image).err().map(|error| error.to_string());
            if let Some(error) = &basis.error {
                tracing::error!(
                    "this node cannot apply the cluster's settings, and keeps the earlier ones: {error}"
                );
            }
        }
        self.version.store(image.next_offset, Ordering::Release);
    }

    fn replace(&self, basis: &mut Basis, image: &MetadataImage) -> Result<(), ConfigError> {
        let node_id = self.own.node();
        let is_committed = image.stated.by_node.get(&node_id) == Some(&self.statement);
        let stated =
            if is_committed { &*image.stated } else { &image.stated_after(node_id, &self.statement) };

        let without_dynamic = self.own.with_stated(stated)?.with_fixed(&basis.without_dynamic)?;
        let next = without_dynamic.with_dynamic(&basis.dynamic)?;
        basis.without_dynamic = Arc::new(without_dynamic);
        if !next.shown().eq(self.current.load().shown()) {
            self.current.store(Arc::new(next));
        }
        Ok(())
    }
}
