//! Microsoft's emulator of Azure Blob Storage on loopback, with one container. It is killed on drop.

use std::process::{Child, Command, Stdio};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};

use super::{ports::reserve, toolchain, wait::eventually};

pub(crate) const ACCOUNT: &str = "account";
/// `dummysecret` in Base64.
pub(crate) const KEY: &str = "ZHVtbXlzZWNyZXQ=";
pub(crate) const CONTAINER: &str = "alluvium";
const SAS_EXPIRY: &str = "2100-01-01T00:00:00Z";
const SAS_VERSION: &str = "2020-04-08";

pub(crate) struct Azurite {
    pub(crate) endpoint: String,
    process: Child,
    _home: tempfile::TempDir,
}

impl Azurite {
    pub(crate) fn start() -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let port = reserve(1).start.to_string();
        let process = Command::new("node")
            .arg(toolchain::azurite())
            .args(["--blobHost", "127.0.0.1", "--blobPort", &port])
            .args(["--disableTelemetry", "--inMemoryPersistence", "--silent"])
            .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"))
            .env_remove("AZURITE_DB")
            .current_dir(home.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("node");
        let this = Self { endpoint: format!("http://127.0.0.1:{port}/{ACCOUNT}"), process, _home: home };

        let mut create = Command::new("curl");
        create.args(["--fail", "--noproxy", "*", "-X", "PUT"]);
        create.arg(format!("{}/{CONTAINER}?restype=container&{}", this.endpoint, account_sas()));
        eventually("Azurite creates the container", || toolchain::run(&mut create, "").success);
        this
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A SAS for the container. With an account SAS, Azurite answers 500 to the batch that deletes a blob.
pub(crate) fn container_sas() -> String {
    let signed =
        format!("rwdl\n\n{SAS_EXPIRY}\n/blob/{ACCOUNT}/{CONTAINER}\n\n\n\n{SAS_VERSION}\nc\n\n\n\n\n\n");
    format!("sv={SAS_VERSION}&sr=c&sp=rwdl&se={SAS_EXPIRY}&sig={}", signature(&signed))
}

/// A SAS that can create containers.
fn account_sas() -> String {
    let signed = format!("{ACCOUNT}\nwc\nb\nc\n\n{SAS_EXPIRY}\n\n\n{SAS_VERSION}\n");
    format!("sv={SAS_VERSION}&ss=b&srt=c&sp=wc&se={SAS_EXPIRY}&sig={}", signature(&signed))
}

fn signature(signed: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64_STANDARD.decode(KEY).expect("Base64"));
    let encoded = BASE64_STANDARD.encode(hmac::sign(&key, signed.as_bytes()));
    encoded.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D")
}
