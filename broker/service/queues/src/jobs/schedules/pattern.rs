//! Parses the dialects of cron.
//!
//! Invariant: a pattern that the crate `croner` accepts by default keeps that meaning, which stored schedules rely on.
//! Only the other patterns are read as Quartz, Spring, AWS or Kubernetes would read them.

use alluvium_formats::{quantity::compact_duration, time::parse_duration};
use croner::{Cron, CronError, parser::CronParser};

use super::calendar::Calendar;

const MAX_PATTERN_BYTES: usize = 200;
const MAX_INTERVAL_MS: i64 = 366 * 86_400_000;

/// Indexes among the fields `SECOND MINUTE HOUR DAY MONTH WEEKDAY YEAR`.
const DAY: usize = 3;
const WEEKDAY: usize = 5;

pub(super) enum Pattern {
    Calendar(Box<Calendar>),
    /// Each multiple of this many seconds since the Unix epoch.
    Interval(i64),
}

impl Pattern {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_PATTERN_BYTES || !text.is_ascii() {
            return Err(format!("it must be at most {MAX_PATTERN_BYTES} ASCII characters"));
        }
        match text.parse::<Cron>() {
            Ok(cron) => Ok(Self::Calendar(Calendar::new(cron, None).into())),
            Err(_) => dialect(&text.trim().to_ascii_uppercase()),
        }
    }
}

/// The text to store for a pattern. An interval that nodes of 0.3.0 cannot read as it is written becomes `@every 90s`.
pub(crate) fn stored_form(text: &str) -> String {
    match Pattern::parse(text) {
        Ok(Pattern::Interval(seconds)) if !is_portable_interval(text) => format!("@every {seconds}s"),
        _ => text.to_owned(),
    }
}

/// Whether a valid interval is `@every` with a compact duration, or a `rate` of whole minutes, hours or days.
fn is_portable_interval(text: &str) -> bool {
    let text = text.trim().to_ascii_lowercase();
    if let Some(duration) = text.strip_prefix("@every") {
        return compact_duration(duration.trim()).is_some();
    }

    let rate = text.trim_start_matches("rate(").trim_end_matches(')').trim();
    let Some((count, unit)) = rate.split_once(' ') else { return false };
    count.parse::<i64>().is_ok() && matches!(unit.trim().trim_end_matches('s'), "minute" | "hour" | "day")
}

/// Says how a pattern is read if dialects disagree on it.
pub(crate) fn warning(text: &str) -> Option<&'static str> {
    let fields: Vec<_> = text.split_whitespace().collect();
    if looks_like_aws(&fields) && !text.contains('(') {
        return Some(
            "the fields are taken as AWS's, from minute to year, with Sunday as 1; cron(...) states that",
        );
    }

    let [_, _, _, "?", _, weekdays, ..] = fields[..] else { return None };
    let mut ranges = weekdays.split(',').filter_map(|term| term.split(['#', '/']).next());
    let has_number = ranges.any(|range| range.contains(|character: char| character.is_ascii_digit()));
    (has_number && !text.contains('(')).then_some(
        "weekday 1 is taken as Monday, as in cron and Spring. In Quartz it is Sunday; write names, such as MON-FRI",
    )
}

/// AWS has a year and no second, and requires `?` as the day or the weekday.
fn looks_like_aws(fields: &[&str]) -> bool {
    matches!(fields, [_, _, "?", _, _, _] | [_, _, _, _, "?", _])
}

/// Parses an upper-case pattern that `croner` does not accept by default.
fn dialect(text: &str) -> Result<Pattern, String> {
    let argument_of = |name: &str| text.strip_prefix(name)?.strip_prefix('(')?.strip_suffix(')');
    if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
        return Err("give the time zone separately, as --time-zone or time_zone".to_owned());
    }
    if let Some(duration) = text.strip_prefix("@EVERY") {
        return interval(parse_duration(&duration.trim().to_ascii_lowercase()));
    }
    if let Some(rate) = argument_of("RATE") {
        return interval(parse_duration(&rate.trim().trim_start_matches('+').to_ascii_lowercase()));
    }

    let enclosed = argument_of("CRON");
    let mut fields: Vec<_> = enclosed.unwrap_or(text).split_whitespace().collect();
    let is_aws = enclosed.is_some() || looks_like_aws(&fields);
    match (fields.len(), is_aws) {
        // The pattern has no field for the second.
        (5, false) | (6, true) => fields.insert(0, "0"),
        (6 | 7, false) => {}
        (count, true) => return Err(format!("cron(...) has 6 fields, from minute to year, not {count}")),
        _ if text.starts_with('@') => return Err("this name is not supported".to_owned()),
        (count, false) => return Err(format!("it must have 5 to 7 fields, not {count}")),
    }
    Ok(Pattern::Calendar(calendar(fields, is_aws)?.into()))
}

