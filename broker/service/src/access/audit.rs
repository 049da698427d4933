//! The log target `audit`: who signed in, what was denied, and who changed what. `log.level=info,audit=off` silences it.
//!
//! Anybody can cause sign-ins and denials, so each kind has a limit of lines, and the next line counts those that were left out. Allowed
//! changes come under that limit only after the first hundred of a request. Names are written quoted and escaped, so a client cannot forge a line.

use std::fmt::Display;

use alluvium_security::{authorizer::Decision, log_limit::LineLimit};
use replication::access::acl::{Operation, ResourceType};

use crate::broker::{Broker, Context};

/// Lines a second of each limited kind.
const LINES: u64 = 100;
/// Bytes of a name that are logged.
const NAME_BYTES: usize = 512;

fn short(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES)]
}

/// A client has shown who it is.
pub fn signed_in(broker: &Broker, context: &Context, mechanism: &str) {
    static LIMIT: LineLimit = LineLimit::new(LINES);
    broker.metrics.sign_ins.with_label_values(&[mechanism, "ok"]).inc();
    if let Some(suppressed) = LIMIT.allow(broker.clock.now_ms()) {
        let (principal, peer) = (short(context.principal.as_str()), context.peer);
        tracing::info!(target: "audit", principal, %peer, mechanism, suppressed, "signed in");
    }
}

/// A client has failed to.
pub fn refused(broker: &Broker, context: &Context, mechanism: &str, reason: &str) {
    static LIMIT: LineLimit = LineLimit::new(LINES);
    broker.metrics.sign_ins.with_label_values(&[mechanism, "failed"]).inc();
    if let Some(suppressed) = LIMIT.allow(broker.clock.now_ms()) {
        let (reason, peer) = (short(reason), context.peer);
        tracing::info!(target: "audit", %peer, mechanism, reason, suppressed, "sign-in failed");
    }
}

/// The authorizer has decided. Of what it allows, only operations that change the cluster are logged. `before` counts the earlier
/// decisions about the same request.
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
    let (verdict, suppressed) = match decision.allows() {
        true if context.is_passed_on || !matches!(operation, Create | Delete | Alter | AlterConfigs) => {
            return;
        }
        true if before < LINES => ("allowed", Some(0)),
        true => ("allowed", LIMIT.allow(broker.clock.now_ms())),
        false => {
            broker.metrics.denied.with_label_values(&[resource_type.name()]).inc();
            ("denied", LIMIT.allow(broker.clock.now_ms()))
        }
    };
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
            "{verdict}"
        );
    }
}

/// A client asks for a change of a user, an ACL or a quota, and may. The line comes before the change, which goes on if the client leaves.
pub fn asked(context: &Context, change: &str, subject: impl Display) {
    if !context.is_passed_on {
        let (principal, peer, subject) = (context.principal.as_str(), context.peer, subject.to_string());
        tracing::info!(target: "audit", principal, %peer, subject, "asks to {change}");
    }
}
