//! `alluvium tier detach`: after a preview, gives a *superseded* cluster a new ID, so that it accepts writes again. A cluster
//! is superseded, and rejects writes, once `alluvium restore --take-over` has given its ID and its archive to another.

use std::collections::BTreeMap;

use alluvium_api::tier::{TierDetach, TierDetachment, TierStatus};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::Failure;
use hyper::Method;
use serde_json::json;

use super::{RESULT, WithResult, post};

const COLUMNS: [Column; 3] =
    [Column::left("FORMER-ID", "former_cluster_id"), Column::left("CLUSTER-ID", "cluster_id"), RESULT];

pub(super) async fn run(context: &Context, urls: &UrlArgs, consent: &Consent) -> Result<Report, Failure> {
    let api = Api::connect(context, urls).await?;
    let mut row = detach(&api, TierDetach { dry_run: true }).await?;
    let former_id = row.former_cluster_id.clone();

    let result = if row.cluster_id.is_some() {
        "already detached"
    } else {
        let status = api.call_for("the bucket", Request::new(Method::GET, "tier".to_owned())).await?;
        for line in consequences(&former_id, &status) {
            warn(line);
        }

        if consent.allows("Detach", vec![former_id], "cluster").await? {
            row = detach(&api, TierDetach { dry_run: false }).await?;
            note(
                "if the nodes have the setting cluster.id, change it to the new ID before you add or replace one",
            );
            "detached"
        } else {
            "would be detached"
        }
    };

    let mut report = Report::new("tier detach", &COLUMNS);
    report.row(json!(WithResult { row, result }));
    Ok(report)
}

async fn detach(api: &Api, body: TierDetach) -> Result<TierDetachment, Failure> {
    api.call_for("the cluster", post("detach", &body)).await
}

/// The warnings of the preview.
fn consequences(former_id: &str, status: &TierStatus) -> Vec<String> {
    let mut lines = vec![
        format!(
            "this cluster gets a new ID, and accepts writes again. The restored cluster keeps {former_id}, and their records \
             diverge: each client must use only one of them"
        ),
        "it never uploads again: the bucket is no longer its backup, and no more records are released, so its disks must hold all \
         that retention keeps"
            .to_owned(),
    ];

    let mut released: BTreeMap<&str, i64> = BTreeMap::new();
    for partition in &status.partitions {
        let topic = &partition.topic;
        let Some((log_start, local_start)) = partition.log_start.zip(partition.local_start) else {
            lines.push(format!(
                "{topic}-{} did not report, and may have released records",
                partition.partition
            ));
            continue;
        };
        if log_start < local_start {
            *released.entry(topic).or_default() += local_start - log_start;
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
