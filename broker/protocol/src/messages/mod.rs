//! Message definitions, one module per API. Each `message!` lists the fields and the versions that include them.
//! Flexible versions automatically use compact strings, bytes and arrays. Alluvium-specific fields use tags of 10,000
//! and above, which Kafka clients skip.
//!
//! A field is declared as `name: Type = versions`, optionally followed by:
//! - `null versions`: the versions in which it is nullable (all by default);
//! - `tag number`: makes it a tagged field in flexible versions;
//! - `default value`: its value when absent from the wire.

use std::ops::RangeBounds;

use super::primitive::{DecodeError, Field, Reader, Writer};

pub mod add_offsets_to_txn;
pub mod add_partitions_to_txn;
pub mod alter_client_quotas;
pub mod alter_configs;
pub mod alter_partition_reassignments;
pub mod alter_replica_log_dirs;
pub mod alter_share_group_offsets;
pub mod alter_user_scram_credentials;
pub mod api_versions;
pub mod consumer_group_describe;
pub mod consumer_group_heartbeat;
pub mod create_acls;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_acls;
pub mod delete_groups;
pub mod delete_records;
pub mod delete_share_group_offsets;
pub mod delete_topics;
pub mod describe_acls;
pub mod describe_client_quotas;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_groups;
pub mod describe_log_dirs;
pub mod describe_producers;
pub mod describe_quorum;
pub mod describe_share_group_offsets;
pub mod describe_topic_partitions;
pub mod describe_transactions;
pub mod describe_user_scram_credentials;
pub mod elect_leaders;
pub mod end_txn;
pub mod fetch;
pub mod find_coordinator;
pub mod heartbeat;
pub mod incremental_alter_configs;
pub mod init_producer_id;
pub mod join_group;
pub mod leave_group;
pub mod list_config_resources;
pub mod list_groups;
pub mod list_offsets;
pub mod list_partition_reassignments;
pub mod list_transactions;
pub mod metadata;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
pub mod produce;
pub mod relay_http;
pub mod sasl_authenticate;
pub mod sasl_handshake;
pub mod share_acknowledge;
pub mod share_fetch;
pub mod share_group_describe;
pub mod share_group_heartbeat;
pub mod sync_group;
pub mod txn_offset_commit;
pub mod unregister_broker;
pub mod update_features;
pub mod write_txn_markers;

#[cfg(test)]
mod schemas;
#[cfg(test)]
mod tests;

/// Associates a request type with its API key and response type.
pub trait Request: Field {
    /// The API key.
    const KEY: i16;
    /// First version with compact lengths and tagged fields; `i16::MAX` if there is none.
    const FLEXIBLE: i16;
    type Response: Field;
}

/// Expands to a field's declared default, or to `Default::default()` if it has none.
macro_rules! default_of {
    () => {
        Default::default()
    };
    ($value:expr) => {
        $value
    };
}

macro_rules! tag_of {
    () => {
        None::<u32>
    };
    ($tag:literal) => {
        Some($tag)
    };
}

macro_rules! nullable_in {
    ($version:expr) => {
        true
    };
    ($version:expr, $range:expr) => {
        carries(&($range), $version)
    };
}

/// Implements `Field::throttle_time_ms` for a field of that name. Expands to nothing for other fields.
macro_rules! throttle_in {
    (throttle_time_ms) => {
        fn throttle_time_ms(&mut self) -> Option<&mut i32> {
            Some(&mut self.throttle_time_ms)
        }
    };
    ($other:ident) => {};
}

