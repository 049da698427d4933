//! The frames of calls. All but the API key is encoded with `postcard`.
//!
//! ```text
//! request    API key (i16) | `CallId` | the call's fields | user name
//! response   0 | the response     or     1 | error code | reason     or     nothing, if the call is unknown
//! ```

use std::borrow::Cow;

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::Serialize;

use super::erased::{AnyCall, AnyResult, Descriptor};
use crate::error::ServiceError;

const KEY: [u8; 2] = (-1_i16).to_be_bytes();
const BARE_KEY: [u8; 2] = (-2_i16).to_be_bytes();

/// The bytes of the API key and of the first number.
const HEAD: usize = 3;

const SUCCESS: u8 = 0;
const FAILURE: u8 = 1;

/// Identifies a type of call. A new one is `Plain`, with an unused number from 32 to 127. The lower numbers and the other
/// forms date from earlier versions. `tests/layout/calls.txt` lists all but 4 and 84, which 0.3.0 still accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallId {
    Plain(u8),
    Nested(u8, u8),
    /// The second number follows the call's first field, which must be a `PartitionId`.
    AroundPartition(u8, u8),
    /// Under API key -2. The response has no leading 0, and is empty after any error.
    Bare(u8),
}

impl CallId {
    fn head(self) -> [u8; HEAD] {
        match self {
            Self::Plain(first) | Self::Nested(first, _) | Self::AroundPartition(first, _) => {
                [KEY[0], KEY[1], first]
            }
            Self::Bare(number) => [BARE_KEY[0], BARE_KEY[1], number],
        }
    }

    /// The rest of a frame that has this ID.
    fn strip(self, frame: &[u8]) -> Option<Cow<'_, [u8]>> {
        let rest = frame.strip_prefix(&self.head())?;
        Some(match self {
            Self::Plain(_) | Self::Bare(_) => rest.into(),
            Self::Nested(_, second) => rest.strip_prefix(&[second])?.into(),
            Self::AroundPartition(_, second) => {
                let (partition, rest) = rest.split_at(partition_bytes(rest)?);
                [partition, rest.strip_prefix(&[second])?].concat().into()
            }
        })
    }
}

/// The encoded length of the `PartitionId` with which `fields` begins.
fn partition_bytes(fields: &[u8]) -> Option<usize> {
    let (_partition, rest) = postcard::take_from_bytes::<PartitionId>(fields).ok()?;
    Some(fields.len() - rest.len())
}

pub(super) fn append(frame: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, frame).expect("these types can be encoded")
}

pub(super) fn encode_call(call: &dyn AnyCall, user: &Principal) -> Bytes {
    let id = call.descriptor().id;
    let mut frame = Vec::with_capacity(256);
    frame.extend(id.head());
    if let CallId::Nested(_, second) | CallId::AroundPartition(_, second) = id {
        frame.push(second);
    }

    frame = call.append_to(frame);
    if let CallId::AroundPartition(..) = id {
        // Move the ID's second number from before the partition to after it.
        let length = partition_bytes(&frame[HEAD + 1..]).expect("the call begins with a partition");
        frame[HEAD..=HEAD + length].rotate_left(1);
    }

    append(frame, &user.name()).into()
}

/// Whether the frame is a call, and not a Kafka request.
pub(super) fn is_call(frame: &[u8]) -> bool {
    frame.starts_with(&KEY) || frame.starts_with(&BARE_KEY)
}

/// Returns `None` if the call is unknown or malformed.
pub(super) fn decode_call(known: &[&Descriptor], frame: &[u8]) -> Option<(Box<dyn AnyCall>, Principal)> {
    let (descriptor, fields) =
        known.iter().find_map(|descriptor| Some((descriptor, descriptor.id.strip(frame)?)))?;
    let (call, rest) = (descriptor.decode)(&fields)?;
    let user = Principal::user(postcard::from_bytes(rest).ok()?);
    Some((call, user))
}

pub(super) fn encode_result(call: &Descriptor, result: AnyResult) -> Bytes {
    Bytes::from(match (call.id, result) {
        (CallId::Bare(_), Ok(response)) => (call.append_response)(Vec::new(), response),
        (CallId::Bare(_), Err(_)) => Vec::new(),
        (_, Ok(response)) => (call.append_response)(vec![SUCCESS], response),
        (_, Err(failure)) => append(vec![FAILURE], &(failure.error.number(), failure.reason)),
    })
}

