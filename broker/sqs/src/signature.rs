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
    let encoded = |text| percent_encode(&percent_decode_str(text).collect::<Vec<_>>(), RESERVED).to_string();
    let pairs = query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('=').unwrap_or((it, "")));
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (encoded(name), encoded(value))).collect();
    pairs.sort_unstable();
    pairs.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

impl<'a> Authorization<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let fields = text.strip_prefix(ALGORITHM)?;
        let field = |name: &str| fields.split(',').find_map(|it| it.trim().strip_prefix(name));
        let (key, scope) = field("Credential=")?.split_once('/')?;
        let scope_parts: Vec<_> = scope.splitn(4, '/').collect();
        let [_, region, _, "aws4_request"] = scope_parts[..] else { return None };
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
        let time = header(head, "x-amz-date");
        let names: Vec<_> = self.headers.split(';').collect();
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
        if (now_ms - time_ms).abs() > MAX_SKEW_MS {
            return Err(Kind::RequestExpired
                .because(format!("The request's time {time} is more than 15 minutes from the broker's.")));
        }
        Ok(())
    }

    pub(crate) fn signed_text(&self, head: &Parts, body: &[u8]) -> String {
        let path: Vec<_> = head
            .uri
            .path()
            .split('/')
            .map(|segment| percent_encode(segment.as_bytes(), RESERVED).to_string())
            .collect();
        let query = canonical_query(head.uri.query().unwrap_or_default());
        let mut request = format!("{}\n{}\n{query}\n", head.method, path.join("/"));
        for name in self.headers.split(';') {
            let values = head.headers.get_all(name).iter().map(|value| {
                String::from_utf8_lossy(value.as_bytes())
                    .split_ascii_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ")
            });
            let _ = writeln!(request, "{name}:{}", values.collect::<Vec<_>>().join(","));
        }
        let _ = write!(request, "\n{}\n{}", self.headers, sha256(body));
        format!("{ALGORITHM}\n{}\n{}\n{}", header(head, "x-amz-date"), self.scope, sha256(request.as_bytes()))
    }
}
