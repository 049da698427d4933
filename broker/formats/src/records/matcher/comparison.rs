//! Parses comparisons of JSON fields, such as `city = Kyoto and cents > 4000`.

use std::cmp::Ordering;

/// Each comparison reads a record's value once.
const MAX_COMPARISONS: usize = 16;
const SIGNS: [char; 4] = ['!', '<', '>', '='];

/// Holds if all comparisons of any one list do.
pub(super) type Alternatives = Vec<Vec<Comparison>>;

/// `and` and `or` join comparisons only if there is one on each side, so `title = War and Peace` needs no quotes.
pub(super) fn parse(text: &str) -> Result<Alternatives, String> {
    let joints = joints(text);
    let mut alternatives = Vec::new();
    let mut all = Vec::new();
    let mut start = 0;
    for (at, joint) in joints.iter().enumerate() {
        let left = &text[start..joint.start];
        let right = &text[joint.end..joints.get(at + 1).map_or(text.len(), |it| it.start)];
        if left.contains(SIGNS) && !ends_inside_quotes(left) && Comparison::parse(right).is_ok() {
            if [left, right].iter().any(|it| it.trim_start().starts_with('(')) {
                return Err(
                    "comparisons cannot be put in parentheses; 'and' binds more tightly than 'or'".into()
                );
            }
            all.push(Comparison::parse(left)?);
            if joint.is_or {
                alternatives.push(std::mem::take(&mut all));
            }
            start = joint.end;
        }
    }
    all.push(Comparison::parse(&text[start..])?);
    alternatives.push(all);
    match alternatives.iter().flatten().count() {
        ..=MAX_COMPARISONS => Ok(alternatives),
        count => Err(format!("a search has at most {MAX_COMPARISONS} comparisons, not {count}")),
    }
}

/// A word that may join two comparisons.
struct Joint {
    start: usize,
    end: usize,
    is_or: bool,
}

fn joints(text: &str) -> Vec<Joint> {
    let mut end = 0;
    let joints = text.split_inclusive(char::is_whitespace).filter_map(|word| {
        end += word.len();
        let is_or = match word.trim_end().to_ascii_lowercase().as_str() {
            "and" | "&&" => false,
            "or" | "||" => true,
            _ => return None,
        };
        Some(Joint { start: end - word.len(), end, is_or })
    });
    joints.collect()
}

fn ends_inside_quotes(comparison: &str) -> bool {
    let operand = comparison.split_once(SIGNS).map_or("", |(_, it)| it.trim_start_matches('=').trim());
    match operand.strip_prefix('\'') {
        Some(rest) => !rest.ends_with('\''),
        None => operand.starts_with('"') && serde_json::from_str::<String>(operand).is_err(),
    }
}

#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) path: Vec<String>,
    /// The orders of the field's value relative to `operand` that match.
    pub(super) orders: &'static [Ordering],
    pub(super) operand: String,
    /// The operand as a number, unless it was quoted.
    pub(super) number: Option<Number>,
}

impl Comparison {
    fn parse(text: &str) -> Result<Self, String> {
        use Ordering::{Equal, Greater, Less};
        const OPERATORS: [(&str, &[Ordering]); 7] = [
            ("!=", &[Less, Greater]),
            ("<=", &[Less, Equal]),
            (">=", &[Greater, Equal]),
            ("==", &[Equal]),
            ("=", &[Equal]),
            ("<", &[Less]),
            (">", &[Greater]),
        ];
        let invalid = || {
            format!(
                "'{text:.100}' is not a comparison: write a field, one of = != < <= > >=, and a value, as in customer.id = 7"
            )
        };
        let (path, rest) = text.split_at(text.find(SIGNS).ok_or_else(invalid)?);
        let (operand, orders) = OPERATORS
            .iter()
            .find_map(|(it, orders)| Some((rest.strip_prefix(it)?.trim(), *orders)))
            .ok_or_else(invalid)?;
        let path = path.trim().replace('[', ".").replace(']', "");
        let path: Vec<_> =
            path.trim_start_matches("$.").trim_start_matches('.').split('.').map(str::to_owned).collect();
        if operand.is_empty() || path.iter().any(String::is_empty) {
            return Err(invalid());
        }
        let single_quoted = || Some(operand.strip_prefix('\'')?.strip_suffix('\'')?.to_owned());
        let quoted = serde_json::from_str::<String>(operand).ok().or_else(single_quoted);
        let number = Number::parse(operand);
        let operand = quoted.unwrap_or_else(|| operand.to_owned());
        Ok(Self { path, orders, operand, number })
    }
}

/// A JSON number. Whole numbers compare exactly, because IDs often exceed the precision of a float.
#[derive(Clone, Copy, Debug)]
pub(super) struct Number(Option<i128>, f64);

impl Number {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let is_numeric = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
        if !is_numeric {
            return None;
        }
        Some(Self(text.parse().ok(), text.parse().ok()?))
    }

    pub(super) fn compare(self, other: Self) -> Option<Ordering> {
        self.0.zip(other.0).map_or(self.1.partial_cmp(&other.1), |(a, b)| Some(a.cmp(&b)))
    }
}
