//! The directory groups that a client's token names. ACLs and `super.users` call them `Group:NAME`.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

pub const GROUP: &str = "Group:";
pub const MAX_GROUPS: usize = 256;
/// Of the text form, which travels with each forwarded request.
pub const MAX_TEXT_BYTES: usize = 16 << 10;

/// A sorted set of `Group:NAME` principals. It is cheap to clone, and is stored in its text form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct DirectoryGroups(Option<Arc<[Box<str>]>>);

impl DirectoryGroups {
    pub const NONE: &Self = &Self(None);

    /// Empty names are left out, since no ACL can have one.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let names = names.into_iter().filter(|name| !name.is_empty());
        let mut principals: Vec<Box<str>> = names.map(|name| [GROUP, name].concat().into()).collect();
        principals.sort_unstable();
        principals.dedup();
        Self((!principals.is_empty()).then(|| principals.into()))
    }

    /// Sorted.
    pub fn principals(&self) -> &[Box<str>] {
        self.0.as_deref().unwrap_or_default()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.principals().iter().map(|principal| &principal[GROUP.len()..])
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub fn contains(&self, principal: &str) -> bool {
        self.principals().binary_search_by(|own| (**own).cmp(principal)).is_ok()
    }

    /// Reverses `to_string`.
    pub fn parse(text: &str) -> Self {
        let unescape = |name: &str| name.replace("%20", " ").replace("%2C", ",").replace("%25", "%");
        if !text.contains('%') {
            return Self::new(text.split(','));
        }
        let names: Vec<String> = text.split(',').map(unescape).collect();
        Self::new(names.iter().map(String::as_str))
    }
}

/// The names with commas between them, and without any space.
impl fmt::Display for DirectoryGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, name) in self.names().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            if name.contains(['%', ',', ' ']) {
                f.write_str(&name.replace('%', "%25").replace(',', "%2C").replace(' ', "%20"))?;
            } else {
                f.write_str(name)?;
            }
        }
        Ok(())
    }
}

impl From<String> for DirectoryGroups {
    fn from(text: String) -> Self {
        Self::parse(&text)
    }
}

impl From<DirectoryGroups> for String {
    fn from(groups: DirectoryGroups) -> Self {
        groups.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn groups_survive_their_text_form(names in prop::collection::vec("(%|2|0|5|C|,| |a|é){0,6}", 0..5)) {
            let groups = DirectoryGroups::new(names.iter().map(String::as_str));
            prop_assert!(!groups.to_string().contains(' '));
            prop_assert_eq!(DirectoryGroups::parse(&groups.to_string()), groups);
        }
    }
}
