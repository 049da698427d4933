//! The definition of one setting, and the parsing and validation of its values.

use super::{
    error::SettingError,
    extra_settings,
    mirror::MIRROR_SETTINGS,
    suggestions::closest,
    table::{NOT_STORED, REMOVED, TOPIC_SETTINGS},
};

/// The type and valid range of a setting. Bounds are inclusive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SettingKind {
    /// Kafka's INT.
    Int { min: i32, max: i32 },
    /// Kafka's LONG.
    Long { min: i64 },
    /// Kafka's DOUBLE.
    Double { min: f64, max: f64 },
    /// `true` or `false`.
    Boolean,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// Any of these words, separated by commas.
    ListOf(&'static [&'static str]),
    /// `*`, `none`, or PARTITION:BROKER pairs separated by commas.
    ThrottledReplicas,
    /// Any entries, separated by commas. Their user validates them.
    List,
    /// Any text.
    Text,
}

/// The definition of a Kafka topic setting.
#[derive(Clone, Copy, Debug)]
pub struct TopicSetting {
    /// The setting's name in Kafka.
    pub name: &'static str,
    /// Type and valid range.
    pub kind: SettingKind,
    /// The default, written as a user would write it.
    pub default: &'static str,
    /// The broker settings that supply this setting's default, highest precedence first. Each has a factor that
    /// converts the broker setting's value to this setting's unit.
    pub synonyms: &'static [(&'static str, i64)],
    /// If false, the setting is only validated and reported.
    pub has_effect: bool,
    /// One-line description.
    pub meaning: &'static str,
}

impl TopicSetting {
    /// Defines a setting without synonyms. The broker acts on the setting (`has_effect` is true).
    #[must_use]
    pub const fn new(
        name: &'static str,
        kind: SettingKind,
        default: &'static str,
        meaning: &'static str,
    ) -> Self {
        Self { name, kind, default, synonyms: &[], has_effect: true, meaning }
    }

    /// False if a topic keeps the default, whichever valid value it is given.
    pub fn is_stored(&self) -> bool {
        !NOT_STORED.contains(&self.name)
    }

    /// Looks up a setting by name.
    ///
    /// # Errors
    /// [`SettingError::Removed`] or [`SettingError::Unknown`].
    pub fn find(name: &str) -> Result<&'static Self, SettingError> {
        let mut all = TOPIC_SETTINGS.iter().chain(extra_settings()).chain(MIRROR_SETTINGS);
        if let Some(setting) = all.find(|setting| setting.name == name) {
            return Ok(setting);
        }

        let name = name.to_owned();
        if REMOVED.contains(&name.as_str()) {
            return Err(SettingError::Removed { name });
        }

        for setting in TOPIC_SETTINGS {
            if let Some(&(_, factor)) = setting.synonyms.iter().find(|(synonym, _)| *synonym == name) {
                return Err(SettingError::BrokerSetting { name, topic: setting.name, factor });
            }
        }

