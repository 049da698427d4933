//! The broker settings of tiered storage, and the errors at startup.

use std::{fs, process::Command};

use alluvium_config::{
    Config, Sources,
    bucket::{ProviderSettings, StoreSettings, URL},
};

use super::{
    s3::{CREDENTIALS, ENDPOINT, KEYS},
    s3_mock::{Mock, error},
    store::config,
};
use crate::support::{broker::program, minio::SECRET, toolchain};

/// Builds no client, so nothing is contacted.
#[track_caller]
fn assert_rejected(settings: &[(&str, &str)], variables: &[(&str, &str)], words: &str) {
    let result =
        config(settings, variables).and_then(|it| it.bucket().map(drop).map_err(|it| it.to_string()));
    assert!(
        result.as_ref().is_err_and(|it| it.contains(words) && !it.contains(SECRET)),
        "{settings:?}: {result:?}"
    );
}

#[test]
fn a_wrong_url_is_rejected_with_its_cause() {
    for (name, value, words) in [
        (URL, "bucket", "expected s3://BUCKET"),
        (URL, "s3://", "a bucket's name"),
        (URL, "s3://127.0.0.1:9000/bucket", ENDPOINT),
        (URL, "http://127.0.0.1/bucket", ENDPOINT),
        (URL, "s3://key:dummysecret@bucket", "AWS_SECRET_ACCESS_KEY"),
        (URL, "s3://bucket?secret=dummysecret", "query"),
        (URL, "s3://bucket/a/../b", "'..'"),
        (URL, "s3://bucket/a b", "a prefix can contain only"),
        (URL, "gcs://bucket", "expected gs://BUCKET"),
        (URL, "az://container?sig=dummysecret", "query"),
        (URL, "az://container@account", "AZURE_STORAGE_ACCOUNT"),
        (URL, "abfss://container@account/a", "expected az://CONTAINER"),
        (URL, "file://relative/path", "an absolute path"),
        (ENDPOINT, "127.0.0.1:9000", "expected http://HOST"),
        (ENDPOINT, "http://127.0.0.1:90000", "expected http://HOST"),
        (ENDPOINT, "http://key:dummysecret@127.0.0.1:1", "expected http://HOST"),
        ("remote.log.storage.region", "eu/west", "the name of a region"),
    ] {
        assert_rejected(&[(name, value)], &KEYS, words);
    }
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir(&data).unwrap();
    std::os::unix::fs::symlink(&data, folder.path().join("link")).unwrap();
    for (setting, path) in [("log.dir", "data"), ("log.dir", "link/new/bucket"), ("wal.dir", "data/bucket")] {
        let url = format!("file://{}/{path}", folder.path().display());
        assert_rejected(&[(URL, &url), (setting, data.to_str().unwrap())], &[], "inside the data directory");
    }
}

#[test]
fn missing_credentials_name_their_variable() {
    for (source, variable, words) in [
        ("keys", ("AWS_ACCESS_KEY_ID", ""), "needs the environment variable AWS_ACCESS_KEY_ID"),
        ("keys", ("AWS_SECRET_ACCESS_KEY", " "), "needs the environment variable AWS_SECRET_ACCESS_KEY"),
        ("keys", ("AWS_SESSION_TOKEN", "dummysecret\nx"), "AWS_SESSION_TOKEN: expected ASCII"),
        ("web-identity", ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), "AWS_ROLE_ARN"),
        (
            "container",
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1"),
            "AUTHORIZATION_TOKEN_FILE",
        ),
        ("instance", ("AWS_EC2_METADATA_DISABLED", "TRUE"), "AWS_EC2_METADATA_DISABLED"),
    ] {
        assert_rejected(&[(URL, "s3://bucket"), (CREDENTIALS, source)], &[KEYS[0], KEYS[1], variable], words);
    }
}

#[test]
fn each_cloud_takes_only_its_own_sources_and_variables() {
    let account = ("AZURE_STORAGE_ACCOUNT", "account");
    for (url, source, variable, words) in [
        ("s3://bucket", "sas", account, "does not apply"),
        ("gs://bucket", "keys", account, "needs the environment variable GOOGLE_APPLICATION_CREDENTIALS"),
        ("gs://bucket", "web-identity", account, "instance, which includes Workload Identity"),
        ("gs://bucket", "instance", ("GCE_METADATA_HOST", "http://127.0.0.1:1"), "expected HOST[:PORT]"),
        ("az://bucket", "keys", ("AZURE_STORAGE_SAS_TOKEN", "sig=dummysecret"), "AZURE_STORAGE_KEY"),
        ("az://bucket", "keys", ("AZURE_STORAGE_ACCOUNT", "a/b"), "the name of a storage account"),
        ("az://bucket", "sas", ("AZURE_STORAGE_SAS_TOKEN", SECRET), "expected a SAS token"),
        ("az://bucket", "web-identity", ("AZURE_CLIENT_ID", "id"), "AZURE_TENANT_ID"),
        ("az://bucket", "container", account, "does not apply"),
    ] {
        assert_rejected(&[(URL, url), (CREDENTIALS, source)], &[KEYS[0], KEYS[1], account, variable], words);
    }
}

