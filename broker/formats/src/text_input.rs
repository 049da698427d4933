//! Text as people save it: the one place through which this program reads lines of a file or of standard input.
//!
//! ```text
//! bytes -> byte-order mark -> UTF-8 (UTF-16 is converted as it comes) -> lines without their end, each with its number
//! ```
//! A line ends in `\n` or `\r\n`; the last one may lack its end. Nothing but one line is in memory. What cannot be text
//! (compressed files, UTF-32) is named in words that say how to make text of it.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Chain, Cursor, Read},
    path::Path,
};

/// The longest line that is read: longer than any record a broker takes.
const MAX_LINE_BYTES: u64 = 100 << 20;

/// First bytes of files that are no text, and what makes text of them.
const NOT_TEXT: [(&[u8], &str); 7] = [
    (&[0x1f, 0x8b], "it is compressed by gzip; zcat FILE"),
    (&[0x28, 0xb5, 0x2f, 0xfd], "it is compressed by zstd; zstdcat FILE"),
    (b"BZh", "it is compressed by bzip2; bzcat FILE"),
    (&[0xfd, b'7', b'z', b'X'], "it is compressed by xz; xzcat FILE"),
    (b"PK\x03\x04", "it is a zip archive, or a spreadsheet to be saved as text; unzip -p FILE"),
    (&[0xff, 0xfe, 0, 0], "it is UTF-32; iconv -f UTF-32 -t UTF-8 FILE"),
    (&[0, 0, 0xfe, 0xff], "it is UTF-32; iconv -f UTF-32 -t UTF-8 FILE"),
];

/// An input as it comes.
type Input = Box<dyn BufRead + Send>;

/// A text, read line by line.
pub struct TextInput {
    /// The file, or standard input.
    name: String,
    input: Input,
    /// Whether the encoding is settled.
    begun: bool,
    /// Lines read so far.
    number: u64,
}

/// What is wrong with an input, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// The line, or the record of an input that has no lines; the first is 1.
    pub number: u64,
    /// The message, which follows the number.
    pub why: String,
    /// Whether reading has to end here.
    pub last: bool,
}

