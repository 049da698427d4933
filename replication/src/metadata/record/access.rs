//! Encodes and decodes user, ACL and quota records. The parent module documents the format.

use std::{io, sync::Arc};

use bytes::{Buf, BufMut, BytesMut};

use super::{get_bytes, get_text, malformed, put_bytes, put_text};
use crate::metadata::access::{
    AccessChange, AccessKey, Credential, Entity, Part, Quota, Rate, Scram, Secret,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};

pub(super) fn kind(change: &AccessChange) -> u16 {
    match change {
        AccessChange::Credential(..) => 10,
        AccessChange::DecoyKey(_) => 11,
        AccessChange::AclAdded(_) => 12,
        AccessChange::AclRemoved(_) => 13,
        AccessChange::Quota(..) => 14,
        AccessChange::Key(..) => 19,
    }
}

pub(super) fn put(out: &mut BytesMut, change: &AccessChange) {
    match change {
        AccessChange::Credential(user, scram, credential) => {
            put_text(out, user);
            out.put_i8(*scram as i8);
            out.put_u32(credential.as_ref().map_or(0, |credential| credential.iterations));
            credential.iter().for_each(|it| out.put_u64(it.user_id));
            for secret in credential.iter().flat_map(|it| [&it.salt, &it.stored_key, &it.server_key]) {
                put_bytes(out, &secret.0);
            }
        }
        AccessChange::DecoyKey(key) => put_bytes(out, &key.0),
        AccessChange::AclAdded(acl) | AccessChange::AclRemoved(acl) => {
            out.put_slice(&[
                acl.resource_type as u8,
                acl.pattern as u8,
                acl.operation as u8,
                acl.permission as u8,
            ]);
            [&acl.name, &acl.principal, &acl.host].into_iter().for_each(|text| put_text(out, text));
        }
        AccessChange::Quota(Entity { user, client, ip }, quota, rate) => {
            for part in [user, client, ip] {
                match part {
                    Part::Absent => out.put_u8(0),
                    Part::Default => out.put_u8(1),
                    Part::Named(name) => {
                        out.put_u8(2);
                        put_text(out, name);
                    }
                }
            }
            out.put_i8(*quota as i8);
            out.put_f64(rate.map_or(0.0, Rate::value));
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

/// Decodes the body of a record of kind 10 to 14, or 19.
pub(super) fn get(bytes: &mut &[u8], kind: u16) -> io::Result<AccessChange> {
    Ok(match kind {
        10 => AccessChange::Credential(
            get_name(bytes)?,
            get_number(bytes, Scram::from_number)?,
            get_credential(bytes)?,
        ),
        11 => AccessChange::DecoyKey(Secret(get_bytes(bytes)?)),
        12 => AccessChange::AclAdded(get_acl(bytes)?),
        13 => AccessChange::AclRemoved(get_acl(bytes)?),
        19 => AccessChange::Key(get_name(bytes)?, get_key(bytes)?),
        _ => {
            let entity = Entity { user: get_part(bytes)?, client: get_part(bytes)?, ip: get_part(bytes)? };
            AccessChange::Quota(
                entity,
                get_number(bytes, Quota::from_number)?,
                Rate::new(bytes.try_get_f64()?),
            )
        }
    })
}

fn get_credential(bytes: &mut &[u8]) -> io::Result<Option<Credential>> {
    let iterations @ 1.. = bytes.try_get_u32()? else { return Ok(None) };
    let user_id = bytes.try_get_u64()?;
    let mut secret = || get_bytes(bytes).map(Secret);
    Ok(Some(Credential {
        user_id,
        iterations,
        salt: secret()?,
        stored_key: secret()?,
        server_key: secret()?,
    }))
}

fn get_key(bytes: &mut &[u8]) -> io::Result<Option<AccessKey>> {
    match bytes.try_get_u8()? {
        0 => return Ok(None),
        1 => {}
        other => return Err(malformed(format!("unknown access key state {other}"))),
    }
    let (user, user_id, created_ms) = (get_name(bytes)?, bytes.try_get_u64()?, bytes.try_get_i64()?);
    Ok(Some(AccessKey { user, user_id, created_ms, secret: Secret(get_bytes(bytes)?) }))
}

fn get_acl(bytes: &mut &[u8]) -> io::Result<Acl> {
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
        0 => Ok(Part::Absent),
        1 => Ok(Part::Default),
        2 => get_name(bytes).map(Part::Named),
        other => Err(malformed(format!("unknown quota entity component kind {other}"))),
    }
}

fn get_name(bytes: &mut &[u8]) -> io::Result<Arc<str>> {
    get_text(bytes).map(Arc::from)
}

fn get_number<T>(bytes: &mut &[u8], known: fn(i8) -> Option<T>) -> io::Result<T> {
    let number = bytes.try_get_i8()?;
    known(number).ok_or_else(|| malformed(format!("{number} is not a valid {}", std::any::type_name::<T>())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{MetadataImage, MetadataRecord};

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
        image.to_records().into_iter().for_each(|record| again.apply(record));
        assert_eq!((again.access.count(), again.access), (4, image.access));
    }
}
