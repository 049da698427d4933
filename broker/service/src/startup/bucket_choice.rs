//! Opens the cluster's bucket for a node whose own settings lack it.

use std::sync::{Arc, Mutex};

use alluvium_config::Config;
use alluvium_service_core::{limits::Limits, lock};
use replication::{
    BucketChoice, TierOptions,
    metadata::{Configs, MetadataImage},
};

use super::tier_options;

pub fn bucket_choice(own: &Config, limits: &Limits) -> Arc<dyn BucketChoice> {
    Arc::new(Choice { own: own.clone(), limits: *limits, adopted: Mutex::default() })
}

#[derive(Debug)]
struct Choice {
    own: Config,
    limits: Limits,
    /// The cluster's settings with which the bucket was opened.
    adopted: Mutex<Configs>,
}

impl Choice {
    fn options(&self, adopted: &Configs) -> Result<Option<TierOptions>, String> {
        let config = self.own.with_bucket(adopted).map_err(|error| error.to_string())?;
        tier_options(&config, &self.limits)
    }
}

impl BucketChoice for Choice {
    fn open(&self, known: &MetadataImage) -> Option<TierOptions> {
        let adopted = self.own.bucket_of_cluster(known);
        if adopted.is_empty() {
            return None;
        }

        // `confirm` reports the error, unless the cluster has given up that bucket.
        let options = self.options(&adopted).ok()?;
        *lock(&self.adopted) = adopted;
        options
    }

    fn confirm(&self, current: &MetadataImage) -> Result<bool, String> {
        let adopted = self.own.bucket_of_cluster(current);
        if adopted == *lock(&self.adopted) {
            return Ok(true);
        }
        self.options(&adopted).map(|_| false).map_err(|reason| format!("the cluster has a bucket: {reason}"))
    }
}
