//! Parses AWS Signature Version 4, and builds the text that a client has signed.

use std::{fmt::Write, ops::Range};

use http::{HeaderValue, request::Parts};
use jiff::{civil::DateTime, tz::Offset};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::{
    digests::sha256,
    error::{Kind, Result},
    request::header,
};

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// How far a request's time may be from the broker's.
const MAX_SKEW_MS: i64 = 15 * 60 * 1000;
const SIGNATURE_BYTES: usize = 32;
/// The characters that are percent-encoded in the canonical form of a request.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The header `Authorization`:
///
/// ```text
/// AWS4-HMAC-SHA256 Credential=KEY/SCOPE, SignedHeaders=NAME;NAME, Signature=HEX
/// ```
pub(crate) struct Authorization<'a> {
    /// The ID of the access key.
    pub(crate) key: &'a str,
    /// `DATE/REGION/SERVICE/aws4_request`.
    pub(crate) scope: &'a str,
    pub(crate) region: &'a str,
    signed_headers: &'a str,
    pub(crate) signature: Vec<u8>,
}

impl<'a> Authorization<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let fields = text.strip_prefix(ALGORITHM)?;
        let field = |prefix: &str| fields.split(',').find_map(|field| field.trim().strip_prefix(prefix));

        let (key, scope) = field("Credential=")?.split_once('/')?;
        let scope_parts: Vec<_> = scope.splitn(4, '/').collect();
        let [_date, region, _service, "aws4_request"] = scope_parts[..] else { return None };

        let signed_headers = field("SignedHeaders=")?;
        let signature = parse_signature(field("Signature=")?)?;
        Some(Self { key, scope, region, signed_headers, signature })
    }

    /// Checks everything that depends neither on the body nor on the secret.
    pub(crate) fn check(&self, head: &Parts, now_ms: i64) -> Result<()> {
        let time = header(head, "x-amz-date");
        let Some(time_ms) = parse_time_ms(time) else {
            let message = "The header X-Amz-Date must be a time such as 20270131T080000Z.";
            return Err(Kind::IncompleteSignature.because(message));
        };

        let names: Vec<_> = self.signed_headers.split(';').collect();
        let is_sorted = names.is_sorted_by(|name, next| name < next);
        // If the action were not signed, a recorded request could be repeated as another one.
        let has_required = names.contains(&"host") && names.contains(&"x-amz-target");
        if !is_sorted || !has_required {
            let message = "SignedHeaders must be sorted, and include host and x-amz-target.";
            return Err(Kind::IncompleteSignature.because(message));
        }

        let date = &time[..8];
        if self.scope != format!("{date}/{}/sqs/aws4_request", self.region) {
            let message = "The credential scope must have the date of X-Amz-Date, and the service 'sqs'.";
            return Err(Kind::SignatureDoesNotMatch.because(message));
        }

        if (now_ms - time_ms).abs() > MAX_SKEW_MS {
            let message = format!("The request's time {time} is more than 15 minutes from the broker's.");
            return Err(Kind::RequestExpired.because(message));
        }
        Ok(())
    }

    /// The text whose HMAC is the signature. AWS calls it the string to sign.
    pub(crate) fn signed_text(&self, head: &Parts, body: &[u8]) -> String {
        let time = header(head, "x-amz-date");
        let request_digest = sha256(self.canonical_request(head, body).as_bytes());
        format!("{ALGORITHM}\n{time}\n{}\n{request_digest}", self.scope)
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> String {
        let path = canonical_path(head.uri.path());
        let query = canonical_query(head.uri.query().unwrap_or_default());
        let mut request = format!("{}\n{path}\n{query}\n", head.method);

        for name in self.signed_headers.split(';') {
            let values: Vec<_> = head.headers.get_all(name).iter().map(canonical_header_value).collect();
            _ = writeln!(request, "{name}:{}", values.join(","));
        }

        _ = write!(request, "\n{}\n{}", self.signed_headers, sha256(body));
        request
    }
}

/// Parses a time such as `20270131T080000Z` to milliseconds since the epoch.
pub(crate) fn parse_time_ms(text: &str) -> Option<i64> {
    if text.get(8..9) != Some("T") || text.get(15..) != Some("Z") {
        return None;
    }

    let two_digits = |start: usize| i8::try_from(parse_digits(text, start..start + 2)?).ok();
    let year = parse_digits(text, 0..4)?;
    let month = two_digits(4)?;
    let day = two_digits(6)?;
    let hour = two_digits(9)?;
    let minute = two_digits(11)?;
    let second = two_digits(13)?;

    let time = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
    Some(Offset::UTC.to_timestamp(time).ok()?.as_millisecond())
}

/// Encodes the parameters of a query uniformly, and sorts them.
pub(crate) fn canonical_query(query: &str) -> String {
    let mut parameters = Vec::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        parameters.push((reencode(name), reencode(value)));
    }
    parameters.sort_unstable();

    let joined: Vec<_> = parameters.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    joined.join("&")
}

fn reencode(text: &str) -> String {
    let decoded: Vec<u8> = percent_decode_str(text).collect();
    percent_encode(&decoded, RESERVED).to_string()
}

fn canonical_path(path: &str) -> String {
    let segments: Vec<_> =
        path.split('/').map(|segment| percent_encode(segment.as_bytes(), RESERVED).to_string()).collect();
    segments.join("/")
}

/// Trims a header's value, and replaces each run of whitespace with one space.
fn canonical_header_value(value: &HeaderValue) -> String {
    let text = String::from_utf8_lossy(value.as_bytes());
    let words: Vec<_> = text.split_ascii_whitespace().collect();
    words.join(" ")
}

fn parse_signature(hex: &str) -> Option<Vec<u8>> {
    if hex.len() != 2 * SIGNATURE_BYTES {
        return None;
    }

    let byte_at = |index: usize| u8::from_str_radix(hex.get(2 * index..2 * index + 2)?, 16).ok();
    (0..SIGNATURE_BYTES).map(byte_at).collect()
}

/// Parses a part of `text` as a number without a sign.
fn parse_digits(text: &str, range: Range<usize>) -> Option<i16> {
    let digits = text.get(range)?;
    if digits.bytes().all(|byte| byte.is_ascii_digit()) { digits.parse().ok() } else { None }
}
