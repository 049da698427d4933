//! "Did you mean" suggestions for misspelled names.

/// No suggestion needs more edits than this, however long the name is.
const MAX_DISTANCE: usize = 6;

/// What a unit measures.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dimension {
    Time,
    Size,
}

/// Returns the candidate most similar to `name`. The edit distance may be at most a third of the longer name's length.
/// In unit suffixes, all time units count as equal, and so do all size units. A time unit never matches a size unit.
pub fn closest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let lowercase = name.to_ascii_lowercase();
    let dotted = dotted(name);
    let (stem, dimension) = split_unit(&dotted);

    let mut similar = Vec::new();
    for candidate in candidates {
        let other = candidate.to_ascii_lowercase();
        let (other_stem, other_dimension) = split_unit(&other);
        let both_have_units = dimension.is_some() && other_dimension.is_some();
        if both_have_units && dimension != other_dimension {
            continue;
        }

        let (left, right) = if both_have_units { (stem, other_stem) } else { (&*lowercase, &*other) };
        let edits = distance(left, right);
        let allowed_edits = (left.len().max(right.len()) / 3).clamp(1, MAX_DISTANCE);
        if edits <= allowed_edits {
            // The distance between the whole names decides among candidates that differ only in their units.
            similar.push((edits, distance(&lowercase, &other), candidate));
        }
    }

    similar.into_iter().min().map(|(.., candidate)| candidate)
}

/// Formats a hint that suggests the setting `meant` instead of `name`. If the two names end in different units, the
/// hint also gives the unit of `meant`.
pub fn did_you_mean(name: &str, meant: &str) -> String {
    let (_, dimension) = split_unit(&dotted(name));
    let unit_hint = match meant.rsplit('.').next() {
        Some(unit) if dimension.is_none() || name.ends_with(unit) => "",
        Some("ms") => ", which is in milliseconds",
        Some("seconds") => ", which is in seconds",
        Some("minutes") => ", which is in minutes",
        Some("hours") => ", which is in hours",
        Some("bytes") => ", which is in bytes",
        _ => "",
    };
    format!("did you mean '{meant}'{unit_hint}?")
}

/// Converts a kebab-case, snake-case or camel-case name to dotted form.
fn dotted(name: &str) -> String {
    let mut dotted = String::new();
    let mut follows_lowercase = false;
    for letter in name.chars() {
        if follows_lowercase && letter.is_ascii_uppercase() {
            dotted.push('.');
        }
        follows_lowercase = letter.is_ascii_lowercase();

        let is_separator = matches!(letter, '-' | '_' | ' ');
        dotted.push(if is_separator { '.' } else { letter.to_ascii_lowercase() });
    }
    dotted
}

/// Removes the unit suffix from a setting name, if it has one. Returns the rest of the name, and what the unit measures.
fn split_unit(name: &str) -> (&str, Option<Dimension>) {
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

    if !name.contains('.') {
        return (name, None);
    }
    let Some((stem, unit)) = name.rsplit_once(['.', '_']) else { return (name, None) };

    let singular = unit.strip_suffix('s').unwrap_or(unit);
    let is_among = |units: &[&str]| units.contains(&unit) || units.contains(&singular);
    if is_among(&TIME) {
        (stem, Some(Dimension::Time))
    } else if is_among(&SIZE) {
        (stem, Some(Dimension::Size))
    } else {
        (name, None)
    }
}

/// Levenshtein distance.
fn distance(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();

    // `row[n]` is the distance between the letters of `left` seen so far and the first `n` letters of `right`.
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (seen, left_letter) in left.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = seen + 1;

        for (column, right_letter) in right.iter().enumerate() {
            let substituted = diagonal + usize::from(left_letter != *right_letter);
            let deleted = row[column + 1] + 1;
            let inserted = row[column] + 1;

            diagonal = row[column + 1];
            row[column + 1] = substituted.min(deleted).min(inserted);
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
