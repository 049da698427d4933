//! Reads the file of `topic erase --keys`. A key that is misread matches nothing, and its records would stay.

use std::path::Path;

use alluvium_client::failure::Failure;
use alluvium_formats::text_input::read_text;

/// Below the limit of a request's body.
const MAX_BYTES: u64 = 1 << 20;
const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

pub(super) fn read(path: &Path) -> Result<Vec<String>, Failure> {
    let keys = read_text(path, MAX_BYTES).and_then(|text| parse(&text));
    keys.map_err(|reason| Failure::usage("--keys", format!("{}: {reason}", path.display())))
}

/// Each line is a key, without the spaces or the quotes around it.
fn parse(text: &str) -> Result<Vec<String>, String> {
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let line = line.trim();
        let quoted = line.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        if let Some(key) = quoted.filter(|key| !key.replace("\"\"", "").contains('"')) {
            keys.push(key.replace("\"\"", "\""));
        } else if let Some(separator) = line.chars().find(|character| SEPARATORS.contains(character))
            && !line.starts_with('{')
        {
            return Err(format!(
                "line {number} has {separator:?}, and so may be one key or several columns: keep one column, or put the \
                 key in double quotes"
            ));
        } else if !line.is_empty() {
            keys.push(line.to_owned());
        }
    }

    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_column_as_spreadsheets_save_it_gives_its_keys() {
        let text = "cus-1 \r\n\r\n\"cus-2\"\r\"a,\"\"b\"\"\"\n{\"id\":1,\"n\":2}";
        assert_eq!(parse(text).unwrap(), ["cus-1", "cus-2", "a,\"b\"", "{\"id\":1,\"n\":2}"]);
    }

    #[test]
    fn several_columns_are_rejected() {
        for text in ["cus-1\ncus-2;Ann", "cus-1\n\"cus-2\",\"Ann\""] {
            assert!(parse(text).unwrap_err().starts_with("line 2 has"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_key_can_be_quoted(key in "[^\r\n]{1,12}") {
            prop_assert_eq!(parse(&format!("\"{}\"", key.replace('"', "\"\""))), Ok(vec![key]));
        }
    }
}
