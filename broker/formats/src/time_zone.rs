//! Finds time zones by their IANA names.

pub use jiff::tz::TimeZone;
use jiff::tz::TimeZoneDatabase;

/// Finds a zone, ignoring case, in the system's database (`$TZDIR` or `/usr/share/zoneinfo`), or else in the built-in one.
/// The system's files are cached for five minutes.
///
/// # Errors
/// Neither database has the name.
pub fn find(name: &str) -> Result<TimeZone, String> {
    find_in(jiff::tz::db(), name).ok_or_else(|| {
        format!("unknown time zone '{name:.100}': expected an IANA name, such as Europe/Berlin or UTC")
    })
}

fn find_in(system: &TimeZoneDatabase, name: &str) -> Option<TimeZone> {
    // These are in the system's directory too, but name no place, or differ between machines.
    const NOT_ZONES: [&str; 5] = ["Factory", "localtime", "posixrules", "posix", "right"];
    let area = name.split('/').next()?;
    if NOT_ZONES.iter().any(|it| it.eq_ignore_ascii_case(area)) {
        return None;
    }
    system.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok().filter(|it| !it.is_unknown())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_database_has_what_the_system_lacks() {
        let zone = find_in(&TimeZoneDatabase::none(), "us/eastern").unwrap();
        assert_eq!(zone.to_offset(jiff::Timestamp::UNIX_EPOCH).seconds(), -5 * 3600);
    }

    #[test]
    fn only_iana_names_are_zones() {
        assert_eq!(find("europe/berlin").unwrap().iana_name(), Some("Europe/Berlin"));
        for name in ["", "localtime", "right/UTC", "Etc/Unknown", "Europe", "../zoneinfo/UTC", "zone.tab"] {
            assert!(find(name).is_err(), "{name}");
        }
    }
}
