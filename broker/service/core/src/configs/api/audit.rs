//! Records changed settings in the audit trail.

use std::sync::{Arc, mpsc};

use alluvium_protocol::ErrorCode;
use replication::metadata::Configs;

use super::{
    BROKER, ConfigResource, TOPIC,
    overrides::{self, Find},
};
use crate::{
    access::trail::{self, Actor, Change, SettingChange},
    broker::Broker,
    configs::dead_letter_route::Editor,
    context::Context,
    error::ServiceError,
    tasks,
};

const NODE_STATE: &str = "node.state";

/// Like [`overrides::update`], and records the change in the audit trail, even if the client disconnects meanwhile.
pub(super) async fn update(
    broker: &Arc<Broker>,
    context: &Context,
    resource: &ConfigResource,
    validate_only: bool,
    editor: Option<Editor>,
    change: impl Fn(&Configs, Find) -> Result<Configs, ServiceError> + Send + 'static,
) -> Result<(), ServiceError> {
    // `change` may run twice, so the channel collects the differences of each run. The last one counts.
    let (sender, differences) = mpsc::channel();
    let compared = move |current: &Configs, find: Find| -> Result<Configs, ServiceError> {
        let next = change(current, find)?;
        let mut settings = SettingChange::between(current, &next);
        // Leave out the broker's internal entries, and the settings that are accepted but not stored.
        settings.retain(|setting| find(&setting.name).is_ok_and(|found| found.is_stored()));
        let _ = sender.send(settings);
        Ok(next)
    };

    let broker = Arc::clone(broker);
    let context = context.clone();
    let resource = resource.clone();
    let updating = tasks::spawn(async move {
        let result =
            overrides::update(&broker, resource.kind, &resource.name, validate_only, editor, compared).await;
        if result.is_ok() && !validate_only {
            record(&broker, &context, &resource, differences.try_iter().last().unwrap_or_default());
        }
        result
    });
    updating.await.unwrap_or_else(|_| {
        Err(ServiceError::new(ErrorCode::UnknownServerError, "the change was aborted; see the broker log"))
    })
}

/// Records the values too, because no dynamic setting holds a secret.
fn record(broker: &Broker, context: &Context, resource: &ConfigResource, mut settings: Vec<SettingChange>) {
    let name = &resource.name;
    let subject = match resource.kind {
        TOPIC => format!("topic '{name}'"),
        BROKER if name.is_empty() => "all brokers".to_owned(),
        BROKER => format!("broker {name}"),
        _ => format!("group '{name}'"),
    };

    if let Some(position) = settings.iter().position(|setting| setting.name == NODE_STATE) {
        let SettingChange { old, new, .. } = settings.remove(position);
        let what = match (old.as_deref(), new.as_deref()) {
            (_, Some("maintenance")) => Some(format!("put {subject} into maintenance")),
            (_, Some("leaves")) => Some(format!("began to decommission {subject}")),
            (Some("maintenance" | "leaves"), _) => Some(format!("returned {subject} to service")),
            _ => None,
        };
        if let Some(what) = what {
            let change = Change::new("broker_state_changed", resource.acl_resource(), what);
            trail::record(broker, Actor::Client(context), change);
        }
    }

    if !settings.is_empty() {
        let what = format!("changed the settings of {subject}");
        let change = Change::new("settings_changed", resource.acl_resource(), what);
        trail::record(broker, Actor::Client(context), change.settings(settings));
    }
}
