//! Admin APIs for ACLs, users and quotas: validation, and the state described afterwards.

mod lockouts;

use alluvium::protocol::{
    Str,
    messages::{create_acls::AclCreation, describe_acls::DescribeAclsRequest},
};
use replication::metadata::access::acl::{Operation::Read, Permission::Allow, ResourceType::Topic};

use super::{
    Endpoints,
    requests::{acl, acls_of},
    start,
};
use crate::support::{wait::eventually, wire::Wire};

fn acls(wire: &mut Wire) {
    let good = acl("ann", Allow, (Topic, Read));
    let literal =
        |name: &str| AclCreation { resource_pattern_type: 3, resource_name: name.into(), ..good.clone() };
    let creations = vec![
        good.clone(),
        literal("tx"),
        literal("*"),
        literal(""),
        AclCreation { resource_type: 4, ..literal("other") },
        AclCreation { principal: "ann".into(), ..good.clone() },
    ];
    for version in 1..=3 {
        let results = wire
            .call(&make!(create_acls::CreateAclsRequest { creations: creations.clone() }), version)
            .results;
        assert_eq!(results.iter().map(|it| it.error_code).collect::<Vec<_>>(), [0, 0, 0, 42, 42, 42]);
    }
    eventually("the ACLs are known", || wire.call(&acls_of("ann"), 3).resources.len() == 3);
    let filter = |pattern_type_filter, name: &str| DescribeAclsRequest {
        pattern_type_filter,
        resource_name_filter: Some(name.into()),
        ..acls_of("ann")
    };
    for (pattern, name, found) in [(2, "tx", 3), (2, "a", 1), (1, "t", 1), (3, "t", 0), (4, "t", 1)] {
        assert_eq!(wire.call(&filter(pattern, name), 1).resources.len(), found, "{pattern} {name}");
    }
    let deleted = wire.call(&make!(delete_acls::DeleteAclsRequest { filters: vec![filter(2, "ty")] }), 2);
    assert_eq!(deleted.filter_results[0].matching_acls.len(), 2);
    eventually("one is left", || wire.call(&acls_of("ann"), 2).resources.len() == 1);
}

fn users(wire: &mut Wire) {
    let new = |name: &str, mechanism, iterations| {
        make!(alter_user_scram_credentials::ScramCredentialUpsertion {
            name: name.into(),
            mechanism,
            iterations,
            salt: "salt".into(),
            salted_password: "salted".into()
        })
    };
    let upsertions = vec![
        new("", 1, 4096),
        new("a", 2, 8192),
        new("b", 1, 1),
        new("c", 1, i32::MAX),
        new("d", 3, 4096),
        new("e", 1, 4096),
        new("e", 2, 4096),
    ];
    let deletions =
        vec![make!(alter_user_scram_credentials::ScramCredentialDeletion { name: "f".into(), mechanism: 1 })];
    let mut results = wire
        .call(
            &make!(alter_user_scram_credentials::AlterUserScramCredentialsRequest { upsertions, deletions }),
            0,
        )
        .results;
    results.sort_by_key(|it| it.user.clone());
    assert_eq!(results.iter().map(|it| it.error_code).collect::<Vec<_>>(), [93, 0, 93, 93, 33, 92, 91]);
    eventually("the one user is described", || {
        let all = wire
            .call(&make!(describe_user_scram_credentials::DescribeUserScramCredentialsRequest {}), 0)
            .results;
        all.iter()
            .map(|it| (&*it.user, it.credential_infos[0].mechanism, it.credential_infos[0].iterations))
            .eq([("a", 2, 8192)])
    });
}

fn quotas(wire: &mut Wire) {
    const BYTES: &str = "producer_byte_rate";
    const CONNECTIONS: &str = "connection_creation_rate";
    for (entity, key, value, code) in [
        ("user=ann", BYTES, 5.0, 0),
        ("user=ann client-id", "request_percentage", 0.5, 0),
        ("ip=127.0.0.9", CONNECTIONS, 5.0, 0),
        ("user=ann", "other", 5.0, 42),
        ("user=ann", BYTES, 0.0, 42),
        ("user=ann", BYTES, 1.5, 42),
        ("user=ann", CONNECTIONS, 5.0, 42),
        ("ip", BYTES, 5.0, 42),
        ("ip user", CONNECTIONS, 5.0, 42),
        ("other", BYTES, 5.0, 42),
        ("", BYTES, 5.0, 42),
    ] {
        let parts = entity.split_whitespace().map(|part| {
            let mut words = part.split('=').map(Str::from);
            make!(describe_client_quotas::EntityData {
                entity_type: words.next().expect("a type"),
                entity_name: words.next()
            })
        });
        let entries = vec![make!(alter_client_quotas::QuotaAlteration {
            entity: parts.collect(),
            ops: vec![make!(alter_client_quotas::OpData { key: key.into(), value })]
        })];
        let response = wire.call(&make!(alter_client_quotas::AlterClientQuotasRequest { entries }), 1);
        assert_eq!(response.entries[0].error_code, code, "{entity} {key}={value}");
    }
    for (kind, match_type, strict, count) in [
        ("ip", 2, true, 1),
        ("user", 0, false, 2),
        ("user", 0, true, 1),
        ("user", 1, false, 0),
        ("client-id", 1, false, 1),
    ] {
        let components = vec![make!(describe_client_quotas::ComponentData {
            entity_type: kind.into(),
            match_type,
            matched: (match_type == 0).then(|| "ann".into())
        })];
        let filter = make!(describe_client_quotas::DescribeClientQuotasRequest { components, strict });
        eventually(&format!("{filter:?} finds {count}"), || {
            wire.call(&filter, 1).entries.expect("entries").len() == count
        });
    }
}

pub(crate) fn check(endpoints: &Endpoints) {
    for check in [acls, users, quotas].iter() {
        check(&mut Wire::open(&endpoints.open));
    }
}

#[test]
fn invalid_items_fail_independently() {
    let (_broker, endpoints) = start(&[]);
    check(&endpoints);
}
