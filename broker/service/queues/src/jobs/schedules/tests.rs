use alluvium_formats::time::{Instant, Rfc3339};
use jiff::Timestamp;
use proptest::{prelude::*, sample::select};

use super::{Ticks, warning};

const DAY_MS: i64 = 86_400_000;

fn ms(time: &str) -> i64 {
    Instant::parse(time).unwrap().ms
}

/// The ticks in Berlin, shown in UTC.
fn ticks(cron: &str, from: &str, count: usize) -> Vec<String> {
    let ticks = Ticks::parse(cron, "europe/berlin").unwrap();
    let all = std::iter::successors(Some(ms(from)), |ms| ticks.after(*ms)).skip(1).take(count);
    let all = all.inspect(|ms| assert_eq!(ticks.latest(ms - DAY_MS, ms + 999), Some(*ms)));
    all.map(|ms| Rfc3339(ms).to_string()[5..16].to_owned()).collect()
}

#[test]
fn a_daily_tick_fires_once_on_the_days_when_the_clocks_change() {
    assert_eq!(ticks("30 2 * * *", "2027-03-27", 3), ["03-27T01:30", "03-28T01:00", "03-29T00:30"]);
    assert_eq!(ticks("30 2 * * *", "2027-10-30", 3), ["10-30T00:30", "10-31T00:30", "11-01T01:30"]);
    assert_eq!(ticks("@hourly", "2027-10-30T23:30Z", 3), ["10-31T00:00", "10-31T01:00", "10-31T02:00"]);
}

#[test]
fn the_second_pass_of_a_repeated_hour_has_no_other_latest_tick() {
    let daily = Ticks::parse("30 2 * * *", "Europe/Berlin").unwrap();
    assert_eq!(daily.latest(ms("2027-10-01"), ms("2027-10-31T01:45Z")), Some(ms("2027-10-31T00:30Z")));
    assert_eq!(daily.latest(ms("2027-10-31T00:30:00.001Z"), ms("2027-10-31T01:45Z")), None);
    assert_eq!(daily.after(ms("2027-10-31T01:15Z")), Some(ms("2027-11-01T01:30Z")));
}

#[test]
fn each_dialect_ticks_like_its_plain_form() {
    for (dialect, plain) in [
        ("0/15 * * * *", "0,15,30,45 * * * *"),
        ("5/20 * * * *", "5,25,45 * * * *"),
        ("0 0 * * fri-mon", "0 0 * * 5,6,0,1"),
        ("0 0 * * 7-2", "0 0 * * 0,1,2"),
        ("0 0 * * MON/2", "0 0 * * 1,3,5"),
        ("0 0 1-7 * +SAT-MON", "0 0 1-7 * +6,0,1"),
        ("0 22-2,12 * * 0-7", "0 22,23,0,1,2,12 * * *"),
        ("50-10/7 21-3/2 * * *", "50,57,4 21,23,1,3 * * *"),
        ("0 0 30-2 NOV-FEB *", "0 0 30,31,1,2 11,12,1,2 *"),
        ("0 ? ? ? ?", "@hourly"),
        ("0 0/30 8 1/1 * ? *", "0,30 8 * * *"),
        ("0 0 0 ? * L", "0 0 * * SAT"),
        ("0 0 0 L 2 ? 2028/4", "0 0 0 L 2 * 2028-3000/4"),
        ("0 12 * * ? *", "0 12 * * *"),
        ("0 18 ? * 2-6 *", "0 18 * * MON-FRI"),
        ("cron(0/30 20-2 ? * FRI-MON *)", "0,30 20-23,0-2 * * 5,6,0,1"),
        ("cron(15 10 ? * 6L 2027-2028)", "0 15 10 * * FRIL 2027-2028"),
        ("cron(0 8 ? * 1#2 *)", "0 8 * * SUN#2"),
        ("cron(0 8 ? * 2/2 *)", "0 8 * * MON,WED,FRI"),
        ("cron(0 8 3W * ? *)", "0 8 3W * *"),
        ("rate(5 minutes)", "*/5 * * * *"),
        ("@every 1h", "@hourly"),
    ] {
        assert_eq!(ticks(dialect, "2027-03-26", 40), ticks(plain, "2027-03-26", 40), "{dialect}");
    }
    assert_eq!(ticks("0 15 10 L-2 * ?", "2028-01-01", 3), ["01-29T09:15", "02-27T09:15", "03-29T08:15"]);
    assert_eq!(ticks("@every 1h30m", "2027-01-01", 2), ["01-01T01:30", "01-01T03:00"]);
}

