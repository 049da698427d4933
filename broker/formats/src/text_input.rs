//! Turns the bytes of a file, of standard input or of a request into text, and into numbered lines.
//!
//! A byte-order mark decides the encoding. Without one, it is the encoding that the user has stated, or else UTF-8.
//! Nothing is guessed or replaced, because garbled text would be stored for good: invalid bytes are an error.
//!
//! Lines end in `\n` or `\r\n`; the last terminator is optional. Only one line is held in memory. Unsupported
//! input (compressed files, UTF-32) gives an error that says how to convert it.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Read},
    path::Path,
};

use bytes::Bytes;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// Maximum line length, which exceeds any record size that a broker accepts.
const MAX_LINE_BYTES: u64 = 100 << 20;

/// The limits of the text that is decoded in one step. The smallest step has room for any character.
const MIN_STEP_BYTES: usize = 64;
const MAX_STEP_BYTES: usize = 16 << 10;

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
    encoding: EncodingFlag,
    /// Whether `input` yields UTF-8. Until text is first asked for, it yields the raw bytes.
    is_decoded: bool,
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
        Self { name, input, encoding: EncodingFlag::Unavailable, is_decoded: false, number: 0 }
    }

    /// An input that is in memory. UTF-8 is not copied.
    ///
    /// # Errors
    /// As [`decode_text`].
    pub fn of_bytes(name: String, bytes: Bytes) -> Result<Self, String> {
        let text = match str::from_utf8(&bytes) {
            Ok(text) if !text.contains('\0') => {
                bytes.slice_ref(text.strip_prefix('\u{feff}').unwrap_or(text).as_bytes())
            }
            _ => Bytes::from(decode_text(&bytes)?),
        };
        Ok(Self { is_decoded: true, ..Self::new(name, Box::new(Cursor::new(text))) })
    }

    /// For a command that has `--encoding`, which errors then name. `stated` is the flag's value.
    pub fn with_encoding(mut self, stated: Option<&'static Encoding>) -> Self {
        self.encoding = stated.map_or(EncodingFlag::Omitted, EncodingFlag::Stated);
        if stated.is_some() {
            self.begin_decoding();
        }
        self
    }

    /// Yields the lines as they are, whether or not they are text.
    pub fn unconverted(self) -> Self {
        Self { is_decoded: true, ..self }
    }

    /// The file's name as it was given, or `standard input`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The 1-based number of the last line read.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The bytes, for binary formats. They are converted only if an encoding is stated.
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
        self.begin_decoding();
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
        self.begin_decoding();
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

    fn begin_decoding(&mut self) {
        if !self.is_decoded {
            let raw = std::mem::replace(&mut self.input, Box::new(io::empty()));
            self.input = Box::new(Decoding::new(raw, self.encoding));
            self.is_decoded = true;
        }
    }
}

fn read_error(error: io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidData {
        error.to_string()
    } else {
        format!("cannot be read: {error}")
    }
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
        self.begin_decoding();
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

/// Decodes UTF-8, or UTF-16 with a byte-order mark, as Windows editors write it.
///
/// # Errors
/// The bytes are not such text. The message names the line, and says how to save the file.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let mut text = String::with_capacity(bytes.len());
    match Decoding::new(bytes, EncodingFlag::Unavailable).read_to_string(&mut text) {
        Ok(_) => Ok(text),
        Err(error) => Err(format!("line {}: {error}", text.split('\n').count())),
    }
}

/// Reads a whole text file, or standard input if `path` is `-`.
///
/// # Errors
/// The input cannot be read, has more than `max_bytes`, or is rejected by [`decode_text`].
pub fn read_text(path: &Path, max_bytes: u64) -> Result<String, String> {
    let opened = if path == Path::new("-") { Ok(TextInput::stdin()) } else { TextInput::open(path) };
    let raw = opened.map_err(|error| error.to_string())?.input;

    let mut bytes = Vec::new();
    raw.take(max_bytes + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > max_bytes {
        return Err(format!("it has more than {} MiB", max_bytes >> 20));
    }
    decode_text(&bytes)
}

/// What `--encoding` says about an input.
#[derive(Clone, Copy)]
enum EncodingFlag {
    /// The reader of this input has no such flag.
    Unavailable,
    Omitted,
    Stated(&'static Encoding),
}

impl EncodingFlag {
    /// What the user can do about bytes that are not text.
    fn advice(self) -> &'static str {
        match self {
            Self::Unavailable => "save it as UTF-8",
            Self::Omitted => {
                "name its encoding with --encoding, such as windows-1252, utf-16le or utf-8 (binary sends lines unchanged)"
            }
            Self::Stated(_) => "check --encoding",
        }
    }
}

/// Converts an input to UTF-8. It yields the text before invalid bytes first, so that the error can name their line.
struct Decoding<R> {
    input: R,
    flag: EncodingFlag,
    decoder: Decoder,
    /// The result of the last step, of which `consumed` bytes have been read.
    text: String,
    consumed: usize,
    state: State,
}

/// What follows the text that has been decoded.
enum State {
    Start,
    More,
    End,
    Invalid(String),
}

impl<R: BufRead> Decoding<R> {
    fn new(input: R, flag: EncodingFlag) -> Self {
        let encoding = match flag {
            EncodingFlag::Stated(encoding) => encoding,
            EncodingFlag::Unavailable | EncodingFlag::Omitted => UTF_8,
        };
        let decoder = encoding.new_decoder();
        Self { input, flag, decoder, text: String::new(), consumed: 0, state: State::Start }
    }

    /// Decodes what has arrived. It does not wait for more, because the input may be a terminal.
    fn step(&mut self) -> io::Result<()> {
        let piece = self.input.fill_buf()?;
        if matches!(self.state, State::Start)
            && let Some((_, what)) = NOT_TEXT.iter().find(|(magic, _)| piece.starts_with(magic))
        {
            self.state = State::Invalid(format!("{what} converts it to text"));
            return Ok(());
        }

        let is_last = piece.is_empty();
        self.consumed = 0;
        self.text.clear();
        self.text.reserve(piece.len().clamp(MIN_STEP_BYTES, MAX_STEP_BYTES));
        let (result, read) =
            self.decoder.decode_to_string_without_replacement(piece, &mut self.text, is_last);
        self.input.consume(read);

        let invalid = |fault: &str| State::Invalid(format!("{fault}; {}", self.flag.advice()));
        self.state = match result {
            DecoderResult::Malformed(..) => {
                invalid(&format!("it is not valid {}", self.decoder.encoding().name()))
            }
            DecoderResult::InputEmpty if is_last => State::End,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::More,
        };

        // ASCII in UTF-16 is also valid UTF-8, with a NUL beside each character.
        if !matches!(self.flag, EncodingFlag::Stated(_))
            && let Some(position) = self.text.find('\0')
        {
            self.text.truncate(position);
            self.state = invalid("it contains a NUL, like binary data or UTF-16 without a byte-order mark");
        }
        Ok(())
    }
}

impl<R: BufRead> Read for Decoding<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(into)?;
        self.consume(read);
        Ok(read)
    }
}

