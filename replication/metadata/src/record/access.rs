//! Encodes and decodes user, ACL and quota records. The parent module documents the format.

use std::{io, sync::Arc};

use bytes::{Buf, BufMut, BytesMut};

use super::{
    fields::{get_bytes, get_text, malformed, put_bytes, put_text},
    kind,
};
use crate::access::{
    AccessChange, AccessKey, Credential, Entity, Part, Quota, Rate, Scram, Secret,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};

// The first byte of a quota entity's component.
const PART_ABSENT: u8 = 0;
const PART_DEFAULT: u8 = 1;
const PART_NAMED: u8 = 2;

/// This iteration count stands for a removed credential.
const NO_CREDENTIAL: u32 = 0;
/// This rate stands for a removed quota.
const NO_QUOTA: f64 = 0.0;

pub(super) fn kind_of(change: &AccessChange) -> u16 {
    match change {
        AccessChange::Credential(..) => kind::CREDENTIAL,
        AccessChange::DecoyKey(_) => kind::DECOY_KEY,
        AccessChange::AclAdded(_) => kind::ACL_ADDED,
        AccessChange::AclRemoved(_) => kind::ACL_REMOVED,
        AccessChange::Quota(..) => kind::QUOTA,
        AccessChange::Key(..) => kind::ACCESS_KEY,
    }
}

pub(super) fn put(out: &mut BytesMut, change: &AccessChange) {
    match change {
        AccessChange::Credential(user, scram, credential) => {
            put_text(out, user);
            out.put_i8(*scram as i8);
            match credential {
                Some(credential) => put_credential(out, credential),
                None => out.put_u32(NO_CREDENTIAL),
            }
        }
        AccessChange::DecoyKey(key) => put_bytes(out, &key.0),
        AccessChange::AclAdded(acl) | AccessChange::AclRemoved(acl) => put_acl(out, acl),
        AccessChange::Quota(entity, quota, rate) => {
            put_part(out, &entity.user);
            put_part(out, &entity.client);
            put_part(out, &entity.ip);
            out.put_i8(*quota as i8);
            out.put_f64(rate.map_or(NO_QUOTA, Rate::value));
        }
        AccessChange::Key(id, key) => {
            put_text(out, id);
            out.put_u8(key.is_some().into());
            if let Some(AccessKey { user, user_id, created_ms, secret }) = key {
                put_text(out, user);
                out.put_u64(*user_id);
                out.put_i64(*created_ms);
                put_bytes(out, &secret.0);
            }
        }
    }
}

fn put_credential(out: &mut BytesMut, credential: &Credential) {
    out.put_u32(credential.iterations);
    out.put_u64(credential.user_id);
    put_bytes(out, &credential.salt.0);
    put_bytes(out, &credential.stored_key.0);
    put_bytes(out, &credential.server_key.0);
}

fn put_acl(out: &mut BytesMut, acl: &Acl) {
    out.put_i8(acl.resource_type as i8);
    out.put_i8(acl.pattern as i8);
    out.put_i8(acl.operation as i8);
    out.put_i8(acl.permission as i8);
    put_text(out, &acl.name);
    put_text(out, &acl.principal);
    put_text(out, &acl.host);
}

fn put_part(out: &mut BytesMut, part: &Part) {
    match part {
        Part::Absent => out.put_u8(PART_ABSENT),
        Part::Default => out.put_u8(PART_DEFAULT),
        Part::Named(name) => {
            out.put_u8(PART_NAMED);
            put_text(out, name);
        }
    }
}

pub(super) fn get_credential_change(bytes: &mut &[u8]) -> io::Result<AccessChange> {
    let user = get_name(bytes)?;
    let scram = get_number(bytes, Scram::from_number)?;

    let credential = match bytes.try_get_u32()? {
        NO_CREDENTIAL => None,
        iterations => Some(Credential {
            iterations,
            user_id: bytes.try_get_u64()?,
            salt: get_secret(bytes)?,
            stored_key: get_secret(bytes)?,
            server_key: get_secret(bytes)?,
        }),
    };
    Ok(AccessChange::Credential(user, scram, credential))
}

pub(super) fn get_key_change(bytes: &mut &[u8]) -> io::Result<AccessChange> {
    let id = get_name(bytes)?;

    let exists = bytes.try_get_u8()?;
    let key = match exists {
        0 => None,
        1 => Some(AccessKey {
            user: get_name(bytes)?,
            user_id: bytes.try_get_u64()?,
            created_ms: bytes.try_get_i64()?,
            secret: get_secret(bytes)?,
        }),
        other => return Err(malformed(format!("unknown access key state {other}"))),
    };
    Ok(AccessChange::Key(id, key))
}

