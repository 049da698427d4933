//! Creates the first administrator while a server starts, and shows a generated password.

use std::{io::Write as _, sync::Arc, time::Duration};

use alluvium_config::ADMIN;
use alluvium_service::{
    broker::Broker,
    startup::{AdminSetup, report_lockout},
};
use replication::metadata::access::Secret;
use serde_json::json;

use super::log_lines::Stderr;

/// How long "ready" waits for the user. A node without a quorum then becomes ready, and keeps trying.
const READY_DELAY: Duration = Duration::from_secs(10);

/// Stores `password` for `admin` if the broker has the setting `secure`, and reports a lockout.
pub(super) async fn set_up(broker: &Arc<Broker>, password: Option<Secret>) {
    let weak = Arc::downgrade(broker);
    let is_json = broker.config().log_json;
    let setup = tokio::spawn(async move {
        if let Some(generated) = AdminSetup::run(weak.clone(), password).await {
            show(&generated, is_json);
        }
        tokio::spawn(report_lockout(weak));
    });
    // The task continues after the timeout.
    let _ = tokio::time::timeout(READY_DELAY, setup).await;
}

/// Bypasses `log.level`, which could hide the only copy. `alluvium bundle` recognizes the line by its first words.
fn show(password: &Secret, is_json: bool) {
    let password = String::from_utf8_lossy(&password.0);
    let message =
        format!("generated the password of the user {ADMIN}, which is shown only this once: {password}");

    let line = if is_json { json!({ "level": "WARN", "message": message }).to_string() } else { message };
    // There is nowhere to report that standard error is closed.
    let _ = Stderr { is_json }.write_all(line.as_bytes());
}
