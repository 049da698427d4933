//! The definition of one setting, and the parsing and validation of its values.

use super::{
    error::SettingError,
    extra_settings,
    mirror::MIRROR_SETTINGS,
    suggestions::closest,
    table::{REMOVED, TOPIC_SETTINGS},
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
        let of_broker = TOPIC_SETTINGS.iter().find_map(|setting| {
            let synonym = setting.synonyms.iter().find(|(synonym, _)| *synonym == name)?;
            Some(SettingError::BrokerSetting { name: name.clone(), topic: setting.name, factor: synonym.1 })
        });
        Err(of_broker.unwrap_or_else(|| {
            let suggestion = closest(
                name.trim_start_matches("log."),
                TOPIC_SETTINGS.iter().chain(extra_settings()).map(|setting| setting.name),
            );
            SettingError::Unknown { name, suggestion }
        }))
    }

    /// Normalizes a value as Kafka does: trims whitespace, turns `True` into `true` and `+05` into `5`, and removes
    /// duplicate list items.
    ///
    /// # Errors
    /// [`SettingError::Invalid`], which describes the valid values.
    pub fn normalize(&self, value: &str) -> Result<String, SettingError> {
        let text = value.trim();
        let whole = |holds: &dyn Fn(i64) -> bool| {
            text.parse().ok().filter(|number| holds(*number)).map(|number| number.to_string())
        };
        let normal = match self.kind {
            // 0 is inside the bounds of `compression.gzip.level`, but not allowed.
            SettingKind::Int { min, max } => whole(&|number| {
                (i64::from(min)..=i64::from(max)).contains(&number)
                    && !(number == 0 && self.name == "compression.gzip.level")
            }),
            SettingKind::Long { min } => whole(&|number| number >= min),
            SettingKind::Double { min, max } => {
                text.parse().ok().filter(|number| (min..=max).contains(number)).map(double)
            }
            SettingKind::Text => Some(text.to_owned()),
            SettingKind::Boolean => word(text, &["true", "false"]),
            SettingKind::OneOf(words) => words.contains(&text).then(|| text.to_owned()),
            SettingKind::ListOf(words) => {
                let mut given: Vec<&str> = Vec::new();
                for word in list(text) {
                    if !given.contains(&word) {
                        given.push(word);
                    }
                }
                given.iter().all(|word| words.contains(word)).then(|| given.join(","))
            }
            SettingKind::ThrottledReplicas => {
                let pairs: Vec<&str> = list(text).collect();
                (matches!(text, "*" | "none") || pairs.iter().all(|pair| is_partition_and_broker(pair)))
                    .then(|| pairs.join(","))
            }
        };
        normal.ok_or_else(|| SettingError::Invalid {
            name: self.name.to_owned(),
            value: value.to_owned(),
            expected: self.expected(),
        })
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
            SettingKind::Int { min, max: i32::MAX } => format!("a whole number from {min} to {}", i32::MAX),
            SettingKind::Int { min, max } => format!("a whole number from {min} to {max}"),
            SettingKind::Long { min: i64::MIN } => "a whole number".to_owned(),
            SettingKind::Long { min } => format!("a whole number of {min} or more"),
            SettingKind::Double { min, max } => format!("a number from {min} to {max}"),
            SettingKind::Text => "any text".to_owned(),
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
        self.synonyms.iter().find_map(|(synonym, factor)| {
            let value = lookup(synonym).filter(|value| !value.is_empty() || self.is_list())?;
            match value.trim().parse::<i64>() {
                Ok(number) if *factor != 1 => {
                    let number = if number < 0 { -1 } else { number.saturating_mul(*factor) };
                    Some((*synonym, number.to_string()))
                }
                _ => Some((*synonym, value)),
            }
        })
    }

    fn is_list(&self) -> bool {
        matches!(self.kind, SettingKind::ListOf(_))
    }
}

/// The element of `words` that equals `text`, ignoring case.
fn word(text: &str, words: &[&str]) -> Option<String> {
    words.iter().find(|word| text.eq_ignore_ascii_case(word)).map(|word| (*word).to_owned())
}

/// A number as Java writes it: `0.5`, `1.0`, `1.0E-5`.
fn double(number: f64) -> String {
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
