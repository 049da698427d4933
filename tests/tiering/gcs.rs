//! Google Cloud Storage, against our own mock of it and of the metadata server.

use std::{fs, sync::Arc};

use alluvium_config::bucket::URL;
use aws_lc_rs::{
    encoding::AsDer,
    rsa::{KeyPair, KeySize},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use replication::bucket::{Bucket, BucketError};
use serde_json::json;
use tempfile::NamedTempFile;

use super::{
    clouds::{assert_keys_are_rejected, assert_records_outlive_their_node},
    gcs_mock::Generations,
    s3::{CREDENTIALS, ENDPOINT},
    s3_mock::{Mock, explained, response},
    store::{assert_all_requests_fail, assert_contract, assert_failed, assert_no_update_is_lost, open, wait},
};

const KEY_FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";

fn start_store() -> Mock {
    let mock = Mock::start();
    mock.state().generations = Some(Generations::default());
    mock
}

fn key_file() -> NamedTempFile {
    let key = KeyPair::generate(KeySize::Rsa2048).expect("a key").as_der().expect("PKCS #8");
    let encoded = BASE64_STANDARD.encode(key.as_ref());
    let account = json!({
        "type": "service_account",
        "client_email": "node@example.invalid",
        "private_key_id": "1",
        "private_key": format!("-----BEGIN PRIVATE KEY-----\n{encoded}\n-----END PRIVATE KEY-----\n"),
    });
    let file = NamedTempFile::new().expect("a file");
    fs::write(&file, account.to_string()).expect("writing");
    file
}

fn path(file: &NamedTempFile) -> &str {
    file.path().to_str().expect("UTF-8")
}

fn client(url: &str, store: &Mock, key: &NamedTempFile) -> Arc<dyn Bucket> {
    open(&[(URL, url), (ENDPOINT, &store.url)], &[(KEY_FILE, path(key))])
}

#[test]
fn the_mock_keeps_the_contract() {
    let store = start_store();
    let key = key_file();
    assert_contract(&*client("gs://bucket", &store, &key));
    assert_contract(&*client("gs://bucket/a-b/c", &store, &key));
    assert_no_update_is_lost(&|| client("gs://bucket", &store, &key));

    let bucket = client("gs://bucket", &store, &key);
    store.set_fault(|request| request.headers.remove("x-goog-if-generation-match").and(None));
    assert_failed(wait(bucket.check()), "ignores conditional writes");
    let denied = "<Error><Code>AccessDenied</Code><Message>Access denied.</Message>\
        <Details>node does not have storage.objects.get access</Details></Error>";
    store.set_fault(move |_| Some(response(403, denied)));
    assert_all_requests_fail(
        &*bucket,
        "AccessDenied: Access denied.: node does not have storage.objects.get",
    );
}

#[test]
#[ignore = ".ci/run cluster"]
fn records_are_uploaded_released_read_and_restored() {
    let store = start_store();
    let key = key_file();
    assert_records_outlive_their_node("gs://bucket/prefix", &store.url, &[(KEY_FILE, path(&key))]);
}

#[test]
fn a_bad_key_file_is_rejected_and_not_shown() {
    let store = start_store();
    let settings = [(URL, "gs://bucket"), (ENDPOINT, &store.url)];
    let file = NamedTempFile::new().unwrap();
    for text in [r#""dummysecret""#, r#"{"type":"authorized_user","refresh_token":"dummysecret"}"#] {
        fs::write(&file, text).unwrap();
        assert_keys_are_rejected(
            &settings,
            &[(KEY_FILE, path(&file))],
            "not the JSON key of a service account",
        );
    }
    assert_keys_are_rejected(&settings, &[(KEY_FILE, r#"{"private_key":"dummysecret"}"#)], "could not read");
}

#[test]
fn a_token_of_the_metadata_server_is_kept_until_it_expires_and_never_shown() {
    let store = start_store();
    let issuer = Mock::start();
    let bucket = open(
        &[(URL, "gs://bucket"), (ENDPOINT, &store.url), (CREDENTIALS, "instance")],
        &[("GCE_METADATA_HOST", issuer.url.trim_start_matches("http://"))],
    );
    for (status, words) in
        [(404, "could not get credentials: the metadata server answered HTTP 404"), (200, "no token")]
    {
        issuer.set_fault(move |_| Some(response(status, "dummytoken")));
        assert_failed(wait(bucket.get("a")), words);
    }
    assert!(store.state().received.is_empty());

    for (token, seconds) in [("dummyexpired", 0), ("dummytoken", 3600)] {
        let body = json!({"access_token": token, "expires_in": seconds}).to_string();
        issuer.set_fault(move |_| Some(response(200, &body)));
        assert_eq!(wait(bucket.get("a")), Err(BucketError::NotFound));
        assert_eq!(store.state().received.pop().unwrap().headers["authorization"], format!("Bearer {token}"));
    }
    assert_eq!(issuer.state().received[0].headers["metadata-flavor"], "Google");

    issuer.state().received.clear();
    store.set_fault(|request| Some(explained(400, "InvalidArgument", &request.headers["authorization"])));
    assert_all_requests_fail(&*bucket, "InvalidArgument: Bearer [hidden]");
    assert!(issuer.state().received.is_empty());
}
