//! Parses AWS Signature Version 4, and builds the text that a client has signed.

use std::fmt::Write;

use aws_lc_rs::digest::{SHA256, digest};
use http::request::Parts;
use jiff::{civil::DateTime, tz::Offset};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::{
    error::{Kind, Result},
    request::header,
};

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const MAX_SKEW_MS: i64 = 15 * 60 * 1000;
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The header `Authorization`.
pub(crate) struct Authorization<'a> {
    pub(crate) key: &'a str,
    /// `DATE/REGION/SERVICE/aws4_request`.
    pub(crate) scope: &'a str,
    pub(crate) region: &'a str,
    headers: &'a str,
    pub(crate) signature: Vec<u8>,
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

/// Parses `20270131T080000Z`.
pub(crate) fn time_ms(text: &str) -> Option<i64> {
    let number = |range| {
        text.get(range).filter(|it: &&str| it.bytes().all(|it| it.is_ascii_digit()))?.parse::<i16>().ok()
    };
    if text.get(8..9) != Some("T") || text.get(15..) != Some("Z") {
        return None;
    }
    let pair = |at: usize| i8::try_from(number(at..at + 2)?).ok();
    let time = DateTime::new(number(0..4)?, pair(4)?, pair(6)?, pair(9)?, pair(11)?, pair(13)?, 0).ok()?;
    Some(Offset::UTC.to_timestamp(time).ok()?.as_millisecond())
}

pub(crate) fn canonical_query(query: &str) -> String {
    let encoded = |text| percent_encode(&Vec::from_iter(percent_decode_str(text)), RESERVED).to_string();
    let pairs = query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('=').unwrap_or((it, "")));
    let mut pairs = Vec::from_iter(pairs.map(|(name, value)| (encoded(name), encoded(value))));
    pairs.sort_unstable();
    Vec::from_iter(pairs.into_iter().map(|(name, value)| format!("{name}={value}"))).join("&")
}

impl<'a> Authorization<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let fields = text.strip_prefix(ALGORITHM)?;
        let field = |name: &str| fields.split(',').find_map(|it| it.trim().strip_prefix(name));
        let (key, scope) = field("Credential=")?.split_once('/')?;
        let [_, region, _, "aws4_request"] = Vec::from_iter(scope.splitn(4, '/'))[..] else { return None };
        let digits = field("Signature=").filter(|it| it.len() == 64)?;
        let signature = (0..32).map(|at| u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok());
        Some(Self {
            key,
            scope,
            region,
            headers: field("SignedHeaders=")?,
            signature: signature.collect::<Option<_>>()?,
        })
    }

    /// Checks what does not depend on the body or the secret.
    pub(crate) fn check(&self, head: &Parts, now_ms: i64) -> Result<()> {
        let (time, names) = (header(head, "x-amz-date"), Vec::from_iter(self.headers.split(';')));
        let incomplete = |reason: &str| Err(Kind::IncompleteSignature.because(reason));
        let Some(time_ms) = time_ms(time) else {
            return incomplete("The header X-Amz-Date must be a time such as 20270131T080000Z.");
        };
        // Without the action, a recorded request could be repeated as another one.
        if !names.is_sorted_by(|one, next| one < next)
            || !["host", "x-amz-target"].iter().all(|it| names.contains(it))
        {
            return incomplete("SignedHeaders must be sorted, and include host and x-amz-target.");
        }
        if self.scope != format!("{}/{}/sqs/aws4_request", &time[..8], self.region) {
            return Err(Kind::SignatureDoesNotMatch
                .because("The credential scope must have the date of X-Amz-Date, and the service 'sqs'."));
        }
        match (now_ms - time_ms).abs() > MAX_SKEW_MS {
            true => Err(Kind::RequestExpired
                .because(format!("The request's time {time} is more than 15 minutes from the broker's."))),
            false => Ok(()),
        }
    }

    pub(crate) fn signed_text(&self, head: &Parts, body: &[u8]) -> String {
        let path = Vec::from_iter(
            head.uri.path().split('/').map(|it| percent_encode(it.as_bytes(), RESERVED).to_string()),
        );
        let query = canonical_query(head.uri.query().unwrap_or_default());
        let mut request = format!("{}\n{}\n{query}\n", head.method, path.join("/"));
        for name in self.headers.split(';') {
            let values = head.headers.get_all(name).iter().map(|value| {
                Vec::from_iter(String::from_utf8_lossy(value.as_bytes()).split_ascii_whitespace()).join(" ")
            });
            let _ = writeln!(request, "{name}:{}", Vec::from_iter(values).join(","));
        }
        let _ = write!(request, "\n{}\n{}", self.headers, sha256(body));
        format!("{ALGORITHM}\n{}\n{}\n{}", header(head, "x-amz-date"), self.scope, sha256(request.as_bytes()))
    }
}
