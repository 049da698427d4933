//! The contract of `Bucket`, and its implementation for `file://`.

use std::{
    fmt::Debug,
    fs::{self, File},
    path::Path,
    sync::Arc,
    thread,
    time::SystemTime,
};

use alluvium_config::{Config, Sources, bucket::URL};
use bytes::Bytes;
use replication::bucket::{Bucket, BucketError, Condition, Listing, Request, Version};

use super::harness::entries;
use crate::support::wait::eventually;

/// A configuration that sees only these environment variables.
pub(super) fn config(settings: &[(&str, &str)], variables: &[(&str, &str)]) -> Result<Config, String> {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let set = settings.iter().map(owned).collect();
    let environment = variables.iter().map(owned).collect();
    Config::load(&Sources { set, environment, ..Sources::default() }).map_err(|it| it.to_string())
}

pub(super) fn open(settings: &[(&str, &str)], variables: &[(&str, &str)]) -> Arc<dyn Bucket> {
    let settings = config(settings, variables).expect("valid settings").bucket().expect("credentials");
    alluvium_bucket::open(settings.expect("a URL")).expect("a client")
}

fn directory(root: &Path) -> Arc<dyn Bucket> {
    open(&[(URL, &format!("file://{}", root.display()))], &[])
}

/// Uses a runtime without timers or I/O, since a request must not need the caller's.
pub(super) fn wait<T>(request: Request<T>) -> Result<T, BucketError> {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(request)
}

pub(super) fn put(
    bucket: &dyn Bucket,
    key: &str,
    text: &str,
    condition: Condition,
) -> Result<Version, BucketError> {
    wait(bucket.put(key, vec![Bytes::from(text.to_owned())], condition))
}

#[track_caller]
pub(super) fn assert_failed<T: Debug>(result: Result<T, BucketError>, words: &str) {
    let is_expected = |text: &str| text.contains(words) && !text.contains("dummy") && text.len() < 200;
    assert!(matches!(&result, Err(BucketError::Failed(text)) if is_expected(text)), "{words}: {result:?}");
}

#[track_caller]
pub(super) fn assert_all_requests_fail(bucket: &dyn Bucket, words: &str) {
    assert_failed(wait(bucket.get("a/b")), words);
    assert_failed(wait(bucket.get_range("a/b", 0..1)), words);
    assert_failed(wait(bucket.list("a")), words);
    assert_failed(wait(bucket.delete("a/b")), words);
    for condition in [Condition::None, Condition::Absent, Condition::Matches(Version("1".to_owned()))] {
        assert_failed(put(bucket, "a/b", "x", condition), words);
    }
}

/// Takes an empty bucket, and leaves it empty.
pub(super) fn assert_contract(bucket: &dyn Bucket) {
    assert_eq!(wait(bucket.check()), Ok(()));
    assert_eq!(wait(bucket.get("a/manifest")), Err(BucketError::NotFound));
    assert_eq!(wait(bucket.get_range("a/manifest", 0..1)), Err(BucketError::NotFound));
    assert_failed(wait(bucket.get("a/../../b")), "not a valid key");

    let first = put(bucket, "a/manifest", "one", Condition::Absent).expect("a new object");
    assert_eq!(put(bucket, "a/manifest", "x", Condition::Absent), Err(BucketError::ConditionFailed));
    let second = put(bucket, "a/manifest", "two", Condition::Matches(first.clone())).expect("a replacement");
    assert_eq!(put(bucket, "a/manifest", "x", Condition::Matches(first)), Err(BucketError::ConditionFailed));
    assert_eq!(wait(bucket.get("a/manifest")), Ok(("two".into(), second)));

    const END: u64 = (3 << 20) + 8;
    put(bucket, "a/b/0/data", "", Condition::None).expect("an empty object");
    let parts = vec!["head".into(), Bytes::new(), vec![b'.'; 3 << 20].into(), "tail".into()];
    wait(bucket.put("a/b/0/data", parts.clone(), Condition::None)).expect("a replacement");
    assert!(wait(bucket.get_range("a/b/0/data", 0..END)) == Ok(parts.concat().into()));
    for (range, text) in [(2..6, "ad.."), (END - 5..END + 9, ".tail"), (END + 1..END + 2, ""), (3..3, "")] {
        assert_eq!(wait(bucket.get_range("a/b/0/data", range)), Ok(text.into()));
    }

    put(bucket, "ab", "x", Condition::None).expect("a new object");
    for (directory, object, inner) in [("", "ab", "a"), ("a", "manifest", "b")] {
        let expected = Listing { objects: vec![object.to_owned()], directories: vec![inner.to_owned()] };
        assert_eq!(wait(bucket.list(directory)), Ok(expected));
    }
    for key in ["a/manifest", "a/b/0/data", "ab", "ab", "never/there"] {
        assert_eq!(wait(bucket.delete(key)), Ok(()));
    }
    for directory in ["", "a"] {
        assert_eq!(wait(bucket.list(directory)), Ok(Listing::default()));
    }
}

