//! `--encoding`: converts input to UTF-8. Bytes that are invalid in the encoding are an error, and are never replaced.

use std::io::{self, BufReader, Read};

use alluvium_formats::text_input::TextInput;
use encoding_rs::{Decoder, DecoderResult, Encoding};

/// Takes the labels of the WHATWG Encoding Standard, and the spellings of Python and Windows.
pub(crate) fn parse_label(text: &str) -> Result<&'static Encoding, &'static str> {
    let label = text.to_ascii_lowercase().replace('_', "-");
    let label = match label.as_str() {
        "cp932" => "shift_jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        "mac-roman" | "macroman" => "macintosh",
        "utf-8-sig" => "utf-8",
        other => other,
    };
    [text, label, &label.replace('-', "")]
        .into_iter()
        .find_map(|it| Encoding::for_label_no_replacement(it.as_bytes()))
        .ok_or("expected an encoding such as utf-8, utf-16le, windows-1252, windows-1251, shift_jis, gbk, big5 or euc-kr")
}

/// A byte-order mark overrides `encoding`.
pub(crate) fn decoded(input: TextInput, encoding: &'static Encoding) -> TextInput {
    let name = input.name().to_owned();
    let reader = Decoding { input, decoder: encoding.new_decoder(), is_malformed: false, has_ended: false };
    TextInput::new(name, Box::new(BufReader::with_capacity(1 << 16, reader)))
}

struct Decoding {
    input: TextInput,
    decoder: Decoder,
    /// The text before the invalid bytes is returned first, so that the error names their line.
    is_malformed: bool,
    has_ended: bool,
}

impl Read for Decoding {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while !self.is_malformed && !self.has_ended {
            let piece = TextInput::bytes(&mut self.input).fill_buf()?;
            self.has_ended = piece.is_empty();
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(piece, into, self.has_ended);
            TextInput::bytes(&mut self.input).consume(read);
            self.is_malformed = matches!(result, DecoderResult::Malformed(..));
            if written > 0 {
                return Ok(written);
            }
        }
        if self.is_malformed {
            Err(io::Error::other(format!(
                "it is not valid {}; check --encoding",
                self.decoder.encoding().name()
            )))
        } else {
            Ok(0)
        }
    }
}
