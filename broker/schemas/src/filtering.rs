//! Applies a `Matcher` to records that may be encoded with a schema. The broker's search and the commands share it.

use alluvium_formats::records::matcher::{Content, Header, Matcher, Verdict};

use crate::{
    Decoder, JsonStyle, Notes,
    wire::{Part, Parts},
};

/// Whether a record matches, or why the conditions cannot be applied to it.
pub type Judgement = Result<bool, String>;

/// Judges a record without decoding it.
pub fn judge_stored<'h>(
    matcher: &Matcher,
    record: Parts<'_>,
    headers: impl Iterator<Item = Header<'h>> + Clone,
) -> Judgement {
    let key = content(record, Part::Key, None, "the key is encoded with a schema, and --decode is needed");
    let value =
        content(record, Part::Value, None, "the value is encoded with a schema, and --decode is needed");
    judgement(matcher.judge(key, value, headers))
}

impl Decoder {
    /// Judges a record as JSON. The result does not depend on the decoder's style. `has_schema` says whether the
    /// topic has a subject for its values.
    pub fn judge<'h>(
        &self,
        matcher: &Matcher,
        record: Parts<'_>,
        headers: impl Iterator<Item = Header<'h>> + Clone,
        has_schema: bool,
    ) -> Judgement {
        let ([key, value], notes) = self.decode_as(record, style_for(matcher));
        judge_json(matcher, record, headers, [key.as_deref(), value.as_deref()], &notes, has_schema)
    }

    /// Like `judge`, for a caller that has decoded the key and the value with this decoder already.
    pub fn judge_decoded<'h>(
        &self,
        matcher: &Matcher,
        record: Parts<'_>,
        headers: impl Iterator<Item = Header<'h>> + Clone,
        decoded: [Option<&[u8]>; 2],
        notes: &Notes,
        has_schema: bool,
    ) -> Judgement {
        if self.style() == style_for(matcher) {
            judge_json(matcher, record, headers, decoded, notes, has_schema)
        } else {
            self.judge(matcher, record, headers, has_schema)
        }
    }
}

/// Only the schema knows the unit of a date or a timestamp, so these are compared as RFC 3339.
fn style_for(matcher: &Matcher) -> JsonStyle {
    if matcher.compares_times() { JsonStyle::Typed } else { JsonStyle::Plain }
}

fn judge_json<'h>(
    matcher: &Matcher,
    record: Parts<'_>,
    headers: impl Iterator<Item = Header<'h>> + Clone,
    [key, value]: [Option<&[u8]>; 2],
    notes: &Notes,
    has_schema: bool,
) -> Judgement {
    let key_json = notes.key_schema_id.and(key);
    let value_json = notes.value_schema_id.and(value);
    let key = content(record, Part::Key, key_json, notes.key_error.as_deref().unwrap_or_default());
    let value =
        match content(record, Part::Value, value_json, notes.value_error.as_deref().unwrap_or_default()) {
            Content::Plain(bytes) if has_schema => Content::Stray(bytes),
            value => value,
        };
    judgement(matcher.judge(key, value, headers))
}

/// `reason` applies if the part names a schema, but has no `json`.
fn content<'a>(record: Parts<'a>, part: Part, json: Option<&'a [u8]>, reason: &'a str) -> Content<'a> {
    let Some(stored) = record.data(part) else { return Content::Null };
    match json {
        Some(json) => Content::Decoded { stored, json },
        None if record.schema_key(part).is_some() => Content::Encoded { stored, reason },
        None => Content::Plain(stored),
    }
}

fn judgement(verdict: Verdict<'_>) -> Judgement {
    match verdict {
        Verdict::Match => Ok(true),
        Verdict::NoMatch => Ok(false),
        Verdict::Unknown(reason) => Err(reason.to_owned()),
    }
}
