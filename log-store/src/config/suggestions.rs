//! "Did you mean" suggestions for misspelled names.

/// Returns the candidate most similar to `name`. The edit distance may be at most a third of the longer name's length.
/// In unit suffixes, all time units count as equal, and so do all size units. A time unit never matches a size unit.
pub fn closest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let (lower, dotted) = (name.to_ascii_lowercase(), dotted(name));
    let (stem, quantity) = without_unit(&dotted);
    let distance_of = |candidate: &str| {
        let candidate = candidate.to_ascii_lowercase();
        let whole = distance(&lower, &candidate);
        let (nearest, length) = match without_unit(&candidate) {
            (other, same) if quantity.is_some() && same == quantity => {
                (distance(stem, other), stem.len().max(other.len()))
            }
            (_, Some(_)) if quantity.is_some() => return None,
            _ => (whole, candidate.len().max(name.len())),
        };
        (nearest <= (length / 3).clamp(1, 6)).then_some((nearest, whole))
    };
    candidates
        .into_iter()
        .filter_map(|candidate| Some((distance_of(candidate)?, candidate)))
        .min()
        .map(|(_, candidate)| candidate)
}

/// Formats a hint that suggests the setting `meant` instead of `name`. If the two names end in different units, the
/// hint also gives the unit of `meant`.
pub fn did_you_mean(name: &str, meant: &str) -> String {
    let unit = match meant.rsplit('.').next() {
        Some(unit) if without_unit(&dotted(name)).1.is_none() || name.ends_with(unit) => "",
        Some("ms") => ", which is in milliseconds",
        Some("seconds") => ", which is in seconds",
        Some("minutes") => ", which is in minutes",
        Some("hours") => ", which is in hours",
        Some("bytes") => ", which is in bytes",
        _ => "",
    };
    format!("did you mean '{meant}'{unit}?")
}

/// Converts a kebab-case, snake-case or camel-case name to dotted form.
fn dotted(name: &str) -> String {
    let (mut out, mut follows_lower) = (String::new(), false);
    for letter in name.chars() {
        if std::mem::replace(&mut follows_lower, letter.is_ascii_lowercase()) && letter.is_ascii_uppercase() {
            out.push('.');
        }
        out.push(if "-_ ".contains(letter) { '.' } else { letter.to_ascii_lowercase() });
    }
    out
}

/// Removes the unit suffix from a setting name. Returns the rest of the name, and whether the unit measures time or
/// size.
fn without_unit(name: &str) -> (&str, Option<&'static str>) {
    const TIME: [&str; 22] = [
        "ms",
        "millis",
        "millisecond",
        "s",
        "sec",
        "second",
        "m",
        "min",
        "minute",
        "h",
        "hr",
        "hour",
        "d",
        "day",
        "week",
        "month",
        "year",
        "time",
        "period",
        "duration",
        "age",
        "msec",
    ];
    const SIZE: [&str; 13] = [
        "byte", "kb", "kib", "mb", "mib", "gb", "gib", "tb", "kilobyte", "megabyte", "gigabyte", "size", "b",
    ];
    let Some((stem, unit)) = name.rsplit_once(['.', '_']).filter(|_| name.contains('.')) else {
        return (name, None);
    };
    let is_among = |units: &[&str]| {
        units.contains(&unit) || unit.strip_suffix('s').is_some_and(|it| units.contains(&it))
    };
    match (is_among(&TIME), is_among(&SIZE)) {
        (true, _) => (stem, Some("time")),
        (_, true) => (stem, Some("size")),
        _ => (name, None),
    }
}

/// Levenshtein distance.
fn distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (above, from) in left.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], above + 1);
        for (at, to) in right.iter().enumerate() {
            let substituted = diagonal + usize::from(from != *to);
            diagonal = row[at + 1];
            row[at + 1] = substituted.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        for (given, candidates, suggested) in [
            ("retention.sm", &["retention.ms", "segment.ms"][..], Some("retention.ms")),
            ("retention.days", &["retention.bytes", "retention.ms"], Some("retention.ms")),
            ("retention-hours", &["retention.bytes", "retention.ms"], Some("retention.ms")),
            ("RETENTION_DAYS", &["retention.bytes", "retention.ms"], Some("retention.ms")),
            ("retentionDays", &["retention.bytes", "retention.ms"], Some("retention.ms")),
            ("retention.minutes", &["retention.bytes"], None),
            ("retention.mb", &["retention.bytes", "retention.ms"], Some("retention.bytes")),
            ("log.retenton.hours", &["log.retention.ms", "log.retention.hours"], Some("log.retention.hours")),
            ("ordres", &["orders", "payments"], Some("orders")),
            ("ZST", &["lz4", "zstd"], Some("zstd")),
            ("on", &["all", "off"], None),
            ("zzz", &["orders", "payments"], None),
        ] {
            assert_eq!(closest(given, candidates.iter().copied()), suggested, "{given}");
        }
    }
}
