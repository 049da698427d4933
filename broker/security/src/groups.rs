//! The directory groups that a client's token names. ACLs and `super.users` call them `Group:NAME`.

use std::{fmt, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

pub const GROUP: &str = "Group:";
pub const MAX_GROUPS: usize = 256;
/// Of the text form, which travels with each forwarded request.
pub const MAX_TEXT_BYTES: usize = 16 << 10;
const MAX_UNHASHED_BYTES: usize = 1024;
const HASH_BYTES: usize = 8;
/// Begins the text form of hashes. No escaped name can begin so.
const HASHED: &str = "%#";

/// A sorted set of `Group:NAME` principals. It is cheap to clone, and is stored in its text form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct DirectoryGroups {
    principals: Option<Arc<[Box<str>]>>,
    /// Whether each name is replaced by its hash.
    is_hashed: bool,
}

impl DirectoryGroups {
    pub const NONE: &Self = &Self { principals: None, is_hashed: false };

    /// Empty names are left out, since no ACL can have one.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let names = names.into_iter().filter(|name| !name.is_empty());
        let mut principals: Vec<Box<str>> = names.map(|name| [GROUP, name].concat().into()).collect();
        principals.sort_unstable();
        principals.dedup();
        Self { principals: (!principals.is_empty()).then(|| principals.into()), is_hashed: false }
    }

    /// The same set in about 3 KiB of text at most. A long list loses its names, and can still be asked for any of them.
    pub fn shortened(&self) -> Self {
        if self.is_hashed || self.to_string().len() <= MAX_UNHASHED_BYTES {
            return self.clone();
        }
        let hashes: Vec<String> = self.names().map(hash_of).collect();
        Self { is_hashed: true, ..Self::new(hashes.iter().map(String::as_str)) }
    }

    /// `None` for a set that has lost its names.
    pub(crate) fn principals(&self) -> Option<&[Box<str>]> {
        (!self.is_hashed).then(|| self.entries())
    }

    fn entries(&self) -> &[Box<str>] {
        self.principals.as_deref().unwrap_or_default()
    }

    /// For a shortened set, these may be hashes.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.entries().iter().map(|principal| &principal[GROUP.len()..])
    }

    pub fn is_empty(&self) -> bool {
        self.principals.is_none()
    }

    pub fn contains(&self, principal: &str) -> bool {
        let Some(name) = principal.strip_prefix(GROUP) else { return false };
        let has = |name: &str| self.entries().binary_search_by(|own| own[GROUP.len()..].cmp(name)).is_ok();
        if self.is_hashed { has(&hash_of(name)) } else { has(name) }
    }

    /// Reverses `to_string`.
    pub fn parse(text: &str) -> Self {
        if let Some(hashes) = text.strip_prefix(HASHED) {
            return Self { is_hashed: true, ..Self::new(hashes.split(',')) };
        }
        let unescape = |name: &str| name.replace("%20", " ").replace("%2C", ",").replace("%25", "%");
        if !text.contains('%') {
            return Self::new(text.split(','));
        }
        let names: Vec<String> = text.split(',').map(unescape).collect();
        Self::new(names.iter().map(String::as_str))
    }
}

fn hash_of(name: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(&crate::sha256(name.as_bytes())[..HASH_BYTES])
}

/// The names with commas between them, and without any space.
impl fmt::Display for DirectoryGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_hashed {
            f.write_str(HASHED)?;
        }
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

    #[test]
    fn a_shortened_set_has_the_same_members() {
        let names: Vec<_> = (0..MAX_GROUPS).map(|number| format!("team {number} of the company")).collect();
        let text = DirectoryGroups::new(names.iter().map(String::as_str)).shortened().to_string();
        let groups = DirectoryGroups::parse(&text);
        assert!(text.len() < 3100 && names.iter().all(|name| groups.contains(&format!("Group:{name}"))));
        assert!(!groups.contains("Group:team") && !groups.contains(&format!("User:{}", names[0])));
    }

    proptest! {
        #[test]
        fn groups_survive_their_text_form(names in prop::collection::vec("(%|#|2|0|5|C|,| |a|é){0,6}", 0..5)) {
            let groups = DirectoryGroups::new(names.iter().map(String::as_str));
            prop_assert!(!groups.to_string().contains(' '));
            prop_assert_eq!(DirectoryGroups::parse(&groups.to_string()), groups);
        }
    }
}
