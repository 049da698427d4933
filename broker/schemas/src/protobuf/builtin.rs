//! The imports that serializers expect every registry to know, besides those in `google/protobuf`.
//!
//! Only their field names, types and numbers matter here, so their text is generated from short lists.

const DAYS: &str = "MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY SUNDAY";
const MONTHS: &str = "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER";

/// The source text of the built-in file at `path`, if there is one.
pub(super) fn text(path: &str) -> Option<String> {
    let (directory, _) = path.rsplit_once('/')?;

    let body = match path.strip_suffix(".proto")? {
        "confluent/meta" => confluent_meta(),
        "confluent/type/decimal" => message("Decimal", "bytes value, uint32 precision, int32 scale"),
        "confluent/type/variant" => message("Variant", "bytes metadata, bytes value"),
        "confluent/types/decimal" => "import public \"confluent/type/decimal.proto\";\n".to_owned(),
        "google/type/calendar_period" => {
            enumeration("CalendarPeriod", "CALENDAR_PERIOD", "DAY WEEK FORTNIGHT MONTH QUARTER HALF YEAR")
        }
        "google/type/color" => {
            import("wrappers")
                + &message("Color", "float red, float green, float blue, google.protobuf.FloatValue alpha")
        }
        "google/type/date" => message("Date", "int32 year, int32 month, int32 day"),
        "google/type/datetime" => date_time(),
        "google/type/dayofweek" => enumeration("DayOfWeek", "DAY_OF_WEEK", DAYS),
        "google/type/decimal" => message("Decimal", "string value"),
        "google/type/expr" => {
            message("Expr", "string expression, string title, string description, string location")
        }
        "google/type/fraction" => message("Fraction", "int64 numerator, int64 denominator"),
        "google/type/interval" => {
            import("timestamp")
                + &message(
                    "Interval",
                    "google.protobuf.Timestamp start_time, google.protobuf.Timestamp end_time",
                )
        }
        "google/type/latlng" => message("LatLng", "double latitude, double longitude"),
        "google/type/localized_text" => message("LocalizedText", "string text, string language_code"),
        "google/type/money" => message("Money", "string currency_code, int64 units, int32 nanos"),
        "google/type/month" => enumeration("Month", "MONTH", MONTHS),
        "google/type/phone_number" => format!(
            "message PhoneNumber {{\n{}oneof kind {{ string e164_number = 1; ShortCode short_code = 2; }}\nstring extension = 3;\n}}\n",
            message("ShortCode", "string region_code, string number")
        ),
        "google/type/postal_address" => message(
            "PostalAddress",
            "int32 revision, string region_code, string language_code, string postal_code, string sorting_code, \
             string administrative_area, string locality, string sublocality, repeated string address_lines, \
             repeated string recipients, string organization",
        ),
        "google/type/quaternion" => message("Quaternion", "double x, double y, double z, double w"),
        "google/type/timeofday" => {
            message("TimeOfDay", "int32 hours, int32 minutes, int32 seconds, int32 nanos")
        }
        _ => return None,
    };

    Some(format!("syntax = \"proto3\";\npackage {};\n{body}", directory.replace('/', ".")))
}

/// `confluent/meta.proto`, which defines an option for each kind of part.
fn confluent_meta() -> String {
    let fields = "string doc, map<string,string> params, repeated string tags, repeated Rule rules";
    let mut body = import("descriptor");
    body += &message("Meta", fields);
    body += &message("Rule", "string name, string doc, string expr, string sql");

    let targets = [
        ("File", "file"),
        ("Message", "message"),
        ("Field", "field"),
        ("Enum", "enum"),
        ("EnumValue", "enum_value"),
    ];
    for (target, name) in targets {
        body += &format!("extend google.protobuf.{target}Options {{ Meta {name}_meta = 1088; }}\n");
    }
    body
}

fn date_time() -> String {
    let fields = "int32 year, int32 month, int32 day, int32 hours, int32 minutes, int32 seconds, int32 nanos";
    // This replaces the message's closing brace, to append a oneof to its fields.
    let oneof_and_brace =
        "oneof time_offset { google.protobuf.Duration utc_offset = 8; TimeZone time_zone = 9; } }";

    import("duration")
        + &message("DateTime", fields).replace('}', oneof_and_brace)
        + &message("TimeZone", "string id, string version")
}

/// A message whose `fields`, which are separated by commas, are numbered from 1.
fn message(name: &str, fields: &str) -> String {
    let fields: String =
        fields.split(", ").zip(1..).map(|(field, number)| format!("{field} = {number};\n")).collect();
    format!("message {name} {{\n{fields}}}\n")
}

/// An enum whose `values`, which are separated by spaces, follow a value `PREFIX_UNSPECIFIED`.
fn enumeration(name: &str, prefix: &str, values: &str) -> String {
    let values: String =
        values.split(' ').zip(1..).map(|(value, number)| format!("{value} = {number};\n")).collect();
    format!("enum {name} {{\n{prefix}_UNSPECIFIED = 0;\n{values}}}\n")
}

fn import(name: &str) -> String {
    format!("import \"google/protobuf/{name}.proto\";\n")
}
