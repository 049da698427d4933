//! The headers of W3C Trace Context and Baggage.

pub const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
pub const CONTEXT_HEADERS: [&str; 3] = [TRACEPARENT, TRACESTATE, "baggage"];
/// The specification asks to pass on at least this much.
const MAX_STATE_BYTES: usize = 512;

/// The span that has produced a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parent {
    pub(crate) trace: u128,
    pub(crate) span: u64,
    pub(crate) state: String,
}

fn hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number, digit| {
        if digit.is_ascii_uppercase() {
            return None;
        }
        let value = char::from(*digit).to_digit(16)?;
        Some(number << 4 | u128::from(value))
    })
}

impl Parent {
    /// Parses a `traceparent`. Returns `None` if it is malformed, or its trace is not sampled.
    pub fn sampled(header: &[u8]) -> Option<Self> {
        let (text, rest) = header.trim_ascii().split_at_checked(55)?;
        if hex(&text[53..])? & 1 == 0 || [2, 35, 52].iter().any(|at| text[*at] != b'-') {
            return None;
        }
        // A later version may add fields.
        let is_whole = match hex(&text[..2])? {
            0 => rest.is_empty(),
            0xff => false,
            _ => rest.first().is_none_or(|it| *it == b'-'),
        };
        let (trace, span) = (hex(&text[3..35])?, hex(&text[36..52])? as u64);
        (is_whole && trace != 0 && span != 0).then(|| Self { trace, span, state: String::new() })
    }

    /// The sampled context in a record's headers. The last header of a name counts.
    pub fn of<'a>(headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Option<Self> {
        let (mut parent, mut state) = (None, None);
        for (name, value) in headers {
            match name {
                _ if name == TRACEPARENT.as_bytes() => parent = value,
                _ if name == TRACESTATE.as_bytes() => state = value,
                _ => {}
            }
        }
        let parent = Self::sampled(parent?)?;
        let state = state.filter(|it| it.len() <= MAX_STATE_BYTES).and_then(|it| str::from_utf8(it).ok());
        Some(Self { state: state.unwrap_or_default().to_owned(), ..parent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_context_allocates_at_most_one_state(members in 0..400_usize, repeats in 1..50_usize) {
            let parent = format!("00-{:032}-{:016}-01", 1, 1);
            let state = "a=b,".repeat(members);
            let headers = [(TRACEPARENT, &parent), (TRACESTATE, &state)]
                .map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())))
                .repeat(repeats);
            let real = allocation_counter::measure(|| assert!(Parent::of(headers.iter().copied()).is_some()));
            assert!(real.bytes_max as usize <= MAX_STATE_BYTES, "{real:?}");
        }
    }

    #[test]
    fn only_a_valid_and_sampled_parent_counts() {
        let (trace, span) = ("0123456789abcdef0123456789abcdef", "00000000000000ff");
        let parse = |text: String| Parent::sampled(text.as_bytes()).map(|it| (it.trace >> 64, it.span));
        for valid in [
            format!("00-{trace}-{span}-01"),
            format!(" 00-{trace}-{span}-03 "),
            format!("01-{trace}-{span}-01-x"),
        ] {
            assert_eq!(parse(valid), Some((0x0123_4567_89ab_cdef, 255)));
        }
        for invalid in [
            format!("00-{trace}-{span}-00"),
            format!("00-{trace}-{span}-01-x"),
            format!("ff-{trace}-{span}-01"),
            format!("00-{}-{span}-01", trace.to_uppercase()),
            format!("00-{:032}-{span}-01", 0),
            format!("00-{trace}-{:016}-01", 0),
            format!("00-{trace}_{span}-01"),
        ] {
            assert_eq!(parse(invalid.clone()), None, "{invalid}");
        }
    }
}
