//! Finds the times that the fields of a cron pattern match, with bounded work.
//!
//! The crate `croner` parses the fields, but its search cannot be limited: it continues to the year 5000, and crosses
//! each gap of daylight saving second by second.
//!
//! Times here are seconds since the Unix epoch, in UTC unless they are called local. A local time is the UTC time plus
//! the zone's offset. A tick is a UTC time whose local time matches.

use croner::{Cron, CronPattern, JobType, Weekday, YEAR_UPPER_LIMIT};
use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
    tz::{Offset, TimeZone},
};

/// Within this time, every date falls on every weekday: even 29 February, across a century.
const SEARCHED_YEARS: usize = 40;
/// More than any zone's offset, and than any change of one.
const MARGIN_SECONDS: i64 = 2 * 86_400;

pub(super) struct Calendar {
    fields: CronPattern,
    /// The N of the day `L-N`, which is N days before the month's last.
    before_last: Option<i8>,
    /// A single time of day fires once, even if the clocks skip or repeat it.
    is_fixed_time: bool,
}

impl Calendar {
    pub(super) fn new(cron: Cron, before_last: Option<i8>) -> Self {
        let is_fixed_time = cron.determine_job_type() == JobType::FixedTime;
        Self { fields: cron.pattern, before_last, is_fixed_time }
    }

    /// Where a search that begins at `from` gives up. Years that the pattern excludes do not count.
    pub(super) fn horizon(&self, from: i64) -> Option<i64> {
        let years = civil(from - MARGIN_SECONDS)?.year()..=YEAR_UPPER_LIMIT as i16;
        let last = years.filter(|year| self.has_year(*year)).take(SEARCHED_YEARS + 1).last()?;
        Some(seconds(Date::new(last + 1, 1, 1).ok()?.at(0, 0, 0, 0))? + MARGIN_SECONDS)
    }

    /// The first tick in `from..=to`. Each round searches a period in which the zone's offset is constant.
    pub(super) fn first(&self, zone: &TimeZone, mut from: i64, to: i64) -> Option<i64> {
        let last_date = civil(to + MARGIN_SECONDS)?.date();
        while from <= to {
            let offset = offset_at(zone, from)?;
            let next_change = zone.following(Timestamp::from_second(from).ok()?).next();
            let next_change = next_change.map_or(i64::MAX, |transition| transition.timestamp().as_second());

            let local_start = self.start_after_change(zone, from, offset).unwrap_or(from + offset);
            // Convert the match back to UTC. A skipped local time would lie before `from`, and fires at `from`.
            let tick = self
                .first_local(civil(local_start)?, last_date)
                .map(|local_tick| from.max(local_tick - offset));
            from = match tick {
                // The tick is in this period, so `offset` was right for it. The search ends.
                Some(tick) if tick < next_change => return (tick <= to).then_some(tick),
                // The offset changes soon, and the clocks may go back to before `local_start`. Search again from there.
                _ if next_change < from + MARGIN_SECONDS => next_change,
                // Without a match, `?` ends the search. Otherwise, skip the periods that end too early to have the tick.
                _ => next_change.max(tick? - MARGIN_SECONDS),
            };
        }
        None
    }

    /// The local time at which the search for a fixed time starts, if `from` is at a change of the clocks or in a
    /// repeated hour. It is the time that the clocks had reached when they were changed. For a daily 02:30:
    ///
    /// - If they skip from 02:00 to 03:00, the search starts at 02:00. It finds the skipped 02:30, which fires at 03:00.
    /// - If they go back from 03:00 to 02:00, the search starts at 03:00. The second 02:30 does not fire.
    fn start_after_change(&self, zone: &TimeZone, from: i64, offset: i64) -> Option<i64> {
        if !self.is_fixed_time {
            return None;
        }
        let last_change =
            zone.preceding(Timestamp::from_second(from + 1).ok()?).next()?.timestamp().as_second();
        let local_before_change = last_change + offset_at(zone, last_change - 1)?;
        (from == last_change || local_before_change > from + offset).then_some(local_before_change)
    }

    /// The first local time from `start` to the end of `last_date` that matches.
    fn first_local(&self, start: DateTime, last_date: Date) -> Option<i64> {
        let mut date = start.date();
        while date <= last_date {
            if !self.has_year(date.year()) {
                let year = (date.year()..=last_date.year()).find(|year| self.has_year(*year))?;
                date = Date::new(year, 1, 1).ok()?;
            }

            let earliest = if date == start.date() { start.time() } else { Time::MIN };
            if !self.fields.month_match(date.month() as u32).ok()? {
                date = date.last_of_month();
            } else if self.has_day(date)
                && let Some(time) = self.first_time(earliest)
            {
                return seconds(date.to_datetime(time));
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    fn has_year(&self, year: i16) -> bool {
        self.fields.year_match(year.into()).unwrap_or(false)
    }

    fn has_day(&self, date: Date) -> bool {
        if let Some(days) = self.before_last {
            return date.day() + days == date.days_in_month();
        }
        let weekday = Weekday::from_days_from_sunday(date.weekday().to_sunday_zero_offset() as u32);
        self.fields
            .day_match(date.year().into(), date.month() as u32, date.day() as u32, weekday)
            .unwrap_or(false)
    }

    fn first_time(&self, earliest: Time) -> Option<Time> {
        let fields = &self.fields;
        for hour in (earliest.hour()..24).filter(|hour| fields.hour_match(*hour as u32).unwrap_or(false)) {
            let from = if hour == earliest.hour() { earliest } else { Time::MIN };
            for minute in
                (from.minute()..60).filter(|minute| fields.minute_match(*minute as u32).unwrap_or(false))
            {
                let from = if minute == from.minute() { from.second() } else { 0 };
                if let Some(second) =
                    (from..60).find(|second| fields.second_match(*second as u32).unwrap_or(false))
                {
                    return Time::new(hour, minute, second, 0).ok();
                }
            }
        }
        None
    }
}

fn offset_at(zone: &TimeZone, time: i64) -> Option<i64> {
    Some(zone.to_offset(Timestamp::from_second(time).ok()?).seconds().into())
}

fn civil(local: i64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(local).ok()?))
}

fn seconds(civil: DateTime) -> Option<i64> {
    Some(Offset::UTC.to_timestamp(civil).ok()?.as_second())
}