#[test]
fn encryption_that_would_be_ignored_is_rejected() {
    assert_rejected(
        &[(URL, "gs://bucket"), ("remote.log.storage.encryption", "AES256")],
        &[],
        "only to s3://",
    );
    assert_rejected(&[(URL, "s3://bucket"), ("remote.log.storage.kms.key.id", "a")], &KEYS, "=aws:kms");
}

#[test]
fn settings_win_over_aws_variables_whose_values_are_never_shown() {
    let variables = [KEYS[0], KEYS[1], ("AWS_REGION", "a"), ("AWS_ENDPOINT_URL", "http://[::1]:1")];
    let config =
        config(&[(URL, "S3://bucket//a/b/"), ("remote.log.storage.region", "b")], &variables).unwrap();
    assert!(!format!("{config:?}").contains(SECRET));
    let bucket = config.bucket().unwrap().unwrap();
    assert_eq!(bucket.url, "s3://bucket/a/b");
    let StoreSettings::Cloud(cloud) = bucket.store else { panic!("a directory") };
    let ProviderSettings::S3(s3) = cloud.provider else { panic!("not S3") };
    assert_eq!((s3.region.as_str(), cloud.endpoint.as_deref()), ("b", Some("http://[::1]:1")));
}

#[test]
fn a_kafka_file_needs_a_bucket_only_if_it_enables_tiered_storage() {
    let load = |text: &str| {
        let file = tempfile::NamedTempFile::with_suffix(".properties").unwrap();
        fs::write(&file, text).unwrap();
        Config::load(&Sources { file: Some(file.path().to_owned()), ..Sources::default() })
    };
    for line in [
        "remote.log.storage.system.enable=false",
        "remote.log.storage.manager.class.name=com.example.Store",
        "remote.log.storage.enable=false",
        "local.retention.ms=5",
        "log.local.retention.hours=5",
        "log.local.retention.bytes=",
        "remote.fetch.max.wait.ms=0",
    ] {
        assert!(load(line).unwrap().warnings[0].contains("is ignored"), "{line}");
    }
    let enabled =
        "remote.log.storage.system.enable=true\nlog.local.retention.ms=5\nremote.fetch.max.wait.ms=9";
    assert!(load(enabled).unwrap_err().to_string().contains("needs remote.log.storage.url"));
    let config = load(&format!("{enabled}\n{URL}=file:///archive")).unwrap();
    assert!(config.log_defaults.releases());
    assert_eq!(config.log_defaults.remote.local_retention_ms, Some(5));
    assert_eq!(config.node_settings()["remote.fetch.max.wait.ms"], "9");
}

#[test]
fn a_broker_does_not_start_with_a_bucket_that_it_cannot_use() {
    let mock = Mock::start();
    let assert_start_fails = |keys: &[(&str, &str)], words: &str| {
        let mut command = Command::new("env");
        command.arg("-i").args(keys.iter().map(|(name, value)| format!("{name}={value}"))).arg(program());
        command.args(["server", "--ephemeral", "--set=remote.log.storage.url=s3://bucket"]);
        let ran = toolchain::run(command.arg(format!("--set={ENDPOINT}={}", mock.url)), "");
        assert_eq!(ran.code, Some(1), "{}", ran.stderr);
        assert!(["s3://bucket", words].iter().all(|it| ran.stderr.contains(it)), "{}", ran.stderr);
        assert!(
            ["dummy", "could not open the data"].iter().all(|it| !ran.stderr.contains(it)),
            "{}",
            ran.stderr
        );
    };
    assert_start_fails(&[], "AWS_ACCESS_KEY_ID");
    assert!(mock.state().received.is_empty());
    mock.set_fault(|_| Some(error(403, "InvalidAccessKeyId")));
    assert_start_fails(&KEYS, "the store rejects the keys");
    mock.set_fault(|request| request.headers.remove("if-match").and(None));
    assert_start_fails(&KEYS, "ignores conditional writes");
}
