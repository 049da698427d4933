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
    /// `None` until the store has passed.
    tag_form: Mutex<Option<TagForm>>,
}

/// How a store wants an ETag in `If-Match`.
#[derive(Clone, Copy)]
pub(crate) enum TagForm {
    AsReturned,
    /// Some versions of Ceph's gateway return an ETag in quotes, and match it only without them.
    Unquoted,
}

impl TagForm {
    pub(crate) fn apply(self, condition: Condition) -> Condition {
        match (self, condition) {
            (Self::Unquoted, Condition::Matches(Version(tag))) => {
                Condition::Matches(Version(tag.trim_matches('"').to_owned()))
            }
            (_, condition) => condition,
        }
    }
}

impl Probe {
    pub(crate) fn new() -> Self {
        Self { key: format!("{TEMPORARY}check-{}", Uuid::new_v4()), tag_form: Mutex::new(None) }
    }

    pub(crate) async fn run(&self, store: &dyn Store) -> Result<(), BucketError> {
        *self.tag_form.lock().await = None;
        self.run_unless_passed(store).await.map(drop)
    }

    /// Fails only with [`BucketError::Failed`], since the other errors would seem to be about the caller's object.
    pub(crate) async fn run_unless_passed(&self, store: &dyn Store) -> Result<TagForm, BucketError> {
        let mut known = self.tag_form.lock().await;
        if let Some(form) = *known {
            return Ok(form);
        }
        store.delete(&self.key).await?;
        TURN.get().deadline.extend(deadline::BASE);
        let tested = self.test(store).await;
        let deleted = store.delete(&self.key).await;
        let form = tested.and_then(|form| deleted.map(|()| form)).map_err(|error| match error {
            BucketError::Failed(_) => error,
            BucketError::NotFound => unusable("does not find an object that it has stored"),
            BucketError::ConditionFailed => unusable("rejects a write whose condition holds"),
        })?;
        *known = Some(form);
        Ok(form)
    }

    async fn test(&self, store: &dyn Store) -> Result<TagForm, BucketError> {
        // S3 answers AccessDenied instead if the keys may not list the bucket.
        match store.get(&self.key).await {
            Err(BucketError::NotFound) => {}
            Err(error) => return Err(error),
            Ok(_) => return Err(unusable("returns an object that does not exist")),
        }
        let put = |text: &'static str, condition| store.put(&self.key, vec![Bytes::from(text)], condition);
        let first = put("1", Condition::Absent).await?;
        require_rejected(put("2", Condition::Absent).await, "If-None-Match")?;

        let matches_first = Condition::Matches(first);
        let mut form = TagForm::AsReturned;
        let mut replaced = put("3", matches_first.clone()).await;
        if replaced == Err(BucketError::ConditionFailed) {
            form = TagForm::Unquoted;
            replaced = put("3", form.apply(matches_first.clone())).await;
        }
        let last = replaced?;
        require_rejected(put("4", form.apply(matches_first)).await, "If-Match")?;

        if store.get(&self.key).await? != (Bytes::from("3"), last) {
            return Err(unusable("does not return the object and ETag that were last written"));
        }
        Ok(form)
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
