//! `alluvium tier detach`, with a preview.

use std::{collections::BTreeMap, time::Duration};

use alluvium_client::failure::Failure;
use hyper::Method;
use serde_json::{Value, json};

use super::RESULT;
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, items, text},
    terminal::{
        confirmation::Consent,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

/// A broker waits for the controller, and that for the other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const COLUMNS: [Column; 3] =
    [Column::left("FORMER-ID", "former_cluster_id"), Column::left("CLUSTER-ID", "cluster_id"), RESULT];

pub(super) async fn run(context: &Context, urls: &UrlArgs, consent: &Consent) -> Result<Report, Failure> {
    let api = Api::connect(context, urls).await?;
    let mut row = detach(&api, true).await?;
    let former_id = text(&row["former_cluster_id"]).to_owned();

    let result = if row["cluster_id"].is_string() {
        "already detached"
    } else {
        let status = api.call("the bucket", Request::new(Method::GET, "tier".to_owned())).await?;
        for line in consequences(&former_id, &status) {
            warn(line);
        }

        if consent.allows("Detach", vec![former_id], "cluster").await? {
            row = detach(&api, false).await?;
            note(
                "if the nodes have the setting cluster.id, change it to the new ID before you add or replace one",
            );
            "detached"
        } else {
            "would be detached"
        }
    };

    row["result"] = result.into();
    let mut report = Report::new("tier detach", &COLUMNS);
    report.row(row);
    Ok(report)
}

async fn detach(api: &Api, is_preview: bool) -> Result<Value, Failure> {
    let body = json!({"dry_run": is_preview}).to_string();
    let mut request = Request::new(Method::POST, "tier/detach".to_owned()).body(body);
    request.timeout = REQUEST_TIMEOUT;
    api.call("the cluster", request).await
}

fn consequences(former_id: &str, status: &Value) -> Vec<String> {
    let mut lines = vec![
        format!(
            "this cluster gets a new ID, and accepts writes again. The restored cluster keeps {former_id}, and their records \
             diverge: each client must use only one of them"
        ),
        "it never uploads again: the bucket is no longer its backup, and no more records are released, so its disks must hold all \
         that retention keeps"
            .to_owned(),
    ];

    let mut released: BTreeMap<&str, u64> = BTreeMap::new();
    for partition in items(&status["partitions"]) {
        let topic = text(&partition["topic"]);
        match (partition["log_start"].as_u64(), partition["local_start"].as_u64()) {
            (Some(log_start), Some(local_start)) if log_start < local_start => {
                *released.entry(topic).or_default() += local_start - log_start;
            }
            (Some(_), Some(_)) => {}
            _ => lines.push(format!(
                "{topic}-{} did not report, and may have released records",
                partition["partition"]
            )),
        }
    }

    for (topic, offsets) in released {
        lines.push(format!(
            "topic '{topic}' has {} only in the bucket, which this cluster loses when the restored one deletes them",
            count_of(offsets as usize, "released offset")
        ));
    }
    lines
}