pub(super) fn get_quota_change(bytes: &mut &[u8]) -> io::Result<AccessChange> {
    let entity = Entity { user: get_part(bytes)?, client: get_part(bytes)?, ip: get_part(bytes)? };
    let quota = get_number(bytes, Quota::from_number)?;
    let rate = Rate::new(bytes.try_get_f64()?);
    Ok(AccessChange::Quota(entity, quota, rate))
}

pub(super) fn get_secret(bytes: &mut &[u8]) -> io::Result<Secret> {
    get_bytes(bytes).map(Secret)
}

pub(super) fn get_acl(bytes: &mut &[u8]) -> io::Result<Acl> {
    Ok(Acl {
        resource_type: get_number(bytes, ResourceType::from_number)?,
        pattern: get_number(bytes, Pattern::from_number)?,
        operation: get_number(bytes, Operation::from_number)?,
        permission: get_number(bytes, Permission::from_number)?,
        name: get_name(bytes)?,
        principal: get_name(bytes)?,
        host: get_name(bytes)?,
    })
}

fn get_part(bytes: &mut &[u8]) -> io::Result<Part> {
    match bytes.try_get_u8()? {
        PART_ABSENT => Ok(Part::Absent),
        PART_DEFAULT => Ok(Part::Default),
        PART_NAMED => get_name(bytes).map(Part::Named),
        other => Err(malformed(format!("unknown quota entity component kind {other}"))),
    }
}

fn get_name(bytes: &mut &[u8]) -> io::Result<Arc<str>> {
    get_text(bytes).map(Arc::from)
}

fn get_number<T>(bytes: &mut &[u8], from_number: fn(i8) -> Option<T>) -> io::Result<T> {
    let number = bytes.try_get_i8()?;
    from_number(number)
        .ok_or_else(|| malformed(format!("{number} is not a valid {}", std::any::type_name::<T>())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MetadataImage, MetadataRecord};

    #[test]
    fn records_round_trip_and_survive_a_rewrite() {
        let secret = |byte| Secret(vec![byte; 5]);
        let credential = Credential {
            user_id: 9,
            salt: secret(1),
            iterations: 4096,
            stored_key: secret(2),
            server_key: secret(3),
        };
        let acl = |name: &str| Acl {
            resource_type: ResourceType::Group,
            pattern: Pattern::Prefixed,
            name: name.into(),
            principal: "User:ann".into(),
            host: "*".into(),
            operation: Operation::Delete,
            permission: Permission::Deny,
        };
        let entity = Entity { user: Part::Named("ann".into()), client: Part::Default, ip: Part::Absent };
        let mut image = MetadataImage::default();
        for change in [
            AccessChange::Credential("ann".into(), Scram::Sha512, Some(credential)),
            AccessChange::Credential("ann".into(), Scram::Sha256, None),
            AccessChange::DecoyKey(secret(4)),
            AccessChange::AclAdded(acl("a")),
            AccessChange::AclAdded(acl("b")),
            AccessChange::AclRemoved(acl("a")),
            AccessChange::Quota(entity.clone(), Quota::Request, Rate::new(0.5)),
            AccessChange::Quota(entity, Quota::Fetch, None),
            AccessChange::Key(
                "K".into(),
                Some(AccessKey { user: "ann".into(), user_id: 9, created_ms: 7, secret: secret(5) }),
            ),
            AccessChange::Key("L".into(), None),
        ] {
            let record = MetadataRecord::Access(change);
            let bytes = record.encode();
            assert_eq!(MetadataRecord::decode(&bytes).unwrap(), record);
            for at in 0..bytes.len() {
                assert!(MetadataRecord::decode(&bytes[..at]).is_err(), "{record:?} cut at {at}");
                let mut garbled = bytes.clone();
                garbled[at] ^= 0x41;
                assert_ne!(MetadataRecord::decode(&garbled).ok().as_ref(), Some(&record), "at {at}");
            }
            image.apply(record);
        }
        let mut again = MetadataImage::default();
        for record in image.to_records() {
            again.apply(record);
        }
        assert_eq!((again.access.count(), again.access), (4, image.access));
    }
}
