//! Validates, decodes and encodes the payload of a record, as the message that its *indexes* name: the message's
//! position in the schema, at each level of nesting.

use prost_reflect::MessageDescriptor;

use super::{Protobuf, encode, indexes::FIRST_MESSAGE, json, validate::Validator};
use crate::{
    tree::{Counted, LEVELS},
    wire::Framed,
    work::turn,
};

impl Protobuf {
    /// Returns the message that a record names, and its payload without the message indexes.
    pub(crate) fn message_of<'a>(
        &self,
        framed: &Framed<'a>,
    ) -> Result<(MessageDescriptor, &'a [u8]), String> {
        let mut payload = framed.payload;
        // The indexes are in the schema ID header if the record has one, and otherwise precede the payload.
        let message = match framed.indexes {
            Some([]) => self.message_at(FIRST_MESSAGE),
            Some(indexes) => self.message_at(indexes),
            None => self.take_message_indexes(&mut payload),
        };

        let message = message.ok_or("its message indexes name no message of the schema")?;
        Ok((message, payload))
    }

    pub(crate) fn validate(&self, framed: &Framed<'_>) -> Result<(), String> {
        let (message, payload) = self.message_of(framed)?;
        Ok(Validator::new(payload.len()).check(&message, payload, 0)?)
    }

    pub(crate) fn decode(&self, framed: &Framed<'_>) -> Result<Vec<u8>, String> {
        let (message, payload) = self.message_of(framed)?;
        Ok(json::write(&message, payload)?)
    }

    pub(crate) fn encode(&self, indexes: &[u8], json: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let message = self.message_at(indexes).ok_or("the schema has no message")?;

        let counted = Counted::new(json, LEVELS)?;
        // The guard keeps other large operations from running meanwhile.
        let _turn = turn(encode::memory(&counted, json.len()));
        let payload = encode::message(&message, &counted.parse()?, 0)?;

        // Encoding does not check everything, such as required fields.
        Validator::new(payload.len()).check(&message, &payload, 0)?;
        out.extend(payload);
        Ok(())
    }
}