macro_rules! message {
    ($(#[$meta:meta])* $name:ident {
        $($(#[$field_meta:meta])* $field:ident: $type:ty = $range:expr
            $(, null $null:expr)? $(, tag $tag:literal)? $(, default $default:expr)?;)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "the fields are Kafka's, under Kafka's names")]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: default_of!($($default)?),)* }
            }
        }

        impl Field for $name {
            const MIN_WIRE_SIZE: usize = 1;

            $(super::throttle_in!($field);)*

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                let mut message = Self::default();
                let version = reader.version();
                $(
                    if const { tag_of!($($tag)?).is_none() } && carries(&($range), version) {
                        let null_error = concat!("null in ", stringify!($field));
                        super::read_field(&mut message.$field, reader, nullable_in!(version $(, $null)?), null_error)?;
                    }
                )*
                reader.tagged(&mut |tag, field| {
                    $($(
                        if tag == $tag && carries(&($range), version) {
                            message.$field = Field::read(field)?;
                            return Ok(true);
                        }
                    )?)*
                    let _ = (tag, field);
                    Ok(false)
                })?;
                Ok(message)
            }

            fn write(&self, writer: &mut Writer) {
                let version = writer.version();
                $(
                    if const { tag_of!($($tag)?).is_none() } && carries(&($range), version) {
                        super::write_field(&self.$field, writer, nullable_in!(version $(, $null)?));
                    }
                )*
                if !writer.flexible() {
                    return;
                }
                if const { $(tag_of!($($tag)?).is_none() &&)* true } {
                    writer.unsigned_varint(0);
                } else {
                    let _defaults = Self::default();
                    super::write_tagged(writer, &[$($(
                        super::TaggedField {
                            tag: $tag,
                            is_present: carries(&($range), version) && self.$field != _defaults.$field,
                            write: &|writer| self.$field.write(writer),
                        },
                    )?)*]);
                }
            }
        }

        #[cfg(test)]
        impl super::schemas::Described for $name {
            fn shape() -> super::schemas::Shape {
                super::schemas::Shape::Structure(vec![
                    $(super::schemas::Row {
                        name: stringify!($field),
                        shape: <$type as super::schemas::Described>::shape(),
                        carried: |version| carries(&($range), version),
                        nullable: |version| {
                            let _ = version;
                            <$type as super::schemas::Described>::NULLABLE
                                && nullable_in!(version $(, $null)?)
                        },
                        tag: tag_of!($($tag)?),
                        default: format!("{:?}", Self::default().$field),
                    },)*
                ])
            }
        }

        #[cfg(test)]
        impl super::tests::Sample for $name {
            fn sample(rng: &mut super::tests::Rng) -> Self {
                let mut message = Self::default();
                $(
                    if carries(&($range), rng.version) {
                        message.$field = super::tests::Sample::sample(rng);
                        if message.$field.is_null() && !nullable_in!(rng.version $(, $null)?) {
                            message.$field = super::tests::Sample::sample_some(rng);
                        }
                    }
                )*
                message
            }
        }
    };
}

/// Implements `Field` for a nullable struct, encoded with a prefix byte: -1 for null, 1 for present.
macro_rules! nullable {
    ($name:ident) => {
        impl Field for Option<$name> {
            const MIN_WIRE_SIZE: usize = 1;

            fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
                if i8::read(reader)? < 0 { Ok(None) } else { $name::read(reader).map(Some) }
            }

            fn write(&self, writer: &mut Writer) {
                match self {
                    Some(structure) => {
                        1_i8.write(writer);
                        structure.write(writer);
                    }
                    None => (-1_i8).write(writer),
                }
            }

            fn is_null(&self) -> bool {
                self.is_none()
            }
        }
    };
}
use default_of;
use message;
use nullable;
use nullable_in;
use tag_of;
use throttle_in;

fn carries(versions: &impl RangeBounds<i16>, version: i16) -> bool {
    versions.contains(&version)
}

fn read_field<T: Field>(
    field: &mut T,
    reader: &mut Reader,
    is_nullable: bool,
    null_error: &'static str,
) -> Result<(), DecodeError> {
    *field = T::read(reader)?;
    if field.is_null() && !is_nullable { Err(DecodeError::Malformed(null_error)) } else { Ok(()) }
}

fn write_field<T: Field>(field: &T, writer: &mut Writer, is_nullable: bool) {
    if field.is_null() && !is_nullable { T::write_empty(writer) } else { field.write(writer) }
}

struct TaggedField<'a> {
    tag: u32,
    /// Whether this version has the field, and its value is not the default.
    is_present: bool,
    write: &'a dyn Fn(&mut Writer),
}

fn write_tagged(writer: &mut Writer, fields: &[TaggedField<'_>]) {
    let present = fields.iter().filter(|field| field.is_present);
    writer.unsigned_varint(present.clone().count() as u32);
    for field in present {
        let mut value = Writer::new(writer.version(), true);
        (field.write)(&mut value);
        let bytes = value.into_bytes();
        writer.unsigned_varint(field.tag);
        writer.unsigned_varint(bytes.len() as u32);
        writer.put(&bytes);
    }
}
