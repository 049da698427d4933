//! The first byte of each packet, which has the packet's type in its upper four bits and flags in the others.
//!
//! ```text
//!  u8 type and flags | variable byte integer: the size of the body | body
//! ```
//! Only PUBLISH has flags that vary. The other constants include the flags that their packets must have.

pub(crate) const CONNECT: u8 = 0x10;
pub(crate) const CONNACK: u8 = 0x20;
pub(crate) const PUBLISH: u8 = 0x30;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const SUBSCRIBE: u8 = 0x82;
pub(crate) const SUBACK: u8 = 0x90;
pub(crate) const UNSUBSCRIBE: u8 = 0xa2;
pub(crate) const UNSUBACK: u8 = 0xb0;
pub(crate) const PINGREQ: u8 = 0xc0;
pub(crate) const PINGRESP: u8 = 0xd0;
pub(crate) const DISCONNECT: u8 = 0xe0;
pub(crate) const AUTH: u8 = 0xf0;

pub(crate) fn is_publish(first_byte: u8) -> bool {
    first_byte & 0xf0 == PUBLISH
}

/// The flags of PUBLISH. From the lowest bit on, they are RETAIN, two bits of QoS, and DUP.
pub(crate) struct PublishFlags {
    pub(crate) retain: bool,
    pub(crate) qos: u8,
    pub(crate) is_duplicate: bool,
}

impl PublishFlags {
    pub(crate) fn decode(first_byte: u8) -> Self {
        Self {
            retain: first_byte & 0b0001 != 0,
            qos: (first_byte >> 1) & 0b11,
            is_duplicate: first_byte & 0b1000 != 0,
        }
    }

    pub(crate) fn first_byte(&self) -> u8 {
        PUBLISH | (u8::from(self.is_duplicate) << 3) | (self.qos << 1) | u8::from(self.retain)
    }
}