fn interval(ms: Option<i64>) -> Result<Pattern, String> {
    let ms = ms.filter(|ms| (1000..=MAX_INTERVAL_MS).contains(ms) && ms % 1000 == 0).ok_or(
        "an interval has whole seconds, from 1 second to 366 days, as in '@every 1h30m' or 'rate(5 minutes)'",
    )?;
    Ok(Pattern::Interval(ms / 1000))
}

fn calendar(mut fields: Vec<&str>, is_aws: bool) -> Result<Calendar, String> {
    for field in &mut fields {
        if *field == "?" {
            *field = "*";
        }
    }
    // In Quartz, `L` alone is the last day of the week.
    if fields[WEEKDAY] == "L" {
        fields[WEEKDAY] = "SAT";
    }

    // The day `L-N` is N days before the month's last.
    let mut before_last = None;
    if let Some(days) = fields[DAY].strip_prefix("L-") {
        let days = days.parse::<i8>().ok().filter(|days| (0..=30).contains(days) && fields[WEEKDAY] == "*");
        before_last = Some(days.ok_or("the day L-N takes an N up to 30, and no other day or weekday")?);
        fields[DAY] = "*";
    }

    // With AWS's numbering, `croner` wraps the weekdays itself.
    let cycles = if is_aws { &CYCLES[..WEEKDAY] } else { &CYCLES[..] };
    let expanded = fields.iter().enumerate().map(|(at, field)| {
        let expand =
            |term: &str| cycles.get(at).and_then(|cycle| cycle.expand(term)).unwrap_or_else(|| term.into());
        field.split(',').map(expand).collect::<Vec<_>>().join(",")
    });

    let parser = CronParser::builder().sloppy_ranges(true).alternative_weekdays(is_aws).build();
    let expanded = expanded.collect::<Vec<_>>().join(" ");
    let cron = parser.parse(&expanded).map_err(|error| match error {
        CronError::ComponentError(reason) | CronError::IllegalCharacters(reason) => reason,
        other => other.to_string(),
    })?;
    Ok(Calendar::new(cron, before_last))
}

/// The values of a field, after whose last the first follows again.
struct Cycle {
    first: usize,
    length: usize,
    names: &'static [&'static str],
}

/// Second, minute, hour, day, month and weekday.
const CYCLES: [Cycle; 6] = [
    Cycle { first: 0, length: 60, names: &[] },
    Cycle { first: 0, length: 60, names: &[] },
    Cycle { first: 0, length: 24, names: &[] },
    Cycle { first: 1, length: 31, names: &[] },
    Cycle {
        first: 1,
        length: 12,
        names: &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"],
    },
    Cycle { first: 0, length: 7, names: &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"] },
];

impl Cycle {
    /// Lists the values of a range that wraps around, or of a weekday with a step. Returns `None` for what `croner` can
    /// judge itself. The hours `22-2` become `22,23,0,1,2`, and the weekdays `MON/2` become `1,3,5`.
    fn expand(&self, term: &str) -> Option<String> {
        if let Some(rest) = term.strip_prefix('+') {
            return Some(format!("+{}", self.expand(rest)?));
        }

        let (range, step) = term.split_once('/').unwrap_or((term, "1"));
        let step = step.parse::<usize>().ok().filter(|step| *step > 0)?;
        let (start, end) = match range.split_once('-') {
            Some((start, end)) => {
                self.index(start).zip(self.index(end)).filter(|(start, end)| start > end)?
            }
            // `croner` would continue `MON/2` to 7, which is Sunday again.
            None if self.is_week() && range != term => (self.index(range)?, self.length - 1),
            None => return None,
        };

        let distance_to_end = (end + self.length - start) % self.length;
        let steps = (0..=distance_to_end).step_by(step);
        let values: Vec<_> =
            steps.map(|distance| (self.first + (start + distance) % self.length).to_string()).collect();
        Some(values.join(","))
    }

    /// The position of a name or a number in the cycle, from 0.
    fn index(&self, value: &str) -> Option<usize> {
        let named = self.names.iter().position(|name| *name == value);
        let index = named.or_else(|| value.parse::<usize>().ok()?.checked_sub(self.first))?;
        // Weekday 7 is Sunday too.
        (index < self.length + usize::from(self.is_week())).then_some(index)
    }

    fn is_week(&self) -> bool {
        self.length == 7
    }
}
