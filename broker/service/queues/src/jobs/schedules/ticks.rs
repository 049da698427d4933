//! The ticks of a cron pattern: the times that it matches in a time zone.

use alluvium_formats::time_zone::{self, TimeZone};

use super::pattern::Pattern;

pub struct Ticks {
    pattern: Pattern,
    pub(super) zone: TimeZone,
}

impl Ticks {
    /// # Errors
    /// The pattern or the time zone is invalid.
    pub fn parse(cron: &str, time_zone: &str) -> Result<Self, String> {
        let pattern = Pattern::parse(cron).map_err(|reason| {
            format!(
                "the cron pattern '{cron:.200}' is invalid: {}; expected [SECOND] MINUTE HOUR DAY MONTH WEEKDAY, such as \
                 '30 2 * * MON-FRI', or @hourly, @daily, @weekly or @monthly",
                reason.trim_end_matches('.')
            )
        })?;
        Ok(Self { pattern, zone: time_zone::find(time_zone)? })
    }

    /// The first tick after a time.
    pub fn after(&self, ms: i64) -> Option<i64> {
        let from = ms.div_euclid(1000) + 1;
        let to = match &self.pattern {
            Pattern::Calendar(calendar) => calendar.horizon(from)?,
            Pattern::Interval(seconds) => from + seconds,
        };
        self.first(from, to)?.checked_mul(1000)
    }

    /// The last tick in `from_ms..=to_ms`, found by bisection.
    pub fn latest(&self, from_ms: i64, to_ms: i64) -> Option<i64> {
        let mut to = to_ms.div_euclid(1000);
        let mut latest = self.first(from_ms.saturating_add(999).div_euclid(1000), to)?;
        while latest < to {
            let middle = latest + (to - latest + 1) / 2;
            match self.first(middle, to) {
                Some(tick) => latest = tick,
                None => to = middle - 1,
            }
        }
        Some(latest * 1000)
    }

    /// The first tick in `from..=to`, all in seconds.
    fn first(&self, from: i64, to: i64) -> Option<i64> {
        match &self.pattern {
            Pattern::Calendar(calendar) => calendar.first(&self.zone, from, to),
            Pattern::Interval(seconds) => {
                // Rounds `from` up to a multiple of the interval.
                Some(from + (-from).rem_euclid(*seconds)).filter(|tick| *tick <= to)
            }
        }
    }
}
