//! The endpoint that tells the console what a typed time, duration, size, position or setting means.

use alluvium_formats::{
    offset_spec::Bound,
    quantity::{self, format_duration, format_size},
    records::matcher::resolve_times,
    setting_units,
    time::{LocalTime, not_a_time, parse_time},
    time_zone,
};
use alluvium_service::error::ServiceError;
use axum::Json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Reply, User, body::Sent, openapi::routes};

routes! {
    post "/v1/parse" => parse_typed,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TypedValue {
    /// `time`, `duration`, `size`, `position`, `comparison` (whose relative times become instants), `retention`
    /// (a duration or `unlimited`) or `setting`.
    kind: String,
    text: String,
    /// The IANA name of the zone of a time that has none (default UTC).
    zone: Option<String>,
    /// For the kind `setting`: the name of the setting or quota.
    name: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ParsedValue {
    /// Milliseconds since 1970, milliseconds or bytes. A position, a comparison or a setting is a string that other
    /// requests accept.
    value: Value,
    /// What was understood, for people. A time has its zone.
    text: String,
}

/// Convert a time, duration, size, position or setting as a person types it, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/parse", request_body = TypedValue,
    responses((status = 200, body = ParsedValue), (status = "default", body = crate::Failure))))]
async fn parse_typed(user: User, Sent(typed): Sent<TypedValue>) -> Reply<ParsedValue> {
    Ok(Json(typed.parse(user.broker.clock.now_ms()).map_err(ServiceError::invalid)?))
}

impl TypedValue {
    fn parse(&self, now_ms: i64) -> Result<ParsedValue, String> {
        let text = self.text.trim();
        let find_zone = || time_zone::find(self.zone.as_deref().unwrap_or("UTC"));

        match self.kind.as_str() {
            "time" => {
                let zone = find_zone()?;
                let time = parse_time(text, now_ms, &zone).ok_or_else(|| not_a_time(text))?;
                Ok(ParsedValue::new(time.ms, LocalTime(time.ms, &zone).to_string()))
            }
            "position" => {
                let zone = find_zone()?;
                let (position, _) = Bound::parse(text, now_ms, &zone)?;
                Ok(ParsedValue::new(position.to_string(), position.describe(&zone)))
            }
            "comparison" => {
                let resolved = resolve_times(text, now_ms);
                Ok(ParsedValue::new(resolved.trim_end(), resolved.trim_end().to_owned()))
            }
            "duration" => quantity::duration(text).map(|ms| ParsedValue::new(ms, format_duration(ms))),
            "size" => quantity::size(text).map(|bytes| ParsedValue::new(bytes, format_size(bytes))),
            "retention" => Ok(match setting_units::retention_ms(text)? {
                Some(ms) => ParsedValue::new(ms, format_duration(ms)),
                None => ParsedValue::new(-1, "unlimited".to_owned()),
            }),
            "setting" => {
                let name = self.name.as_deref().ok_or("the kind 'setting' needs a 'name'")?;
                let plain = setting_units::typed_value(name, text)?;
                Ok(ParsedValue::new(plain.clone(), plain))
            }
            other => Err(format!(
                "'kind' is time, duration, size, position, comparison, retention or setting, not '{other:.100}'"
            )),
        }
    }
}

impl ParsedValue {
    fn new(value: impl Into<Value>, text: String) -> Self {
        Self { value: value.into(), text }
    }
}