#[test]
fn an_invalid_pattern_is_rejected_with_its_reason() {
    for (cron, reason) in [
        ("0 24-2 * * *", "out of bounds"),
        ("0 0 * * 8-1", "out of bounds"),
        ("0 22-2/0 * * *", "zero"),
        ("0 0 0 * * * 2030-2028", "out of bounds"),
        ("0 0 L-31 * *", "L-N"),
        ("0 0 L-1 * MON", "L-N"),
        ("cron(0 0 * * 1)", "6 fields"),
        ("@every 1500ms", "whole seconds"),
        ("rate(0 minutes)", "from 1 second"),
        ("rate(9223372036854775807 days)", "366 days"),
        ("@reboot", "not supported"),
        ("CRON_TZ=UTC 0 0 * * *", "--time-zone"),
        ("", "5 to 7 fields"),
    ] {
        let error = Ticks::parse(cron, "UTC").err().expect(cron);
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn only_a_pattern_that_dialects_read_differently_has_a_warning() {
    for cron in ["0 0 12 ? * 2-6", "0 15 10 ? * 6L 2030", "0 0 ? * * *"] {
        assert!(warning(cron).is_some(), "{cron}");
    }
    for cron in ["0 0 12 ? * MON#2", "0 12 * * 2", "0 0 12 * * 2", "cron(0 12 ? * 2 2030)"] {
        assert_eq!(warning(cron), None, "{cron}");
    }
}

#[test]
fn rare_ticks_are_found_and_impossible_ones_are_not() {
    let next = |cron, from| Ticks::parse(cron, "America/New_York").unwrap().after(ms(from));
    assert_eq!(next("0 0 29 2 +MON", "2072-03-01"), Some(ms("2112-02-29T05:00Z")));
    assert_eq!(next("0 0 0 1 1 * 4000", "2027-01-01"), Some(ms("4000-01-01T05:00Z")));
    assert_eq!(next("0 0 23 31 12 * 2026", "2027-01-01"), Some(ms("2027-01-01T04:00Z")));
    for cron in ["* * 2 8-14 3 +0", "0 0 30 2 *", "0 0 1 * +MON#2", "0 0 0 * * * 2020"] {
        assert_eq!(next(cron, "2027-01-01"), None, "{cron}");
    }
}

proptest! {
    /// Earlier versions use `croner`'s search, and must agree on each job's ID.
    #[test]
    fn ticks_around_a_change_of_the_clocks_are_those_of_croner(
        cron in r"(0|59|\*/20) (0|15|30|\*/15|10,40) ([0-3]|23|\*|1-3) (\* \* \*|\* \* SUN|L \* 1|15W 3,10 \?|\? \* 0#2)",
        zone in select(&["Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe"][..]),
        change in 0..8_usize,
        minutes in prop_oneof![-90..90_i64, -300_000..0_i64],
    ) {
        let ticks = Ticks::parse(&cron, zone).unwrap();
        let reference: croner::Cron = cron.parse().unwrap();
        let start = Timestamp::from_millisecond(ms("2021-01-01")).unwrap();
        let change = ticks.zone.following(start).nth(change).unwrap().timestamp();
        let mut now_ms = change.as_millisecond() + minutes * 60_000;
        for round in 0..4 {
            let now = Timestamp::from_millisecond(now_ms).unwrap().to_zoned_datetime(ticks.zone.clone());
            let next_ms = reference.find_next_occurrence(&now, false).unwrap().timestamp().as_millisecond();
            prop_assert_eq!(ticks.after(now_ms), Some(next_ms), "after {}", now);
            if round > 0 {
                prop_assert_eq!(ticks.latest(now_ms - DAY_MS, next_ms - 1), Some(now_ms));
            }
            now_ms = next_ms;
        }
    }

    #[test]
    fn any_pattern_is_rejected_or_moves_forward(cron in "(([0-9*]([-/,#][0-9L]{1,2})?|[L?*]|MON|L-3) ){5,7}") {
        let now_ms = 1_800_000_000_000;
        if let Some(next_ms) = Ticks::parse(&cron, "UTC").ok().and_then(|ticks| ticks.after(now_ms)) {
            prop_assert!(next_ms > now_ms);
        }
    }
}
