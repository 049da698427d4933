//! What a change of the cluster's settings takes away, other than the records of topics.

use alluvium_config::Config;
use alluvium_security::authorizer::Requester;
use alluvium_service_core::{access::CLUSTER, broker::BrokerInternals, caller::Caller};
use replication::metadata::access::acl::Operation::AlterConfigs;

use super::loss::{Effect, Loss};

/// The changes of a setting that have a consequence.
#[derive(Clone, Copy)]
enum When {
    Lowered,
    /// It gets this value.
    Becomes(&'static str),
    /// It no longer has this value.
    Leaves(&'static str),
    /// The list loses an entry.
    Shortened,
    /// It had a value, and gets another.
    Changed,
}

const LOSES_TOKENS: &str = "clients whose tokens do not fit can no longer authenticate";

const CONSEQUENCES: &[(&str, When, &str)] = &[
    (
        "authorizer.class.name",
        When::Leaves(""),
        "everybody but the super users loses the access that no ACL allows",
    ),
    ("authorizer.class.name", When::Becomes(""), "every client may do everything"),
    ("allow.everyone.if.no.acl.found", When::Becomes("false"), "users lose the resources that have no ACL"),
    (
        "allow.everyone.if.no.acl.found",
        When::Becomes("true"),
        "every user may do everything with the resources that have no ACL",
    ),
    ("super.users", When::Shortened, "those who are left out keep only what ACLs allow"),
    (
        "sasl.enabled.mechanisms",
        When::Shortened,
        "clients of the other mechanisms can no longer authenticate",
    ),
    ("ssl.enabled.protocols", When::Shortened, "clients of the other versions can no longer connect"),
    ("ssl.client.auth", When::Becomes("required"), "clients without a certificate can no longer connect"),
    ("ssl.client.auth", When::Leaves("required"), "clients without a certificate can connect"),
    (
        "ssl.principal.mapping.rules",
        When::Changed,
        "clients with certificates may get other names, which their ACLs lack",
    ),
    ("sasl.oauthbearer.jwks.endpoint.url", When::Changed, LOSES_TOKENS),
    ("sasl.oauthbearer.expected.issuer", When::Changed, LOSES_TOKENS),
    ("sasl.oauthbearer.expected.audience", When::Changed, LOSES_TOKENS),
    (
        "sasl.oauthbearer.sub.claim.name",
        When::Changed,
        "clients with tokens get other names, which their ACLs lack",
    ),
    ("sasl.oauthbearer.groups.claim.name", When::Changed, "the ACLs of groups apply to other clients"),
    ("max.connections.per.ip", When::Lowered, "further connections from an address are rejected"),
    ("offsets.retention.minutes", When::Lowered, "groups that are unused for longer lose their offsets"),
    (
        "mqtt.max.session.expiry.seconds",
        When::Lowered,
        "sessions that disconnect from now on end sooner, with their messages",
    ),
    (
        "group.share.delivery.count.limit",
        When::Lowered,
        "queues dead-letter or drop records after fewer attempts",
    ),
    ("producer.id.expiration.ms", When::Lowered, "a producer's retry after a longer pause is stored twice"),
    (
        "transactional.id.expiration.ms",
        When::Lowered,
        "producers that pause for longer lose their transactional IDs",
    ),
];

pub(super) fn change_settings(caller: &Caller, after: &Config) -> Vec<Loss> {
    let Caller { broker, context } = caller;
    let image = broker.node().metadata();
    let before = broker.config();

    let mut lines = Vec::new();
    for (name, when, consequence) in CONSEQUENCES {
        let old = value(&before, name);
        let new = value(after, name);
        if old != new && when.applies(&old, &new) {
            lines.push(format!("{name} changes from '{old}' to '{new}': {consequence}"));
        }
    }

    let requester = Requester {
        principal: context.principal.as_str(),
        groups: &context.groups,
        host: Some(context.peer.ip()),
    };
    let may_change = |config: &Config| {
        let authorizer = config.security.authorizer.as_ref();
        authorizer.is_none_or(|authorizer| {
            authorizer.decide(&image.access.acls, requester, AlterConfigs, CLUSTER).allows()
        })
    };
    if may_change(&before) && !may_change(after) {
        lines.push(format!("{} could no longer change the cluster's settings", requester.principal));
    }

    lines.into_iter().map(|line| Loss::new(Effect::Other(line), None)).collect()
}

fn value(config: &Config, name: &str) -> String {
    if name == "offsets.retention.minutes" && config.keeps_offsets {
        return "unlimited".to_owned();
    }
    let (value, _) = &config.values[name];
    alluvium_config::find(name).map_or_else(|| value.clone(), |setting| setting.normalize(value))
}

impl When {
    fn applies(self, old: &str, new: &str) -> bool {
        // What is not a number, such as "unlimited", is above all numbers.
        let number = |text: &str| text.parse().unwrap_or(i64::MAX);
        let entries = |list: &str| -> Vec<String> {
            list.split([',', ';'])
                .map(str::trim)
                .filter(|entry| !entry.is_empty())
                .map(str::to_owned)
                .collect()
        };
        match self {
            Self::Lowered => number(new) < number(old),
            Self::Becomes(value) => new == value,
            Self::Leaves(value) => old == value,
            Self::Shortened => entries(old).iter().any(|entry| !entries(new).contains(entry)),
            Self::Changed => !old.is_empty(),
        }
    }
}
