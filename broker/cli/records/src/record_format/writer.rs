//! Prints records in a `RecordFormat`.

use alluvium_formats::{
    records::json::{ConsumedRecord, encode_base64},
    time::Rfc3339,
};
use bytes::Bytes;

use super::{Field, Piece, RecordFormat, Style};

impl RecordFormat {
    /// Appends the record to `out`.
    pub fn write(&self, record: &ConsumedRecord, out: &mut Vec<u8>) {
        write_pieces(&self.pieces, record, self.null.as_deref().unwrap_or_default(), out);
    }
}

fn write_pieces(pieces: &[Piece], record: &ConsumedRecord, null: &[u8], out: &mut Vec<u8>) {
    for piece in pieces {
        match piece {
            Piece::Literal(literal) => out.extend_from_slice(literal),
            Piece::Field(field, style) => write_field(record, *field, *style, null, out),
            Piece::Headers(None) => write_header_pairs(record, null, out),
            Piece::Headers(Some(nested)) => {
                for (name, value) in &record.headers {
                    let header = ConsumedRecord {
                        key: Some(name.clone()),
                        value: value.clone(),
                        headers: Vec::new(),
                        ..record.clone()
                    };
                    write_pieces(nested, &header, null, out);
                }
            }
        }
    }
}

fn write_header_pairs(record: &ConsumedRecord, null: &[u8], out: &mut Vec<u8>) {
    for (index, (name, value)) in record.headers.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(name);
        out.push(b'=');
        out.extend_from_slice(value.as_deref().unwrap_or(null));
    }
}

fn write_field(record: &ConsumedRecord, field: Field, style: Style, null: &[u8], out: &mut Vec<u8>) {
    let text = |bytes: Option<&Bytes>, out: &mut Vec<u8>| match bytes {
        Some(bytes) => write_text(bytes, style, out),
        None => out.extend_from_slice(null),
    };
    let length =
        |bytes: Option<&Bytes>| bytes.map_or(-1, |bytes| i64::try_from(bytes.len()).unwrap_or(i64::MAX));

    let number = match field {
        Field::Topic => return write_text(record.topic.as_bytes(), style, out),
        Field::Key => return text(record.key.as_ref(), out),
        Field::Value => return text(record.value.as_ref(), out),
        Field::Partition => i64::from(record.partition),
        Field::Offset => record.offset,
        Field::Timestamp => record.timestamp,
        Field::TopicLength => i64::try_from(record.topic.len()).unwrap_or(i64::MAX),
        Field::KeyLength => length(record.key.as_ref()),
        Field::ValueLength => length(record.value.as_ref()),
        Field::HeaderCount => i64::try_from(record.headers.len()).unwrap_or(i64::MAX),
    };
    write_number(number, style, out);
}

fn write_number(number: i64, style: Style, out: &mut Vec<u8>) {
    let big_endian = number.to_be_bytes();
    match style {
        Style::Big(width) => out.extend_from_slice(&big_endian[8 - width..]),
        Style::Little(width) => out.extend(big_endian[8 - width..].iter().rev()),
        Style::HexDigits(width) => write_text(&big_endian[8 - width..], Style::Hex, out),
        Style::Seconds => out.extend_from_slice(number.div_euclid(1_000).to_string().as_bytes()),
        Style::Rfc3339 => out.extend_from_slice(Rfc3339(number).to_string().as_bytes()),
        Style::Plain | Style::Milliseconds | Style::Hex | Style::Base64 => {
            out.extend_from_slice(number.to_string().as_bytes())
        }
    }
}

fn write_text(bytes: &[u8], style: Style, out: &mut Vec<u8>) {
    match style {
        Style::Hex => out.extend(bytes.iter().flat_map(|byte| format!("{byte:02x}").into_bytes())),
        Style::Base64 => out.extend_from_slice(encode_base64(bytes).as_bytes()),
        _ => out.extend_from_slice(bytes),
    }
}
