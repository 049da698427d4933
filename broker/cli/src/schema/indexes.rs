//! `alluvium schema indexes`: finds the Protobuf messages whose indexes depend on whether maps and groups are counted.

use alluvium_client::failure::{Exit, Failure};
use serde_json::json;

use super::{VERSION_COLUMNS, codecs, get, items, versions_path};
use crate::{
    http::Api,
    output::{Column, Report},
};

const COLUMNS: [Column; 4] = [
    Column::left("MESSAGE", "message"),
    Column::left("INDEXES", "indexes"),
    Column::left("OLD-INDEXES", "old_indexes"),
    Column::left("OLD-READ-AS", "old_read_as"),
];

pub(super) async fn run(name: &'static str, api: &Api) -> Result<Report, Failure> {
    let mut report = Report::new(name, &[&VERSION_COLUMNS[..3], &COLUMNS].concat());
    // Soft-deleted versions still decode their records.
    let subjects = items(api.call("subjects", get("subjects?deleted=true".to_owned())).await?);
    for subject in subjects.iter().filter_map(|it| it.as_str()) {
        let path = versions_path(subject);
        for number in items(api.call(subject, get(format!("{path}?deleted=true"))).await?) {
            let version = api.call(subject, get(format!("{path}/{number}?deleted=true"))).await?;
            if version["schemaType"] != "PROTOBUF" {
                continue;
            }
            match codecs::parse(api, version).await? {
                Ok((id, schema)) => {
                    for moved in schema.moved_messages() {
                        report.row(json!({
                            "subject": subject, "version": number, "id": id, "message": moved.name,
                            "indexes": moved.indexes, "old_indexes": moved.old_indexes,
                            "old_read_as": moved.old_read_as,
                        }));
                    }
                }
                Err(reason) => report.fail(Failure::local(Exit::Failed, "INVALID_SCHEMA", subject, reason)),
            }
        }
    }
    Ok(report)
}
