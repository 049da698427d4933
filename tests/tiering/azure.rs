//! Azure Blob Storage, against Azurite, and against mocks of the sources of credentials.

use std::fs;

use alluvium_config::bucket::URL;
use replication::bucket::BucketError;

use super::{
    clouds::{assert_keys_are_rejected, assert_records_outlive_their_node},
    s3::{CREDENTIALS, ENDPOINT},
    s3_mock::{Mock, error, explained, response},
    store::{assert_all_requests_fail, assert_contract, assert_failed, assert_no_update_is_lost, open, wait},
};
use crate::support::azurite::{self, Azurite, CONTAINER};

const ACCOUNT: (&str, &str) = ("AZURE_STORAGE_ACCOUNT", azurite::ACCOUNT);
const KEY: &str = "AZURE_STORAGE_KEY";
const SAS: &str = "AZURE_STORAGE_SAS_TOKEN";

#[test]
#[ignore = ".ci/run interop"]
fn azurite_keeps_the_contract_with_a_key_and_with_a_sas() {
    let azurite = Azurite::start();
    let client = |path: &str, source: &str, secret: (&str, &str)| {
        let url = format!("az://{path}");
        open(&[(URL, &url), (ENDPOINT, &azurite.endpoint), (CREDENTIALS, source)], &[ACCOUNT, secret])
    };
    let key = (KEY, azurite::KEY);
    assert_contract(&*client(CONTAINER, "keys", key));
    assert_contract(&*client(&format!("{CONTAINER}/stage=test/eu"), "sas", (SAS, &azurite::container_sas())));
    assert_no_update_is_lost(&|| client(CONTAINER, "keys", key));

    assert_all_requests_fail(&*client("missing", "keys", key), "the bucket does not exist");
    assert_failed(wait(client(CONTAINER, "keys", (KEY, "dummywrongAA")).get("a")), "HTTP 403");
    assert_failed(wait(client(CONTAINER, "keys", (KEY, "dummywrongAA")).delete("a")), "403");
}

#[test]
#[ignore = ".ci/run interop"]
fn records_are_uploaded_released_read_and_restored() {
    let azurite = Azurite::start();
    let url = format!("az://{CONTAINER}/prefix");
    assert_records_outlive_their_node(&url, &azurite.endpoint, &[ACCOUNT, (KEY, azurite::KEY)]);
}

#[test]
fn no_error_shows_a_key_or_a_signature() {
    let store = Mock::start();
    let settings = |source| [(URL, "az://container"), (ENDPOINT, store.url.as_str()), (CREDENTIALS, source)];
    assert_keys_are_rejected(&settings("keys"), &[ACCOUNT, (KEY, "dummy-secret")], "not in Base64");

    let bucket = open(&settings("sas"), &[ACCOUNT, (SAS, "?sv=1&sig=dummy%2Bsecret%3D")]);
    store.set_fault(|request| Some(explained(400, "InvalidUri", &request.path)));
    assert_all_requests_fail(&*bucket, "sig=[hidden]");
    store.set_fault(|_| Some(response(404, "<html>no route</html>")));
    assert_all_requests_fail(&*bucket, "HTTP 404 Not Found");
}

#[test]
fn each_source_of_tokens_is_used_without_a_fallback() {
    const TOKEN: &str = r#"{"access_token":"issued","expires_in":3600,"expires_on":"4102444800"}"#;
    let federated = tempfile::NamedTempFile::new().unwrap();
    fs::write(&federated, "dummytoken").unwrap();
    for (source, path) in
        [("web-identity", "/tenant/oauth2/v2.0/token"), ("instance", "/metadata/identity/oauth2/token?")]
    {
        let store = Mock::start();
        store.set_fault(|_| Some(error(404, "BlobNotFound")));
        let issuer = Mock::start();
        let variables = [
            ACCOUNT,
            (KEY, azurite::KEY),
            ("AZURE_CLIENT_ID", "client"),
            ("AZURE_TENANT_ID", "tenant"),
            ("AZURE_FEDERATED_TOKEN_FILE", federated.path().to_str().unwrap()),
            ("AZURE_AUTHORITY_HOST", &format!("{}/", issuer.url)),
            ("AZURE_POD_IDENTITY_AUTHORITY_HOST", &issuer.url),
        ];
        let bucket =
            open(&[(URL, "az://container"), (ENDPOINT, &store.url), (CREDENTIALS, source)], &variables);

        issuer.set_fault(|_| Some(response(400, "dummytoken")));
        assert_failed(wait(bucket.get("a")), "could not get credentials: HTTP 400");
        assert!(store.state().received.is_empty());

        issuer.set_fault(|_| Some(response(200, TOKEN)));
        assert_eq!(wait(bucket.get("a")), Err(BucketError::NotFound), "{source}");
        assert_eq!(store.state().received[0].headers["authorization"], "Bearer issued");
        assert!(issuer.state().received.iter().all(|request| request.path.starts_with(path)), "{source}");
    }
}
