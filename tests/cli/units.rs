//! Settings and times with units.

use super::{rows, run, run_ok, topic};

/// The `value` in the row of `line`'s output that has `name` in any column.
fn value_in(line: &str, name: &str) -> String {
    let rows = rows(&run_ok(&format!("{line} -O json")));
    let has_name =
        |row: &&serde_json::Value| row.as_object().expect("a row").values().any(|cell| cell == name);
    let row = rows.iter().find(has_name).unwrap_or_else(|| panic!("{name} is not in {rows:?}"));
    row["value"].to_string().replace('"', "")
}

#[test]
fn settings_take_units() {
    run_ok("topic create units -c retention.ms=30d -c segment.bytes=1.5MiB");
    assert_eq!(value_in("topic config get units", "retention.ms"), "2592000000");
    assert_eq!(value_in("topic config get units", "segment.bytes"), "1572864");

    for (name, typed, plain) in [
        ("retention.ms", "1h30m", "5400000"),
        ("retention.ms", "1.5days", "129600000"),
        ("retention.bytes", "2G", "2000000000"),
        ("retention.ms", "2Weeks", "1209600000"),
        ("retention.ms", "unlimited", "-1"),
        ("delete.retention.ms", "forever", "9223372036854775807"),
        ("retention.bytes", "5GiB", "5368709120"),
        ("retention.bytes", "1,500kB", "1500000"),
        ("retention.wait.for.groups", "30d", "30d"),
        ("retention.wait.for.groups", "unlimited", "unlimited"),
    ] {
        run_ok(&format!("topic config set units {name}={typed}"));
        assert_eq!(value_in("topic config get units", name), plain, "{name}={typed}");
    }

    assert_eq!(value_in("group config units share.record.ttl.ms=2h", "share.record.ttl.ms"), "7200000");
    assert_eq!(value_in("quota set --for-user units producer_byte_rate=2MB/s", "units"), "2000000");
    assert_eq!(value_in("quota set --for-user units producer_byte_rate=1e6", "units"), "1000000");
    assert_eq!(value_in("server --check-config --set log.retention.hours=2d", "log.retention.hours"), "48");

    let dry_run = run_ok("cluster config set log.retention.ms=30d --dry-run");
    assert!(dry_run.stdout.contains("2592000000"), "{dry_run:?}");

    let file = tempfile::NamedTempFile::new().expect("a file");
    let definitions = "[[topic]]\nname = 'units-applied'\nsettings = { 'retention.ms' = '7d' }\n";
    std::fs::write(&file, definitions).expect("its contents");
    run_ok(&format!("cluster apply {} --yes", file.path().display()));
    assert_eq!(value_in("topic config get units-applied", "retention.ms"), "604800000");
}

#[test]
fn a_wrong_unit_is_explained() {
    for (line, reason) in [
        ("topic create wrong-unit -c retention.ms=5GiB", "'5GiB' is a size"),
        ("topic config set wrong-unit retention.bytes=30d", "'30d' is a duration"),
        ("topic config set wrong-unit retention.bytes=5X", "such as 500 MB, 2G or 1.5 GiB"),
        ("topic config set wrong-unit retention.ms=3M", "write months and years as days"),
        ("cluster config set log.retention.ms=3months", "write months and years as days"),
        ("cluster config set log.retention.ms=99999999999999999999d", "is too large"),
        ("queue config wrong-unit share.record.ttl.ms=1MB", "'1MB' is a size"),
        ("quota set --for-user wrong-unit consumer_byte_rate=1h", "'1h' is a duration"),
        ("mirror create wrong-unit --from 127.0.0.1:1 --set max.bytes.per.second=1h", "'1h' is a duration"),
        ("server --check-config --set log.retention.hours=90m", "takes whole hours"),
        ("queue create wrong-unit --ttl 7", "give each number a unit"),
        ("job submit wrong-unit payload --ttl 7", "give each number a unit"),
    ] {
        let ran = run(line);
        assert_eq!(ran.code, 2, "{line}: {ran:?}");
        assert!(ran.stderr.contains(reason), "{line}: {ran:?}");
    }
}

#[test]
fn a_configuration_file_takes_units() {
    let file = tempfile::Builder::new().suffix(".toml").tempfile().expect("a file");
    std::fs::write(&file, "'log.retention.ms' = '1d 12h'\n").expect("its contents");
    let check = format!("server --check-config -c {}", file.path().display());
    assert_eq!(value_in(&check, "log.retention.ms"), "129600000");
}

#[test]
fn a_trim_shows_the_time_that_it_understood() {
    topic("understood", 1);
    for (typed, shown) in [
        ("2013-01-15T8:00", "is 2013-01-15 08:00:00 UTC"),
        ("2013-01-15T08:00+01:00", "is 2013-01-15 07:00:00 UTC"),
        ("8:00", " 08:00:00 UTC"),
        ("01:30", " 01:30:00 UTC"),
    ] {
        let ran = run_ok(&format!("topic trim understood --before {typed} --dry-run"));
        assert!(ran.stderr.contains(shown), "{typed}: {ran:?}");
    }

    let ambiguous = run("topic trim understood --before 10:20 --dry-run");
    assert!(ambiguous.code == 2 && ambiguous.stderr.contains("write @10:20"), "{ambiguous:?}");
}

#[test]
fn a_tiny_retention_size_is_a_loss_before_the_first_record() {
    topic("tiny-limit", 1);
    for line in [
        "topic create tiny-new -c retention.bytes=5 --dry-run",
        "topic config set tiny-limit retention.bytes=5 --dry-run",
    ] {
        let ran = run_ok(line);
        assert!(ran.stderr.contains("a limit of 5 B deletes nearly every record"), "{line}: {ran:?}");
    }
    assert!(!run_ok("topic create tiny-new -c retention.bytes=5GiB --dry-run").stderr.contains("a limit of"));
}

#[test]
fn no_command_reads_months_as_minutes() {
    topic("months", 1);
    for months in ["3M", "3mo", "3months"] {
        for line in [
            format!("consume months -e -o @-{months}"),
            format!("topic trim months --before @-{months} --dry-run"),
            format!("group seek months --topics months --to @-{months} --dry-run"),
            format!("topic list --timeout {months}"),
            format!("produce months value --delivery-timeout {months}"),
        ] {
            assert_eq!(run(&line).code, 2, "{line}");
        }
    }
}