pub(super) fn decode_result(call: &Descriptor, frame: &[u8]) -> AnyResult {
    let result = match (call.id, frame) {
        (CallId::Bare(_), response) | (_, [SUCCESS, response @ ..]) => {
            (call.decode_response)(response).map(Ok)
        }
        (_, [FAILURE, error @ ..]) => decode_error(error).map(Err),
        _ => None,
    };
    result.ok_or(ErrorCode::NetworkException)?
}

fn decode_error(fields: &[u8]) -> Option<ServiceError> {
    let (number, reason) = postcard::from_bytes::<(i16, &str)>(fields).ok()?;
    let code = ErrorCode::from_number(number).unwrap_or(ErrorCode::UnknownServerError);
    Some(ServiceError::new(code, reason))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use serde::Deserialize;
    use uuid::Uuid;

    use super::*;
    use crate::{broker::Broker, rpc::Call};

    const IDS: [CallId; 4] =
        [CallId::Plain(0), CallId::Nested(1, 1), CallId::AroundPartition(2, 1), CallId::Bare(0)];

    #[derive(Clone, Serialize, Deserialize)]
    struct Echo<const FORM: usize>(PartitionId, String);

    impl<const FORM: usize> Call for Echo<FORM> {
        type Response = String;
        const ID: CallId = IDS[FORM];

        async fn handle(self, _: &Arc<Broker>, _: &Principal) -> Result<String, ServiceError> {
            Ok(self.1)
        }
    }

    /// The forms of `CallId` are the encodings of nested enums. `Some` is variant 1.
    #[derive(Serialize)]
    enum Earlier<'a> {
        Plain(PartitionId, &'a str),
        Nested(Option<(PartitionId, &'a str)>),
        AroundPartition(PartitionId, Option<&'a str>),
    }

    fn known() -> [&'static Descriptor; 4] {
        [
            Descriptor::of::<Echo<0>>(),
            Descriptor::of::<Echo<1>>(),
            Descriptor::of::<Echo<2>>(),
            Descriptor::of::<Echo<3>>(),
        ]
    }

    proptest! {
        #[test]
        fn each_form_of_a_call_is_read_by_both_versions(topic: u128, index: i32, text: String) {
            let partition = PartitionId::new(Uuid::from_u128(topic), index);
            let earlier = [
                (KEY, Earlier::Plain(partition, &text)),
                (KEY, Earlier::Nested(Some((partition, &text)))),
                (KEY, Earlier::AroundPartition(partition, Some(&text))),
                (BARE_KEY, Earlier::Plain(partition, &text)),
            ];
            for (id, earlier) in IDS.into_iter().zip(earlier) {
                let frame = append(Vec::new(), &earlier);
                prop_assert!(decode_call(&known(), &frame).is_none());
                let frame = append(frame, &"ann");
                prop_assert!(decode_call(&known(), &frame[..frame.len() - 1]).is_none());
                let (call, user) = decode_call(&known(), &frame).unwrap();
                prop_assert_eq!(call.descriptor().id, id);
                prop_assert_eq!(call.append_to(Vec::new()), append(Vec::new(), &(partition, &text)));
                prop_assert_eq!(encode_call(&*call, &user), frame);
            }
        }

        #[test]
        fn a_damaged_frame_is_rejected_or_read_as_a_whole_call(at in 0..26_usize, byte: u8, length in 0..40_usize) {
            let mut frame = encode_call(&Echo::<2>(PartitionId::new(Uuid::max(), 300), "text".into()), &Principal::user("ann")).to_vec();
            frame[at] = byte;
            frame.truncate(length);
            if let Some((call, user)) = decode_call(&known(), &frame) {
                prop_assert!(decode_call(&known(), &encode_call(&*call, &user)).is_some());
            }
            prop_assert!(decode_result(known()[0], &frame).is_err());
        }
    }

    #[test]
    fn results_are_read_by_both_versions() {
        let [plain, .., bare] = known();
        let error = ErrorCode::NotController;
        for earlier in [Ok("done"), Err((error.number(), "why"))] {
            let frame = append(Vec::new(), &earlier);
            assert_eq!(encode_result(plain, decode_result(plain, &frame)), frame);
        }
        let frame = append(Vec::new(), &"done");
        assert_eq!(encode_result(bare, decode_result(bare, &frame)), frame);
        assert!(encode_result(bare, Err(error.into())).is_empty() && decode_result(bare, &[]).is_err());
    }
}
