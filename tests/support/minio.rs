//! A MinIO server on loopback with one bucket, which is killed on drop.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use super::{ports::free_addresses, toolchain, wait::eventually};

pub(crate) const BUCKET: &str = "alluvium";
pub(crate) const KEY_ID: &str = "dummykey";
pub(crate) const SECRET: &str = "dummysecret";

pub(crate) struct Minio {
    pub(crate) endpoint: String,
    /// The self-signed certificate. It exists only for `https`.
    pub(crate) certificate: PathBuf,
    process: Child,
    _home: tempfile::TempDir,
}

impl Minio {
    /// `scheme` is `http` or `https`.
    pub(crate) fn start(scheme: &str) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let certificates = home.path().join(".minio/certs");
        let certificate = certificates.join("public.crt");
        if scheme == "https" {
            let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
            fs::create_dir_all(&certificates).expect("a directory");
            fs::write(&certificate, own.cert.pem()).expect("writing");
            fs::write(certificates.join("private.key"), own.signing_key.serialize_pem()).expect("writing");
        }
        let address = free_addresses(1).remove(0);
        let process = Command::new(toolchain::minio())
            .args(["server", "--quiet", "--address", &address])
            .arg(home.path().join("data"))
            .env_clear()
            .env("HOME", home.path())
            .envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)])
            // Keeps it from contacting its makers, and from serving a console on all interfaces.
            .envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|name| (name, "off")))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("minio");
        let this = Self { endpoint: format!("{scheme}://{address}"), certificate, process, _home: home };
        let mut create = Command::new("curl");
        create.args([
            "--fail",
            "--noproxy",
            "*",
            "-X",
            "PUT",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
        ]);
        create.arg(format!("{KEY_ID}:{SECRET}")).arg(format!("{}/{BUCKET}", this.endpoint));
        create.env("CURL_CA_BUNDLE", &this.certificate);
        eventually("MinIO creates the bucket", || toolchain::run(&mut create, "").success);
        this
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
