//! The size of the schema registry, on a node that has loaded it.

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    schemas::Schemas,
};

use super::families::Families;

pub(super) fn add(broker: &Broker, families: &mut Families) {
    let Some(image) = broker.state::<Schemas>().known() else { return };
    let (subjects, schemas) = image.counts();
    for (name, help, count) in [
        ("alluvium_schema_subjects", "Subjects in the schema registry", subjects as i64),
        ("alluvium_schema_ids", "Schema IDs in the schema registry", schemas as i64),
        (
            "alluvium_schema_skipped_records",
            "Records of the schemas topic that are unreadable or reuse an ID",
            image.skipped as i64,
        ),
    ] {
        families.gauge(name, help, &[], count);
    }
}
