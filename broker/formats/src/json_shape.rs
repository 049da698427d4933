//! Counts what JSON text contains before it is parsed, because a tree can take over a hundred times the text's memory.

/// A map allocates room for eleven entries at once.
const OBJECT_BYTES: usize = 700;
/// An element or entry, and the spare capacity of its container.
const VALUE_BYTES: usize = 200;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    pub objects: usize,
    pub lists: usize,
    pub commas: usize,
    /// In bytes, with its escapes.
    pub longest_string: usize,
}

impl Shape {
    /// Ignores the contents of strings. For malformed text, the counts cover what a parser reads before it fails.
    pub fn of(json: &[u8]) -> Self {
        let mut shape = Self::default();
        let mut in_string = false;
        let mut is_escaped = false;
        let mut start = 0;
        for (at, byte) in json.iter().enumerate() {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'"' if in_string => {
                    in_string = false;
                    shape.longest_string = shape.longest_string.max(at - start);
                }
                b'"' => (in_string, start) = (true, at + 1),
                _ if in_string => is_escaped = *byte == b'\\',
                b'{' => shape.objects += 1,
                b'[' => shape.lists += 1,
                b',' => shape.commas += 1,
                _ => {}
            }
        }
        shape
    }

    /// An upper bound on the number of nested values.
    pub fn values(self) -> usize {
        self.objects + self.lists + self.commas
    }

    /// An upper bound on the memory of the parsed tree, without the text of its strings.
    pub fn tree_bytes(self) -> usize {
        OBJECT_BYTES * self.objects + VALUE_BYTES * self.values()
    }
}

/// An upper bound on the values and lines in some JSON, found without parsing it.
pub fn max_items(json: &[u8]) -> usize {
    // Sums of one byte each let the compiler use vector instructions.
    let count =
        |chunk: &[u8]| chunk.iter().map(|byte| u8::from(matches!(byte, b',' | b'\n' | b'{'))).sum::<u8>();
    json.chunks(128).map(|chunk| usize::from(count(chunk))).sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn punctuation_in_strings_is_not_counted() {
        assert_eq!(
            Shape::of(br#"{"\",{":["\\",[]]}"#),
            Shape { objects: 1, lists: 2, commas: 1, longest_string: 4 }
        );
    }

    proptest! {
        #[test]
        fn the_densest_trees_fit_their_estimate(levels in "[ol]{0,9}", count in 1..70_usize) {
            let item = levels.chars().fold("0".to_owned(), |inner, level| match level {
                'o' => format!(r#"{{"":{inner}}}"#),
                _ => format!("[{inner}]"),
            });
            let json = format!("[{}]", vec![item; count].join(","));
            let real = allocation_counter::measure(|| drop(serde_json::from_str::<serde_json::Value>(&json).unwrap()));
            prop_assert!(real.bytes_max as usize <= Shape::of(json.as_bytes()).tree_bytes(), "{real:?}");
        }
    }
}
