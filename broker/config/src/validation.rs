//! Validates the values of settings.

use log_store::{config::closest, disk::DIRECT_ALIGNMENT};

use super::{
    ConfigError, Kind, Origin, Setting, Values,
    error::invalid,
    find, log_filter,
    names::{canonical, suggestion},
};

/// Checks a value and stores it.
pub(super) fn put(values: &mut Values, name: &str, value: &str, origin: Origin) -> Result<(), ConfigError> {
    // Trim the value only here, so that validation and later use see the same value.
    let value = value.trim();
    let Some(setting) = find(canonical(name)) else {
        return Err(ConfigError::Unknown { origin, name: name.to_owned(), suggestion: suggestion(name) });
    };
    match check(setting, value) {
        Ok(()) => {
            values.insert(setting.name, (value.to_owned(), origin));
            Ok(())
        }
        Err(reason) => {
            Err(ConfigError::Invalid { origin, name: name.to_owned(), value: value.to_owned(), reason })
        }
    }
}

/// Validates an already trimmed value against the setting's type and range.
pub(super) fn check(setting: &Setting, value: &str) -> Result<(), String> {
    if value.is_empty() && setting.default.is_empty() {
        return Ok(());
    }
    let number = value.parse::<i64>();
    let is_valid = match (setting.topic, setting.kind) {
        (Some(topic), _) => topic.check(value).is_ok(),
        (None, Kind::Bool) => value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"),
        (None, Kind::Integer { min, max }) => {
            number.as_ref().is_ok_and(|number| (min..=max).contains(number))
        }
        (None, Kind::OneOf(words)) => words.contains(&value),
        (None, Kind::Double { .. } | Kind::Text | Kind::List) => true,
    };
    let expected = match (setting.topic, setting.kind) {
        _ if is_valid => return Ok(()),
        (_, Kind::Integer { .. }) if number.is_err() => "a whole number without a unit".to_owned(),
        (_, Kind::OneOf(words)) => {
            let suggestion = closest(value, words.iter().copied());
            let suggestion = suggestion.map(|word| format!("; did you mean '{word}'?")).unwrap_or_default();
            format!("one of {}{suggestion}", words.join(", "))
        }
        (Some(topic), _) => topic.expected(),
        (None, Kind::Bool) => "true or false".to_owned(),
        (None, Kind::Integer { min, max: i64::MAX }) => format!("a number of at least {min}"),
        (None, Kind::Integer { min, max }) => format!("a number from {min} to {max}"),
        (None, Kind::Double { .. } | Kind::Text | Kind::List) => {
            unreachable!("any string is valid for these kinds")
        }
    };
    Err(format!("expected {expected}"))
}

/// Validates the constraints that a setting's `Kind` cannot express. After this, a setting can only fail at startup
/// through an OS error.
pub(super) fn check_constraints(values: &Values) -> Vec<ConfigError> {
    let text = |name: &str| values[name].0.as_str();
    let has_port =
        |address: &str| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let mut problems = Vec::new();
    if text("log.dir").is_empty() {
        problems.push(("log.dir", "expected the path of a directory".to_owned()));
    }
    if text("log.dir").contains(',') {
        let reason = "expected one directory: spreading partitions over several disks is not supported yet";
        problems.push(("log.dir", reason.to_owned()));
    }
    if text("wal.file.bytes").parse::<usize>().is_ok_and(|bytes| bytes % DIRECT_ALIGNMENT != 0) {
        problems.push(("wal.file.bytes", format!("expected a multiple of {DIRECT_ALIGNMENT}")));
    }
    for name in ["admin.listen", "http.listen", "schema.registry.listen"] {
        if !text(name).is_empty() && !has_port(text(name)) {
            problems.push((name, "expected HOST:PORT or an empty value".to_owned()));
        }
    }
    let store = text("kafkastore.topic");
    let reserved = super::topic_names::is_internal(store).then(|| format!("'{store}' is an internal topic"));
    problems
        .extend(super::topic_names::creation_error(store).or(reserved).map(|it| ("kafkastore.topic", it)));
    let url = text("http.advertised.url").trim_end_matches('/');
    let is_authority =
        |it: &str| !it.is_empty() && it.chars().all(|it| it.is_ascii_alphanumeric() || "-._:[]".contains(it));
    if !url.is_empty()
        && !url.strip_prefix("http://").or(url.strip_prefix("https://")).is_some_and(is_authority)
    {
        problems.push((
            "http.advertised.url",
            "expected http://HOST:PORT or https://HOST:PORT, without a path".to_owned(),
        ));
    }
    let names = [text("mqtt.topic").to_owned(), super::mqtt::retained_topic(text("mqtt.topic"))];
    problems.extend(
        names.iter().find_map(|it| super::topic_names::creation_error(it)).map(|it| ("mqtt.topic", it)),
    );
    if text("sqs.account.id").len() != 12 || !text("sqs.account.id").bytes().all(|it| it.is_ascii_digit()) {
        problems.push(("sqs.account.id", "expected 12 digits".to_owned()));
    }
    if !text("otlp.endpoint").is_empty() {
        let collector = alluvium_tracing::Collector::parse(text("otlp.endpoint"), text("otlp.headers"));
        problems.extend(collector.err().map(|(setting, reason)| (setting, reason.to_owned())));
    }
    for setting in ["amqp.listener.name", "http.listener.name", "mqtt.listener.name"] {
        let mut listeners =
            text("listeners").split(',').filter_map(|listener| listener.trim().split_once("://"));
        if !text(setting).is_empty() && !listeners.any(|(name, _)| name.eq_ignore_ascii_case(text(setting))) {
            problems.push((setting, "no listener has this name".to_owned()));
        }
    }
    let (policy, policies) =
        ("group.consumer.migration.policy", ["bidirectional", "upgrade", "downgrade", "disabled"]);
    if !policies.iter().any(|known| known.eq_ignore_ascii_case(text(policy))) {
        problems.push((policy, format!("expected one of {}", policies.join(", "))));
    }
    problems.extend(log_filter(text("log.level")).err().map(|reason| ("log.level", reason)));
    problems.into_iter().map(|(name, reason)| invalid(values, name, text(name), reason)).collect()
}
