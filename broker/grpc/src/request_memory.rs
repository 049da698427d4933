//! Estimates the memory of a decoded request from its encoded form, so that it can be reserved first.
//!
//! An empty record takes two bytes on the wire and hundreds in memory, so the estimate counts fields. Requests have lists
//! only on their first two levels: *items*, such as records and verdicts, and the fields within those.

use prost::{
    Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

use crate::{
    messages::{ProduceRequest, WorkRequest},
    status::{Code, Status},
};

/// The memory of an empty item, once it is decoded and converted.
const ITEM_BYTES: usize = 680;
/// The same for a header of a record.
const HEADER_BYTES: usize = 220;
/// The field number of `Record::headers`.
const HEADERS_FIELD: u32 = 3;
/// A request may have 250,000 records. The other 10 are for its other fields, which count as items too.
const MAX_ITEMS: usize = 250_010;
/// The limit on the fields within items, besides a key and a value for each.
const MAX_NESTED_FIELDS: usize = 1_000_000;

/// An upper bound on the memory for decoding and processing `message`. Fails if it has too many fields.
pub(crate) fn working_memory(message: &[u8]) -> Result<usize, Status> {
    let mut items: usize = 0;
    let mut nested_fields: usize = 0;
    let mut headers: usize = 0;
    for_each_delimited_field(message, |_, item| {
        items += 1;
        for_each_delimited_field(item, |field_number, _| {
            nested_fields += 1;
            if field_number == HEADERS_FIELD {
                headers += 1;
            }
        });
    });

    if items > MAX_ITEMS || nested_fields > MAX_NESTED_FIELDS + 2 * items {
        let reason = "the message has more than 250,000 items or a million headers: split it";
        return Err(Code::ResourceExhausted.because(reason));
    }
    Ok(2 * message.len() + ITEM_BYTES * items + HEADER_BYTES * headers)
}

/// Decodes any bytes as requests, and asserts that the estimate covers the lists that they decode to.
pub(crate) fn fuzz(input: &[u8]) {
    let Ok(memory) = working_memory(input) else { return };

    if let Ok(ProduceRequest { records, .. }) = ProduceRequest::decode(input) {
        let headers: usize = records.iter().map(|record| record.headers.len()).sum();
        assert!(ITEM_BYTES * records.len() + HEADER_BYTES * headers <= memory);
    }
    if let Ok(WorkRequest { verdicts, .. }) = WorkRequest::decode(input) {
        assert!(ITEM_BYTES * verdicts.len() <= memory);
    }
}

/// Calls `visit` with the number and the contents of each length-delimited field. Stops at anything malformed, and then
/// returns `None`.
fn for_each_delimited_field<'a>(mut rest: &'a [u8], mut visit: impl FnMut(u32, &'a [u8])) -> Option<()> {
    while !rest.is_empty() {
        let (field_number, wire_type) = decode_key(&mut rest).ok()?;

        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            visit(field_number, rest.split_off(..length)?);
        } else {
            skip_field(wire_type, field_number, &mut rest, DecodeContext::default()).ok()?;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use alluvium_formats::records::json::ProducedRecord;
    use proptest::{prelude::*, sample::select};

    use super::*;
    use crate::messages::{Header, SettleRequest, SubmitRequest};

    fn repeated(tag: u32, contents: &[u8], count: usize) -> Vec<u8> {
        let mut field = Vec::new();
        prost::encoding::bytes::encode(tag, &contents.to_vec(), &mut field);
        field.repeat(count)
    }

    fn assert_fits<M: Message + Default, T>(message: Vec<u8>, convert: fn(M) -> T) {
        let charge = working_memory(&message).ok().unwrap();
        let real = allocation_counter::measure(|| drop(convert(M::decode(&message[..]).unwrap())));
        // The smallest list has room for four items, which the charge for the call covers.
        assert!(
            real.bytes_max as usize <= charge + crate::admission::CALL_BYTES / 32,
            "{real:?} for {charge}"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_densest_requests_fit_their_charge(
            (items, headers) in prop_oneof![(0..9_u32, 0..3_u32), (0..2_u32, 3..11_u32)],
            has_headers: bool,
            item in select(vec![&b""[..], b"\n\x01a"]),
        ) {
            // A list has the most spare capacity just above a power of two.
            let [items, headers] = [items, headers].map(|power| (1_usize << power) / 2 + 1);
            let record = repeated(HEADERS_FIELD, item, headers * usize::from(has_headers));
            assert_fits(repeated(2, &record, items), |request: ProduceRequest| {
                request.records.into_iter().map(ProducedRecord::from).collect::<Vec<_>>()
            });
            assert_fits(repeated(9, item, headers), |request: SubmitRequest| {
                request.headers.into_iter().map(Header::into_pair).collect::<Vec<_>>()
            });
            assert_fits(repeated(2, item, items), |request: SettleRequest| request);
            assert_fits(repeated(4, item, items), |request: WorkRequest| request);
        }
    }
}
