//! Random conditions of `search`, and what they mean.

use kafka_protocol::records::Record;
use serde_json::Value;

use super::{
    dice::Dice,
    writer::{CITIES, KEYS, MAX_CENTS},
};

type Comparison = (&'static str, fn(&i64, &i64) -> bool);

const COMPARISONS: [Comparison; 4] = [("<", i64::lt), (">=", i64::ge), ("=", i64::eq), ("!=", i64::ne)];

pub(super) struct Filter {
    key: Option<&'static str>,
    cents: Option<(Comparison, i64)>,
    city: Option<&'static str>,
}

impl Filter {
    /// It has at least one condition.
    pub(super) fn random(dice: &mut Dice) -> Self {
        let key = dice.one_in(2).then(|| dice.pick(&KEYS));
        let city = dice.one_in(3).then(|| dice.pick(&CITIES));
        let compares = (key.is_none() && city.is_none()) || dice.one_in(3);
        let cents = compares.then(|| (dice.pick(&COMPARISONS), dice.below(MAX_CENTS)));
        Self { key, cents, city }
    }

    pub(super) fn flags(&self) -> String {
        let mut flags = Vec::new();
        flags.extend(self.key.map(|key| format!("--key {key}")));
        flags.extend(self.cents.map(|((operator, _), cents)| format!("--where cents{operator}{cents}")));
        flags.extend(self.city.map(|city| format!("--text {}", city.to_lowercase())));
        flags.join(" ")
    }

    /// A tombstone fails every condition on the value.
    pub(super) fn matches(&self, record: &Record) -> bool {
        let value: Value =
            record.value.as_ref().map_or(Value::Null, |bytes| serde_json::from_slice(bytes).expect("JSON"));
        let has_key = self.key.is_none_or(|key| record.key.as_deref() == Some(key.as_bytes()));
        let has_city = self.city.is_none_or(|city| value["city"] == city);
        let has_cents = self.cents.is_none_or(|((_, holds), wanted)| {
            value["cents"].as_i64().is_some_and(|cents| holds(&cents, &wanted))
        });
        has_key && has_city && has_cents
    }
}