/// Clients that share nothing but the store append to one object, while they fill and empty one directory.
pub(super) fn assert_no_update_is_lost(open: &(dyn Fn() -> Arc<dyn Bucket> + Sync)) {
    let append = |bucket: &dyn Bucket| {
        let (before, condition) = match wait(bucket.get("race/counter")) {
            Err(BucketError::NotFound) => (Bytes::new(), Condition::Absent),
            found => found.map(|(bytes, version)| (bytes, Condition::Matches(version))).expect("the counter"),
        };
        wait(bucket.put("race/counter", vec![before, "x".into()], condition))
    };
    thread::scope(|scope| {
        for writer in 0..4 {
            scope.spawn(move || {
                let bucket = open();
                let own = format!("churn/0/{writer}");
                for _ in 0..8 {
                    while let Err(error) = append(&*bucket) {
                        assert_eq!(error, BucketError::ConditionFailed);
                    }
                    put(&*bucket, &own, "x", Condition::Absent).expect("a new object");
                    wait(bucket.delete(&own)).expect("a deletion");
                }
            });
        }
    });
    assert_eq!(wait(open().get("race/counter")).expect("the counter").0.len(), 32);
}

#[test]
fn a_directory_keeps_the_contract_and_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let bucket = directory(&folder.path().join("new/my%20bucket"));
    assert_contract(&*bucket);
    assert_eq!(
        put(&*bucket, "a/b", "x", Condition::Matches(Version("1".into()))),
        Err(BucketError::ConditionFailed)
    );
    fs::remove_dir(folder.path().join("new/my bucket")).expect("an empty directory");
}

#[test]
fn writers_that_race_lose_no_update() {
    let root = tempfile::tempdir().unwrap();
    assert_no_update_is_lost(&|| directory(root.path()));
    assert_eq!(entries(root.path()), [root.path().join("race")]);
}

#[test]
fn a_missing_root_is_a_failure_and_is_not_created_again() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("bucket");
    let bucket = directory(&root);
    assert_all_requests_fail(&*bucket, "bucket: No such file or directory");
    wait(bucket.check()).unwrap();
    fs::remove_dir(&root).unwrap();
    assert_all_requests_fail(&*bucket, "bucket: No such file or directory");
    assert!(!root.exists());
}

#[test]
fn a_writer_removes_only_what_a_crash_has_left() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let archive = path(&uuid::Uuid::new_v4().to_string());
    fs::create_dir_all(archive.join("topic/0")).unwrap();
    fs::create_dir(path("other")).unwrap();
    File::create(path(".alluvium-upload-running")).unwrap();
    for name in [".alluvium-upload-abandoned", "old"] {
        File::create(path(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    let bucket = directory(root.path());
    assert_eq!(wait(bucket.list("")).unwrap().objects, ["old"]);
    put(&*bucket, "new", "x", Condition::None).unwrap();
    eventually("the sweep", || !archive.exists() && !path(".alluvium-upload-abandoned").exists());
    assert!([".alluvium-upload-running", "old", "other", "new"].iter().all(|it| path(it).exists()));
}

#[test]
#[ignore = ".ci/run long"]
fn a_paused_writer_blocks_only_the_writes_of_its_object() {
    let root = tempfile::tempdir().unwrap();
    let bucket = directory(root.path());
    let version = put(&*bucket, "manifest", "one", Condition::Absent).unwrap();
    let paused = File::open(root.path().join("manifest")).unwrap();
    paused.lock().unwrap();
    assert_failed(put(&*bucket, "manifest", "two", Condition::Matches(version.clone())), "timed out");
    put(&*bucket, "other", "x", Condition::Absent).unwrap();
    assert_eq!(wait(bucket.get("manifest")), Ok(("one".into(), version)));
}
