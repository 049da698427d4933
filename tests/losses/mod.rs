//! The commands that can lose records, reduce redundancy or lock a user out: their previews, prompts and traces.

mod gaps;
mod protections;
mod records;
mod seek;
mod sizes;

use std::fs;

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    mirrors::site::Site,
    support::{
        cluster::Cluster,
        http::send,
        terminal::answer_prompt,
        wait::{eventually, poll},
    },
};

/// Nodes with a bucket, which upload only when they are told to.
struct Bench {
    site: Site,
    /// The first node's AMQP URL.
    amqp: String,
    _cluster: Cluster,
    _bucket: TempDir,
}

impl Bench {
    fn start(start: fn(&mut dyn FnMut() -> Vec<String>) -> Cluster) -> Self {
        Self::start_with(start, &[])
    }

    fn start_with(start: fn(&mut dyn FnMut() -> Vec<String>) -> Cluster, more: &[&str]) -> Self {
        let bucket = tempfile::tempdir().expect("a directory");
        let url = bucket.path().join("bucket");
        fs::create_dir(&url).expect("the bucket's directory");
        let mut settings = vec![
            format!("remote.log.storage.url=file://{}", url.display()),
            "remote.log.upload.interval.ms=3600000".to_owned(),
            "log.retention.check.interval.ms=200".to_owned(),
            "offsets.topic.num.partitions=3".to_owned(),
            "http.listen=127.0.0.1:0".to_owned(),
            "amqp.listen=127.0.0.1:0".to_owned(),
        ];
        settings.extend(more.iter().map(|setting| (*setting).to_owned()));
        let cluster = start(&mut || settings.iter().map(|setting| format!("--set={setting}")).collect());
        cluster.ignore_disk_use();

        let nodes: Vec<_> = cluster.nodes.iter().flatten().collect();
        let brokers = nodes.iter().map(|node| node.bootstrap.clone()).collect();
        let site = Site { brokers, urls: nodes.iter().map(|node| node.http.clone()).collect() };
        site.ok("cluster health --wait");
        eventually("the archive exists", || site.run("tier flush").success);
        Self { site, amqp: nodes[0].amqp.clone(), _cluster: cluster, _bucket: bucket }
    }

    /// The rows that a command prints.
    #[track_caller]
    fn rows(&self, line: &str) -> Vec<Value> {
        let mut document: Value =
            serde_json::from_str(&self.site.ok(&format!("{line} -O json"))).expect("JSON");
        serde_json::from_value(document["data"].take()).expect("rows")
    }

    /// The sum of a field over the rows that a command prints.
    #[track_caller]
    fn total(&self, line: &str, field: &str) -> u64 {
        self.rows(line).iter().filter_map(|row| row[field].as_u64()).sum()
    }

    /// Runs a command without a terminal, and returns the lines of its preview.
    #[track_caller]
    fn warnings_of(&self, line: &str) -> Vec<String> {
        let printed = self.site.run(line);
        assert!(printed.success, "{line}: {}{}", printed.stdout, printed.stderr);
        printed.stderr.lines().filter_map(|line| line.strip_prefix("warning: ")).map(str::to_owned).collect()
    }

    /// Runs a command on a terminal, and asserts that it shows `preview`, asks, and gives up after a "no".
    #[track_caller]
    fn decline(&self, line: &str, preview: &[String]) {
        let (code, shown) =
            answer_prompt(&self.site.bootstrap(), &format!("{line} --timeout 60s"), || "n\n".to_owned());
        assert!(shown.contains("[y/N]") && code == Some(1), "{line}: {code:?} {shown}");
        for warning in preview {
            assert!(shown.contains(warning), "{line}: the terminal lacks '{warning}': {shown}");
        }
    }

    /// Asserts that the events of the last node have a change of this kind by the test's user.
    #[track_caller]
    fn assert_traced(&self, action: &str, resource: &str) {
        let url = self.site.urls.last().expect("a node");
        let events = || send(url, "GET /v1/events?kind=change", &[], b"").1;
        let is_it = |event: &Value| {
            let change = &event["change"];
            change["action"] == action && change["resource"] == resource && change["user"] == "ANONYMOUS"
        };
        let found = poll(|| events()["events"].as_array()?.iter().any(is_it).then_some(()));
        assert!(found.is_some(), "no {action} of {resource} in {}", events());
    }
}
