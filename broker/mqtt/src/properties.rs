//! The properties of MQTT 5: their IDs, and how a packet's list of them is decoded.

use bytes::{Buf, Bytes};

use crate::{
    reason::{Code, Reason},
    wire,
};

pub(crate) const PAYLOAD_FORMAT: u8 = 1;
pub(crate) const MESSAGE_EXPIRY: u8 = 2;
pub(crate) const CONTENT_TYPE: u8 = 3;
pub(crate) const RESPONSE_TOPIC: u8 = 8;
pub(crate) const CORRELATION: u8 = 9;
pub(crate) const SUBSCRIPTION_ID: u8 = 11;
pub(crate) const SESSION_EXPIRY: u8 = 17;
pub(crate) const ASSIGNED_CLIENT_ID: u8 = 18;
pub(crate) const AUTHENTICATION_METHOD: u8 = 21;
pub(crate) const AUTHENTICATION_DATA: u8 = 22;
pub(crate) const REQUEST_PROBLEMS: u8 = 23;
pub(crate) const WILL_DELAY: u8 = 24;
pub(crate) const REQUEST_RESPONSE: u8 = 25;
pub(crate) const REASON_STRING: u8 = 31;
pub(crate) const RECEIVE_MAXIMUM: u8 = 33;
pub(crate) const TOPIC_ALIAS_MAXIMUM: u8 = 34;
pub(crate) const TOPIC_ALIAS: u8 = 35;
pub(crate) const USER: u8 = 38;
pub(crate) const MAX_PACKET_SIZE: u8 = 39;

const MAX_USER_PROPERTIES: usize = 256;

/// The properties of one packet.
#[derive(Debug, Default)]
pub(crate) struct Properties {
    values: Vec<(u8, Value)>,
    /// The user properties, as names and values. A name may repeat.
    pub(crate) user: Vec<(String, String)>,
}

#[derive(Debug)]
enum Value {
    Number(u32),
    Text(String),
    Binary(Bytes),
}

impl Properties {
    /// Reads a list of properties. It may have user properties, and each ID in `allowed` once.
    pub(crate) fn decode(input: &mut Bytes, allowed: &[u8]) -> Result<Self, Reason> {
        let length = wire::varint(input)? as usize;
        let mut encoded = wire::take(input, length)?;

        let mut properties = Self::default();
        while let Ok(id) = encoded.try_get_u8() {
            if id == USER {
                properties.read_user_property(&mut encoded)?;
                continue;
            }
            if !allowed.contains(&id) {
                return Err(Code::Malformed.because(format!("the packet cannot have property {id}")));
            }

            let value = Value::decode(id, &mut encoded)?;
            if !value.is_valid_for(id) || properties.get(id).is_some() {
                let text = format!("property {id} is repeated, or has an invalid value");
                return Err(Code::ProtocolError.because(text));
            }
            properties.values.push((id, value));
        }
        Ok(properties)
    }

    pub(crate) fn number(&self, id: u8) -> Option<u32> {
        let Value::Number(number) = self.get(id)? else { return None };
        Some(*number)
    }

    pub(crate) fn text(&self, id: u8) -> Option<String> {
        let Value::Text(text) = self.get(id)? else { return None };
        Some(text.clone())
    }

    pub(crate) fn binary(&self, id: u8) -> Option<Bytes> {
        let Value::Binary(bytes) = self.get(id)? else { return None };
        Some(bytes.clone())
    }

    fn get(&self, wanted_id: u8) -> Option<&Value> {
        let (_, value) = self.values.iter().find(|(id, _)| *id == wanted_id)?;
        Some(value)
    }

    fn read_user_property(&mut self, input: &mut Bytes) -> Result<(), Reason> {
        if self.user.len() == MAX_USER_PROPERTIES {
            let text = format!("a packet has at most {MAX_USER_PROPERTIES} user properties");
            return Err(Code::QuotaExceeded.because(text));
        }

        let name = wire::string(input)?;
        let value = wire::string(input)?;
        self.user.push((name, value));
        Ok(())
    }
}

impl Value {
    /// Reads a value of the type that the property `id` has.
    fn decode(id: u8, input: &mut Bytes) -> Result<Self, Reason> {
        Ok(match id {
            PAYLOAD_FORMAT | REQUEST_PROBLEMS | REQUEST_RESPONSE => Self::Number(input.try_get_u8()?.into()),
            RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS => Self::Number(input.try_get_u16()?.into()),
            MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | MAX_PACKET_SIZE => {
                Self::Number(input.try_get_u32()?)
            }
            SUBSCRIPTION_ID => Self::Number(wire::varint(input)?),
            CORRELATION | AUTHENTICATION_DATA => Self::Binary(wire::binary(input)?),
            _ => Self::Text(wire::string(input)?),
        })
    }

    fn is_valid_for(&self, id: u8) -> bool {
        let Self::Number(number) = self else { return true };

        match id {
            PAYLOAD_FORMAT | REQUEST_PROBLEMS | REQUEST_RESPONSE => *number <= 1,
            RECEIVE_MAXIMUM | MAX_PACKET_SIZE | SUBSCRIPTION_ID => *number > 0,
            _ => true,
        }
    }
}