impl TextInput {
    /// Opens a file.
    ///
    /// # Errors
    /// It cannot be opened, or is a folder.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        if file.metadata()?.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        Ok(Self::new(path.display().to_string(), Box::new(BufReader::with_capacity(1 << 16, file))))
    }

    /// Standard input.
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

    /// The number of the line read last; the first is 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The bytes as they are, for formats that are no text.
    pub fn bytes(&mut self) -> &mut dyn BufRead {
        &mut self.input
    }

    /// The text byte by byte, in UTF-8.
    pub fn bytes_of_text(&mut self) -> io::Bytes<&mut Self> {
        Read::bytes(self)
    }

    /// The next piece of the text, as [`BufRead::fill_buf`] gives it; empty at the end.
    ///
    /// # Errors
    /// As [`TextInput::next_line`].
    pub fn piece(&mut self) -> Result<&[u8], String> {
        self.begin()?;
        self.input.fill_buf().map_err(broken)
    }

    /// The error after which this text cannot be read on.
    pub fn broken(&self, why: String) -> Wrong {
        Wrong { number: self.number, why, last: true }
    }

    /// Reads the next line into `line`, without its end; `false` at the end of the text.
    ///
    /// # Errors
    /// Why it cannot be read, in words that follow its name and line; reading has to end there.
    pub fn next_line(&mut self, line: &mut Vec<u8>) -> Result<bool, String> {
        line.clear();
        self.number += 1;
        self.begin()?;
        let read = (&mut self.input).take(MAX_LINE_BYTES + 1).read_until(b'\n', line).map_err(broken)?;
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
            return Err("lines end in a carriage return alone, as on an old Mac; tr '\\r' '\\n' < FILE \
                        makes lines of them"
                .to_owned());
        }
        Ok(true)
    }

    /// Looks at the first bytes, once: leaves out a byte-order mark and converts UTF-16.
    fn begin(&mut self) -> Result<(), String> {
        if std::mem::replace(&mut self.begun, true) {
            return Ok(());
        }
        let mut head = Vec::new();
        // The input may be a terminal: once the first line is complete, do not wait for more.
        while head.len() < 4 && !head.contains(&b'\n') {
            let Some(byte) = self.input.by_ref().bytes().next().transpose().map_err(broken)? else { break };
            head.push(byte);
        }
        if let Some((_, what)) = NOT_TEXT.iter().find(|(magic, _)| head.starts_with(magic)) {
            return Err(format!("{what} makes text of it"));
        }
        let is_text = |byte: u8| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
        let (mark, utf16) = match head[..] {
            [0xef, 0xbb, 0xbf, ..] => (3, None),
            [0xff, 0xfe, ..] => (2, Some(Endian::Little)),
            [0xfe, 0xff, ..] => (2, Some(Endian::Big)),
            // without a mark: Latin text has every other byte 0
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

fn broken(error: io::Error) -> String {
    format!("cannot be read: {error}")
}

impl Read for TextInput {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(into)?;
        self.consume(read);
        Ok(read)
    }
}

/// The text as UTF-8, with its ends of lines.
impl BufRead for TextInput {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.begin().map_err(io::Error::other)?;
        self.input.fill_buf()
    }

    /// Consumes `bytes` and counts the lines in them; a byte after a line's end is on line `number() + 1`.
    fn consume(&mut self, bytes: usize) {
        // this reads nothing: what is consumed is in the buffer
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

/// UTF-16, read as UTF-8.
struct Utf16 {
    input: Chain<Cursor<Vec<u8>>, Input>,
    endian: Endian,
}

impl Utf16 {
    /// The next unit of 16 bits; `None` at the end.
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
    /// Gives whole characters up to the end of a line, so that a user who types does not have to type the next line first.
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
                        _ => return Err(invalid("half a character")),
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

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("it begins as UTF-16, but {why}"))
}

/// The text of a file in UTF-8 or UTF-16. Editors on Windows write both, with a byte-order mark in front.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let mut text = Vec::new();
    let mut input = TextInput::new(String::new(), Box::new(io::Cursor::new(bytes.to_vec())));
    input.read_to_end(&mut text).map_err(|error| error.to_string())?;
    String::from_utf8(text).map_err(|_| "it is not text in UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// All lines with their numbers, or why not.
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
    fn what_is_no_text_is_named() {
        for (bytes, named) in [
            (&b"\x1f\x8b\x08\x00"[..], "gzip"),
            (b"PK\x03\x04xl", "zip"),
            (&[0xff, 0xfe, 0, 0, b'a', 0, 0, 0], "UTF-32"),
            (b"one\rtwo\rthree", "carriage return"),
            (&[0xff, 0xfe, b'a', 0, b'b'], "inside a character"),
            (&[0xff, 0xfe, 0, 0xdc, b'b', 0], "half a character"),
        ] {
            let error = lines(bytes).expect_err(named);
            assert!(error.contains(named), "{error}");
        }
        // a value that ends in a carriage return, and bytes that are no UTF-8, are lines like others
        assert_eq!(lines(b"one\rtwo\n").expect("a line").len(), 1);
        assert_eq!(lines(b"Z\xfcrich").expect("a line").len(), 1);
    }

    #[test]
    fn a_line_that_was_typed_waits_for_nothing() {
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
        /// However a text is saved, its lines and their numbers are the same.
        #[test]
        fn every_way_to_save_gives_the_same_lines(
            text in vec("[a-zäß€😀 ,;\t]{0,12}", 1..12),
            last_end in any::<bool>(),
        ) {
            // a line end after the last line begins no other line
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
                let latin = |letter: char| letter.is_ascii() && letter != '\n';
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
