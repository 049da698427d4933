//! Line-oriented text input with encoding detection. All lines from files or standard input are read through this
//! module.
//!
//! ```text
//! bytes -> strip byte-order mark -> UTF-8 (UTF-16 is converted on the fly) -> numbered lines
//! ```
//! Lines end in `\n` or `\r\n`; the last terminator is optional. Only one line is held in memory. Unsupported
//! input (compressed files, UTF-32) gives an error that says how to convert it.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Chain, Cursor, Read},
    path::Path,
};

/// Maximum line length, which exceeds any record size that a broker accepts.
const MAX_LINE_BYTES: u64 = 100 << 20;

/// Magic numbers of unsupported file types, each with a description and a command that converts it.
const NOT_TEXT: [(&[u8], &str); 7] = [
    (&[0x1f, 0x8b], "it is compressed by gzip; zcat FILE"),
    (&[0x28, 0xb5, 0x2f, 0xfd], "it is compressed by zstd; zstdcat FILE"),
    (b"BZh", "it is compressed by bzip2; bzcat FILE"),
    (&[0xfd, b'7', b'z', b'X'], "it is compressed by xz; xzcat FILE"),
    (b"PK\x03\x04", "it is a zip archive, or a spreadsheet to be saved as text; unzip -p FILE"),
    (&[0xff, 0xfe, 0, 0], "it is UTF-32; iconv -f UTF-32 -t UTF-8 FILE"),
    (&[0, 0, 0xfe, 0xff], "it is UTF-32; iconv -f UTF-32 -t UTF-8 FILE"),
];

/// A raw input stream.
type Input = Box<dyn BufRead + Send>;

/// A text input that is read line by line.
pub struct TextInput {
    /// The file name or `standard input`, for messages.
    name: String,
    input: Input,
    /// Whether the encoding has been detected.
    begun: bool,
    /// Lines read so far.
    number: u64,
}

/// An error in the input, with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError {
    /// The 1-based line number, or the record number for formats without lines.
    pub number: u64,
    /// The error message, without the position.
    pub reason: String,
    /// A suggested fix that applies only to the CLI.
    pub hint: Option<&'static str>,
    /// Whether the error is fatal, so that reading cannot continue.
    pub last: bool,
}

impl TextInput {
    /// # Errors
    /// The file cannot be opened, or is a directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        if file.metadata()?.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        Ok(Self::new(path.display().to_string(), Box::new(BufReader::with_capacity(1 << 16, file))))
    }

    pub fn stdin() -> Self {
        Self::new("standard input".to_owned(), Box::new(BufReader::with_capacity(1 << 16, io::stdin())))
    }

    pub fn new(name: String, input: Input) -> Self {
        Self { name, input, begun: false, number: 0 }
    }

    /// The file's name as it was given, or `standard input`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The 1-based number of the last line read.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The raw bytes, for binary formats.
    pub fn bytes(&mut self) -> &mut dyn BufRead {
        &mut self.input
    }

    /// Iterates over the bytes of the text, converted to UTF-8.
    pub fn bytes_of_text(&mut self) -> io::Bytes<&mut Self> {
        Read::bytes(self)
    }

    /// Returns the buffered text, like `BufRead::fill_buf`. Empty at the end of the input.
    ///
    /// # Errors
    /// As [`TextInput::next_line`].
    pub fn piece(&mut self) -> Result<&[u8], String> {
        self.begin()?;
        self.input.fill_buf().map_err(read_error)
    }

    /// Builds a fatal error at the current line.
    pub fn read_error(&self, reason: String) -> InputError {
        InputError { number: self.number, reason, hint: None, last: true }
    }

    /// Reads the next line into `line`, without its terminator. Returns false at the end of the input.
    ///
    /// # Errors
    /// All errors are fatal. The caller prefixes the message with the input's name and line number.
    pub fn next_line(&mut self, line: &mut Vec<u8>) -> Result<bool, String> {
        line.clear();
        self.number += 1;
        self.begin()?;
        let read = (&mut self.input).take(MAX_LINE_BYTES + 1).read_until(b'\n', line).map_err(read_error)?;
        if read == 0 {
            self.number -= 1;
            return Ok(false);
        }
        let ended = line.last() == Some(&b'\n');
        if line.len() as u64 > MAX_LINE_BYTES {
            return Err(format!("it is longer than {} MiB", MAX_LINE_BYTES >> 20));
        }
        line.truncate(line.len() - usize::from(ended));
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        if self.number == 1 && !ended && line.contains(&b'\r') {
            return Err("lines end in a carriage return alone, as on classic Mac OS; convert them with tr '\\r' '\\n' < FILE"
                .to_owned());
        }
        Ok(true)
    }

    /// Detects the encoding on first use: skips any byte-order mark and sets up UTF-16 conversion.
    fn begin(&mut self) -> Result<(), String> {
        if std::mem::replace(&mut self.begun, true) {
            return Ok(());
        }
        let mut head = Vec::new();
        // The input may be a terminal: once the first line is complete, do not wait for more.
        while head.len() < 4 && !head.contains(&b'\n') {
            let Some(byte) = self.input.by_ref().bytes().next().transpose().map_err(read_error)? else {
                break;
            };
            head.push(byte);
        }
        if let Some((_, what)) = NOT_TEXT.iter().find(|(magic, _)| head.starts_with(magic)) {
            return Err(format!("{what} converts it to text"));
        }
        let is_text = |byte: u8| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
        let (mark, utf16) = match head[..] {
            [0xef, 0xbb, 0xbf, ..] => (3, None),
            [0xff, 0xfe, ..] => (2, Some(Endian::Little)),
            [0xfe, 0xff, ..] => (2, Some(Endian::Big)),
            // UTF-16 without a byte-order mark: in ASCII text, every other byte is zero.
            [first, 0, second, 0] if is_text(first) && is_text(second) => (0, Some(Endian::Little)),
            [0, first, 0, second] if is_text(first) && is_text(second) => (0, Some(Endian::Big)),
            _ => (0, None),
        };
        head.drain(..mark);
        let rest = std::mem::replace(&mut self.input, Box::new(io::empty()));
        let whole = Cursor::new(head).chain(rest);
        self.input = match utf16 {
            None => Box::new(whole),
            Some(endian) => Box::new(BufReader::with_capacity(1 << 16, Utf16 { input: whole, endian })),
        };
        Ok(())
    }
}

