//! MQTT's data types, and the properties of version 5.

use bytes::{Buf, BufMut, Bytes};

use crate::reason::{Code, Reason};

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

/// Reads a variable byte integer.
pub(crate) fn varint(input: &mut impl Buf) -> Result<u32, Reason> {
    let mut value = 0;
    for shift in [0, 7, 14, 21] {
        let byte = input.try_get_u8()?;
        value |= u32::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Code::Malformed.because("a length has more than four bytes"))
}

fn take(input: &mut Bytes, length: usize) -> Result<Bytes, Reason> {
    if length <= input.len() {
        Ok(input.split_to(length))
    } else {
        Err(Code::Malformed.because("the packet is truncated"))
    }
}

pub(crate) fn binary(input: &mut Bytes) -> Result<Bytes, Reason> {
    let length = input.try_get_u16()?;
    take(input, length.into())
}

pub(crate) fn string(input: &mut Bytes) -> Result<String, Reason> {
    let text = str::from_utf8(&binary(input)?).ok().filter(|it| !it.contains('\0')).map(str::to_owned);
    text.ok_or_else(|| Code::Malformed.because("a string is not UTF-8, or contains a null character"))
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// `bytes` has at most 65,535.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u16(bytes.len() as u16);
    out.put_slice(bytes);
}

#[derive(Debug)]
enum Value {
    Number(u32),
    Text(String),
    Binary(Bytes),
}

#[derive(Debug, Default)]
pub(crate) struct Properties {
    values: Vec<(u8, Value)>,
    pub(crate) user: Vec<(String, String)>,
}

impl Properties {
    /// User properties are allowed in every packet.
    pub(crate) fn decode(input: &mut Bytes, allowed: &[u8]) -> Result<Self, Reason> {
        let length = varint(input)? as usize;
        let (input, mut all) = (&mut take(input, length)?, Self::default());
        while let Ok(id) = input.try_get_u8() {
            let value = match id {
                USER if all.user.len() == MAX_USER_PROPERTIES => {
                    return Err(Code::QuotaExceeded
                        .because(format!("a packet has at most {MAX_USER_PROPERTIES} user properties")));
                }
                USER => {
                    all.user.push((string(input)?, string(input)?));
                    continue;
                }
                _ if !allowed.contains(&id) => {
                    return Err(Code::Malformed.because(format!("the packet cannot have property {id}")));
                }
                PAYLOAD_FORMAT | REQUEST_PROBLEMS | REQUEST_RESPONSE => {
                    Value::Number(input.try_get_u8()?.into())
                }
                RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS => {
                    Value::Number(input.try_get_u16()?.into())
                }
                MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | MAX_PACKET_SIZE => {
                    Value::Number(input.try_get_u32()?)
                }
                SUBSCRIPTION_ID => Value::Number(varint(input)?),
                CORRELATION | AUTHENTICATION_DATA => Value::Binary(binary(input)?),
                _ => Value::Text(string(input)?),
            };
            let is_invalid = matches!(
                (id, &value),
                (PAYLOAD_FORMAT | REQUEST_PROBLEMS | REQUEST_RESPONSE, Value::Number(2..))
                    | (RECEIVE_MAXIMUM | MAX_PACKET_SIZE | SUBSCRIPTION_ID, Value::Number(0))
            );
            if is_invalid || all.get(id).is_some() {
                return Err(Code::ProtocolError
                    .because(format!("property {id} is repeated, or has an invalid value")));
            }
            all.values.push((id, value));
        }
        Ok(all)
    }

    fn get(&self, id: u8) -> Option<&Value> {
        self.values.iter().find(|it| it.0 == id).map(|it| &it.1)
    }

    pub(crate) fn number(&self, id: u8) -> Option<u32> {
        if let Value::Number(number) = self.get(id)? { Some(*number) } else { None }
    }

    pub(crate) fn text(&self, id: u8) -> Option<String> {
        if let Value::Text(text) = self.get(id)? { Some(text.clone()) } else { None }
    }

    pub(crate) fn binary(&self, id: u8) -> Option<Bytes> {
        if let Value::Binary(bytes) = self.get(id)? { Some(bytes.clone()) } else { None }
    }
}
