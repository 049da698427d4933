//! Tests that a store enforces conditional writes. Some accept the headers and ignore them, and a deposed leader could
//! then overwrite a manifest.

use bytes::Bytes;
use replication::bucket::{BucketError, Condition, Version};
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::{
    deadline,
    requests::TURN,
    store::{Store, TEMPORARY},
};

pub(crate) struct Probe {
    /// The same for each attempt, so that interrupted ones leave at most one object.
    key: String,
    has_passed: Mutex<bool>,
}

impl Probe {
    pub(crate) fn new() -> Self {
        Self { key: format!("{TEMPORARY}check-{}", Uuid::new_v4()), has_passed: Mutex::new(false) }
    }

    pub(crate) async fn run(&self, store: &dyn Store) -> Result<(), BucketError> {
        *self.has_passed.lock().await = false;
        self.run_unless_passed(store).await
    }

    /// Fails only with [`BucketError::Failed`], since the other errors would seem to be about the caller's object.
    pub(crate) async fn run_unless_passed(&self, store: &dyn Store) -> Result<(), BucketError> {
        let mut has_passed = self.has_passed.lock().await;
        if *has_passed {
            return Ok(());
        }
        store.delete(&self.key).await?;
        TURN.get().deadline.extend(deadline::BASE);
        let tested = self.test(store).await;
        tested.and(store.delete(&self.key).await).map_err(|error| match error {
            BucketError::Failed(_) => error,
            BucketError::NotFound => unusable("does not find an object that it has stored"),
            BucketError::ConditionFailed => unusable("rejects a write whose condition holds"),
        })?;
        *has_passed = true;
        Ok(())
    }

    async fn test(&self, store: &dyn Store) -> Result<(), BucketError> {
        // S3 answers AccessDenied instead if the keys may not list the bucket.
        match store.get(&self.key).await {
            Err(BucketError::NotFound) => {}
            Err(error) => return Err(error),
            Ok(_) => return Err(unusable("returns an object that does not exist")),
        }
        let put = |text: &'static str, condition| store.put(&self.key, vec![Bytes::from(text)], condition);
        let first = put("1", Condition::Absent).await?;
        require_rejected(put("2", Condition::Absent).await, "If-None-Match")?;
        let last = put("3", Condition::Matches(first.clone())).await?;
        require_rejected(put("4", Condition::Matches(first)).await, "If-Match")?;
        if store.get(&self.key).await? != (Bytes::from("3"), last) {
            return Err(unusable("does not return the object and ETag that were last written"));
        }
        Ok(())
    }
}

fn require_rejected(result: Result<Version, BucketError>, header: &str) -> Result<(), BucketError> {
    match result {
        Err(BucketError::ConditionFailed) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(unusable(&format!("ignores conditional writes ({header})"))),
    }
}

fn unusable(fault: &str) -> BucketError {
    BucketError::Failed(format!("the store {fault}, so it is not safe for tiered storage"))
}