        let known_names = TOPIC_SETTINGS.iter().chain(extra_settings()).map(|setting| setting.name);
        let suggestion = match &*name {
            // Redpanda's third limit of write caching.
            "flush.bytes" => Some("flush.messages"),
            _ => closest(name.trim_start_matches("log."), known_names),
        };
        Err(SettingError::Unknown { name, suggestion })
    }

    /// Normalizes a value as Kafka does: trims whitespace, turns `True` into `true` and `+05` into `5`, and removes
    /// duplicate list items.
    ///
    /// # Errors
    /// [`SettingError::Invalid`], which describes the valid values.
    pub fn normalize(&self, value: &str) -> Result<String, SettingError> {
        self.normal_form(value.trim()).ok_or_else(|| SettingError::Invalid {
            name: self.name.to_owned(),
            value: value.to_owned(),
            expected: self.expected(),
        })
    }

    /// The normal form of a trimmed value; `None` if the value is invalid.
    fn normal_form(&self, text: &str) -> Option<String> {
        match self.kind {
            SettingKind::Int { min, max } => {
                let number: i32 = text.parse().ok()?;
                // 0 is inside the bounds of `compression.gzip.level`, but not allowed.
                let is_excluded = number == 0 && self.name == "compression.gzip.level";
                ((min..=max).contains(&number) && !is_excluded).then(|| number.to_string())
            }
            SettingKind::Long { min } => {
                let number: i64 = text.parse().ok()?;
                (number >= min).then(|| number.to_string())
            }
            SettingKind::Double { min, max } => {
                let number: f64 = text.parse().ok()?;
                (min..=max).contains(&number).then(|| java_double(number))
            }
            SettingKind::Text | SettingKind::List => Some(text.to_owned()),
            SettingKind::Boolean => {
                ["true", "false"].into_iter().find(|word| text.eq_ignore_ascii_case(word)).map(str::to_owned)
            }
            SettingKind::OneOf(words) => words.contains(&text).then(|| text.to_owned()),
            SettingKind::ListOf(words) => {
                let mut distinct: Vec<&str> = Vec::new();
                for word in list(text) {
                    if !words.contains(&word) {
                        return None;
                    }
                    if !distinct.contains(&word) {
                        distinct.push(word);
                    }
                }
                Some(distinct.join(","))
            }
            SettingKind::ThrottledReplicas => {
                let pairs: Vec<&str> = list(text).collect();
                let is_valid =
                    matches!(text, "*" | "none") || pairs.iter().all(|pair| is_partition_and_broker(pair));
                is_valid.then(|| pairs.join(","))
            }
        }
    }

    /// Validates `value`.
    ///
    /// # Errors
    /// As [`TopicSetting::normalize`].
    pub fn check(&self, value: &str) -> Result<(), SettingError> {
        self.normalize(value).map(drop)
    }

    /// Describes the valid values, for error messages.
    pub fn expected(&self) -> String {
        if self.name == "compression.gzip.level" {
            return "a whole number from 1 to 9, or -1".to_owned();
        }

        match self.kind {
            SettingKind::Int { min, max } => format!("a whole number from {min} to {max}"),
            SettingKind::Long { min: i64::MIN } => "a whole number".to_owned(),
            SettingKind::Long { min } => format!("a whole number of {min} or more"),
            SettingKind::Double { min, max } => format!("a number from {min} to {max}"),
            SettingKind::Text => "any text".to_owned(),
            SettingKind::List => "entries separated by commas".to_owned(),
            SettingKind::Boolean => "true or false".to_owned(),
            SettingKind::OneOf([word]) => format!("only '{word}'"),
            SettingKind::OneOf(words) => format!("one of {}", words.join(", ")),
            SettingKind::ListOf(words) => format!("any of {}, separated by commas", words.join(", ")),
            SettingKind::ThrottledReplicas => {
                "'*', 'none', or PARTITION:BROKER pairs separated by commas".to_owned()
            }
        }
    }

    /// The broker-level default, as (broker setting name, value converted to this setting's unit).
    pub fn broker_value(&self, lookup: impl Fn(&str) -> Option<String>) -> Option<(&'static str, String)> {
        for &(synonym, factor) in self.synonyms {
            let Some(value) = lookup(synonym) else { continue };
            // An empty value means unset, except that a list may be empty.
            if value.is_empty() && !self.is_list() {
                continue;
            }

            let converted = match value.trim().parse::<i64>() {
                Ok(number) if factor != 1 => {
                    // A negative value means unlimited, which is -1 in every unit.
                    let number = if number < 0 { -1 } else { number.saturating_mul(factor) };
                    number.to_string()
                }
                _ => value,
            };
            return Some((synonym, converted));
        }
        None
    }

    fn is_list(&self) -> bool {
        matches!(self.kind, SettingKind::ListOf(_))
    }
}

/// A number as Java writes it: `0.5`, `1.0`, `1.0E-5`.
fn java_double(number: f64) -> String {
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) {
        return format!("{number:?}");
    }

    let text = format!("{number:E}");
    match text.split_once('E') {
        Some((digits, exponent)) if !digits.contains('.') => format!("{digits}.0E{exponent}"),
        _ => text,
    }
}

/// Splits a comma-separated list, skipping empty items.
pub(super) fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|word| !word.is_empty())
}

fn is_partition_and_broker(pair: &str) -> bool {
    pair.split_once(':')
        .is_some_and(|(partition, broker)| partition.parse::<u32>().is_ok() && broker.parse::<u32>().is_ok())
}
