//! The properties of a message: a `u16` with one flag per property, from the highest bit on, and then those that are set.

use bytes::{Buf, BufMut, Bytes};

use super::{
    table::{Table, Value},
    wire::{Malformed, put_short_string, short_string},
};

trait Field: Sized {
    fn get(input: &mut Bytes) -> Result<Self, Malformed>;
    fn put(&self, out: &mut Vec<u8>);
}

impl Field for u8 {
    fn get(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(input.try_get_u8()?)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(*self);
    }
}

impl Field for u64 {
    fn get(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(input.try_get_u64()?)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(*self);
    }
}

impl Field for Bytes {
    fn get(input: &mut Bytes) -> Result<Self, Malformed> {
        short_string(input)
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_short_string(out, self);
    }
}

impl Field for Table {
    fn get(input: &mut Bytes) -> Result<Self, Malformed> {
        Self::decode(input)
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }
}

macro_rules! properties {
    ($($bit:literal $name:ident: $type:ty,)*) => {
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Properties {
            $(pub $name: Option<$type>,)*
        }

        impl Properties {
            pub fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
                let flags = input.try_get_u16()?;
                if flags & 0b11 != 0 {
                    return Err(Malformed("a message has an unknown property"));
                }
                Ok(Self { $($name: (flags >> $bit & 1 == 1).then(|| Field::get(input)).transpose()?,)* })
            }

            pub fn encode(&self, out: &mut Vec<u8>) {
                out.put_u16(0 $(| u16::from(self.$name.is_some()) << $bit)*);
                $(if let Some(value) = &self.$name {
                    Field::put(value, out);
                })*
            }
        }
    };
}

properties! {
    15 content_type: Bytes,
    14 content_encoding: Bytes,
    13 headers: Table,
    12 delivery_mode: u8,
    11 priority: u8,
    10 correlation_id: Bytes,
    9 reply_to: Bytes,
    8 expiration: Bytes,
    7 message_id: Bytes,
    6 timestamp: u64,
    5 kind: Bytes,
    4 user_id: Bytes,
    3 app_id: Bytes,
    2 cluster_id: Bytes,
}

impl Properties {
    /// How many of the headers can become headers of the record.
    pub fn text_header_count(&self) -> usize {
        self.headers.as_ref().map_or(0, Table::text_count)
    }

    pub fn header(&self, name: &str) -> Option<Value> {
        self.headers.as_ref()?.get(name)
    }
}