fn read_error(error: io::Error) -> String {
    format!("cannot be read: {error}")
}

impl Read for TextInput {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(into)?;
        self.consume(read);
        Ok(read)
    }
}

/// Yields the text as UTF-8, including line terminators.
impl BufRead for TextInput {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.begin().map_err(io::Error::other)?;
        self.input.fill_buf()
    }

    /// Consumes `bytes` bytes and counts their newlines, so the next byte is on line `number() + 1`.
    fn consume(&mut self, bytes: usize) {
        // This does no I/O: the bytes being consumed are already buffered.
        let taken = self.input.fill_buf().unwrap_or_default().iter().take(bytes);
        self.number += taken.filter(|byte| **byte == b'\n').count() as u64;
        self.input.consume(bytes);
    }
}

#[derive(Clone, Copy)]
enum Endian {
    Little,
    Big,
}

/// A reader that converts UTF-16 to UTF-8.
struct Utf16 {
    input: Chain<Cursor<Vec<u8>>, Input>,
    endian: Endian,
}

impl Utf16 {
    /// Reads the next 16-bit code unit, or `None` at the end of the input.
    fn unit(&mut self) -> io::Result<Option<u16>> {
        let mut bytes = [0; 2];
        match self.input.read(&mut bytes[..1])? {
            0 => return Ok(None),
            _ => self.input.read_exact(&mut bytes[1..]).map_err(|_| invalid("ends inside a character"))?,
        }
        let [first, second] = bytes.map(u16::from);
        Ok(Some(match self.endian {
            Endian::Little => second << 8 | first,
            Endian::Big => first << 8 | second,
        }))
    }
}

impl Read for Utf16 {
    /// Reads whole characters and stops at a newline, so that interactive input does not block on the next line.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        while length + 4 <= into.len() {
            let Some(unit) = self.unit()? else { break };
            let character = match char::from_u32(u32::from(unit)) {
                Some(character) => character,
                // one half of a surrogate pair
                None => {
                    let pair = [Some(unit), self.unit()?].into_iter().flatten();
                    let mut characters = char::decode_utf16(pair);
                    match (characters.next(), characters.next()) {
                        (Some(Ok(character)), None) => character,
                        _ => return Err(invalid("contains an unpaired surrogate")),
                    }
                }
            };
            length += character.encode_utf8(&mut into[length..]).len();
            if character == '\n' {
                break;
            }
        }
        Ok(length)
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("it begins as UTF-16, but {reason}"))
}

/// Decodes UTF-8 or UTF-16 file contents. Windows editors write both, with a leading byte-order mark.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    String::from_utf8(without_utf16(bytes)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        format!("not valid UTF-8 in line {}", valid.split(|byte| *byte == b'\n').count())
    })
}

