//! The `audit` log target, which records authentications, denials and changes. Disable it with
//! `log.level=info,audit=off`.
//!
//! Anyone can trigger authentication events and denials, so each kind of event is rate-limited. The next line that is
//! logged reports how many events were suppressed. For authorized changes, the rate limit applies only after the first
//! hundred changes in a request. Names are quoted and escaped, so a client cannot forge a log line.

use std::fmt::Display;

use alluvium_security::{authorizer::Decision, log_limit::LineLimit, sasl::Mechanism};
use replication::metadata::access::acl::{Operation, ResourceType};

use crate::{broker::Broker, context::Context};

/// Maximum lines per second for each rate-limited kind of event.
const LINES: u64 = 100;
/// Logged names are truncated to this many bytes.
const NAME_BYTES: usize = 512;

fn short(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES)]
}

/// Records a successful authentication.
pub fn authenticated(broker: &Broker, context: &Context, mechanism: &str) {
    static LIMIT: LineLimit = LineLimit::new(LINES);
    broker.metrics.authentications.with_label_values(&[mechanism, "ok"]).inc();
    if mechanism == Mechanism::OauthBearer.name() {
        super::directory_groups::warn_if_missing(broker, context);
    }
    if let Some(suppressed) = LIMIT.allow(broker.clock.now_ms()) {
        let principal = short(context.principal.as_str());
        let peer = context.peer;
        let groups = (!context.groups.is_empty()).then(|| context.groups.to_string());
        tracing::info!(target: "audit", principal, groups, %peer, mechanism, suppressed, "signed in");
    }
}

/// Records a failed authentication.
pub fn rejected(broker: &Broker, context: &Context, mechanism: &str, reason: &str) {
    static LIMIT: LineLimit = LineLimit::new(LINES);
    broker.metrics.authentications.with_label_values(&[mechanism, "failed"]).inc();
    if let Some(suppressed) = LIMIT.allow(broker.clock.now_ms()) {
        let reason = short(reason);
        let peer = context.peer;
        tracing::info!(target: "audit", %peer, mechanism, reason, suppressed, "sign-in failed");
    }
}

/// Records an authorization decision. Allowed operations are logged only if they modify the cluster. `before` is the
/// number of earlier decisions for the same request.
pub fn decided(
    broker: &Broker,
    context: &Context,
    operation: Operation,
    (resource_type, name): (ResourceType, &str),
    decision: Decision<'_>,
    before: u64,
) {
    use Operation::{Alter, AlterConfigs, Create, Delete};
    static LIMIT: LineLimit = LineLimit::new(LINES);

    let is_allowed = decision.allows();
    let is_change = matches!(operation, Create | Delete | Alter | AlterConfigs);
    if is_allowed && (context.is_forwarded || !is_change) {
        return;
    }
    if !is_allowed {
        broker.metrics.denied.with_label_values(&[resource_type.name()]).inc();
    }

    let outcome = if is_allowed { "allowed" } else { "denied" };
    let is_rate_limited = !is_allowed || before >= LINES;
    let suppressed = if is_rate_limited { LIMIT.allow(broker.clock.now_ms()) } else { Some(0) };
    if let Some(suppressed) = suppressed {
        tracing::info!(
            target: "audit",
            principal = short(context.principal.as_str()),
            peer = %context.peer,
            api = context.api,
            operation = operation.name(),
            resource = format!("{}:{}", resource_type.name(), short(name)),
            rule = decision.to_string(),
            suppressed,
            "{outcome}"
        );
    }
}

/// Records an authorized request to change a user, ACL, quota or feature level. It is logged up front, because the
/// change proceeds even if the client disconnects.
pub fn change_requested(context: &Context, change: &str, subject: impl Display) {
    if !context.is_forwarded {
        let principal = context.principal.as_str();
        let peer = context.peer;
        let subject = subject.to_string();
        tracing::info!(target: "audit", principal, %peer, subject, "asks to {change}");
    }
}