impl<R: BufRead> BufRead for Decoding<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() {
            match &self.state {
                State::Start | State::More => self.step()?,
                State::End => break,
                State::Invalid(reason) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason.clone()));
                }
            }
        }
        Ok(&self.text.as_bytes()[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn input(bytes: &[u8]) -> TextInput {
        TextInput::new("text".to_owned(), Box::new(Cursor::new(bytes.to_vec())))
    }

    fn lines(bytes: &[u8]) -> Result<Vec<(u64, String)>, String> {
        read_lines(&mut input(bytes))
    }

    /// Reads all lines with their line numbers.
    fn read_lines(text: &mut TextInput) -> Result<Vec<(u64, String)>, String> {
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
        ] {
            let error = lines(bytes).expect_err(named);
            assert!(error.contains(named), "{error}");
        }
        // A line may contain a carriage return.
        assert_eq!(lines(b"one\rtwo\n").expect("a line").len(), 1);
    }

    #[test]
    fn invalid_bytes_are_an_error_that_names_their_line() {
        let far = ["é\n".repeat(MAX_STEP_BYTES).as_bytes(), b"\xfc"].concat();
        for (bytes, line, fault) in [
            (&b"Bern\nZ\xfcrich\n"[..], 2, "it is not valid UTF-8"),
            (b"a\n\n\xc3", 3, "it is not valid UTF-8"),
            (&far[..], MAX_STEP_BYTES as u64 + 1, "it is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", 2, "it is not valid UTF-16LE"),
            (b"\xfe\xff\xdc\0\0b", 1, "it is not valid UTF-16BE"),
            (b"a\0\n\0", 1, "it contains a NUL"),
            (b"\0a\0\n", 1, "it contains a NUL"),
        ] {
            let error = decode_text(bytes).expect_err(fault);
            assert!(error.starts_with(&format!("line {line}: {fault}")), "{error}");
            assert!(error.ends_with("save it as UTF-8"), "{error}");
            assert_eq!(TextInput::of_bytes(String::new(), bytes.to_vec().into()).err(), Some(error));

            let mut text = input(bytes).with_encoding(None);
            let error = read_lines(&mut text).expect_err(fault);
            assert!(error.starts_with(fault) && error.contains("--encoding"), "{error}");
            assert_eq!(text.number(), line, "{error}");
        }
    }

    #[test]
    fn a_stated_encoding_applies_unless_there_is_a_byte_order_mark() {
        for (encoding, bytes, line) in [
            (encoding_rs::WINDOWS_1252, &b"Z\xfcrich"[..], "Zürich"),
            (encoding_rs::WINDOWS_1252, "\u{feff}Zürich".as_bytes(), "Zürich"),
            (encoding_rs::UTF_16LE, b"a\0\n\0", "a"),
            (UTF_8, b"a\0b", "a\0b"),
        ] {
            let read = read_lines(&mut input(bytes).with_encoding(Some(encoding)));
            assert_eq!(read, Ok(vec![(1, line.to_owned())]));
        }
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
                let saved = [
                    ("UTF-8", whole.clone().into_bytes()),
                    ("UTF-8 with a mark", marked.clone().into_bytes()),
                    ("UTF-16, little", utf16(&marked, little)),
                    ("UTF-16, big", utf16(&marked, u16::to_be_bytes)),
                ];
                for (how, bytes) in saved {
                    prop_assert_eq!(lines(&bytes), Ok(expected.clone()), "{} {:?}", how, end);
                    let in_memory = TextInput::of_bytes(String::new(), bytes.into());
                    let read = in_memory.and_then(|mut input| read_lines(&mut input));
                    prop_assert_eq!(read, Ok(expected.clone()), "{} {:?}", how, end);
                }
            }
        }

        #[test]
        fn never_panics(bytes in vec(any::<u8>(), 0..64)) {
            let _ = lines(&bytes);
        }
    }
}