/// Like `decode_text`, but a line that is not UTF-8 is Latin-1, which is the encoding of Java's properties files.
pub fn decode_properties(bytes: &[u8]) -> Result<String, String> {
    let decode = |line: &[u8]| match str::from_utf8(line) {
        Ok(text) => text.to_owned(),
        Err(_) => line.iter().copied().map(char::from).collect(),
    };
    Ok(without_utf16(bytes)?.split_inclusive(|byte| b"\r\n".contains(byte)).map(decode).collect())
}

/// Removes a byte-order mark, and converts UTF-16.
fn without_utf16(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    let mut input = TextInput::new(String::new(), Box::new(io::Cursor::new(bytes.to_vec())));
    input.read_to_end(&mut text).map_err(|error| error.to_string())?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// Reads all lines with their line numbers.
    fn lines(bytes: &[u8]) -> Result<Vec<(u64, String)>, String> {
        let mut text = TextInput::new("text".to_owned(), Box::new(Cursor::new(bytes.to_vec())));
        let (mut line, mut lines) = (Vec::new(), Vec::new());
        while text.next_line(&mut line)? {
            lines.push((text.number(), String::from_utf8_lossy(&line).into_owned()));
        }
        Ok(lines)
    }

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn little(unit: u16) -> [u8; 2] {
        let [high, low] = unit.to_be_bytes();
        [low, high]
    }

    #[test]
    fn unsupported_file_types_are_identified() {
        for (bytes, named) in [
            (&b"\x1f\x8b\x08\x00"[..], "gzip"),
            (b"PK\x03\x04xl", "zip"),
            (&[0xff, 0xfe, 0, 0, b'a', 0, 0, 0], "UTF-32"),
            (b"one\rtwo\rthree", "carriage return"),
            (&[0xff, 0xfe, b'a', 0, b'b'], "inside a character"),
            (&[0xff, 0xfe, 0, 0xdc, b'b', 0], "unpaired surrogate"),
        ] {
            let error = lines(bytes).expect_err(named);
            assert!(error.contains(named), "{error}");
        }
        // A line may contain a carriage return or invalid UTF-8.
        assert_eq!(lines(b"one\rtwo\n").expect("a line").len(), 1);
        assert_eq!(lines(b"Z\xfcrich").expect("a line").len(), 1);
    }

    #[test]
    fn an_interactive_line_is_returned_immediately() {
        struct Typed(&'static [u8]);
        impl Read for Typed {
            fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
                assert!(!self.0.is_empty(), "it asks for more than the first line");
                let (first, rest) = self.0.split_at(1);
                into[0] = first[0];
                self.0 = rest;
                Ok(1)
            }
        }
        for typed in [&b"\n"[..], b"a\n", b"abcdef\n", &[0xff, 0xfe, b'a', 0, b'\n', 0]] {
            let mut text = TextInput::new("typed".to_owned(), Box::new(BufReader::new(Typed(typed))));
            assert_eq!(text.next_line(&mut Vec::new()), Ok(true), "{typed:?}");
        }
    }

    proptest! {
        /// Every encoding and line ending yields the same lines and line numbers.
        #[test]
        fn every_way_to_save_gives_the_same_lines(
            text in vec("[a-zäß€😀 ,;\t]{0,12}", 1..12),
            last_end in any::<bool>(),
        ) {
            // A trailing newline does not start another line.
            let mut expected: Vec<(u64, String)> = (1..).zip(text.clone()).collect();
            if !last_end && text.last().is_some_and(String::is_empty) {
                expected.pop();
            }
            for end in ["\n", "\r\n"] {
                let whole = text.join(end) + if last_end { end } else { "" };
                let marked = format!("\u{feff}{whole}");
                let mut saved = vec![
                    ("UTF-8", whole.clone().into_bytes()),
                    ("UTF-8 with a mark", marked.clone().into_bytes()),
                    ("UTF-16, little", utf16(&marked, little)),
                    ("UTF-16, big", utf16(&marked, u16::to_be_bytes)),
                ];
                let latin = |character: char| character.is_ascii() && character != '\n';
                if whole.len() >= 2 && whole.chars().take(2).all(latin) {
                    saved.push(("UTF-16 without a mark", utf16(&whole, little)));
                    saved.push(("UTF-16 without a mark, big", utf16(&whole, u16::to_be_bytes)));
                }
                for (how, bytes) in saved {
                    prop_assert_eq!(lines(&bytes), Ok(expected.clone()), "{} {:?}", how, end);
                }
            }
        }

        #[test]
        fn never_panics(bytes in vec(any::<u8>(), 0..64)) {
            let _ = lines(&bytes);
        }
    }
}
