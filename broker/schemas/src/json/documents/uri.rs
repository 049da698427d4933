//! Resolves a relative URI against a base, as in RFC 3986, section 5.2.

/// Resolves `reference`, which has no fragment.
pub(super) fn join(base: &str, reference: &str) -> String {
    if reference.is_empty() {
        return base.to_owned();
    }
    if reference.split_once(':').is_some_and(|(scheme, _)| !scheme.contains('/')) {
        return reference.to_owned();
    }

    let (origin, path) = base.split_at(path_start(base));
    if reference.starts_with("//") {
        let scheme = origin.split_once("//").map_or("", |(scheme, _)| scheme);
        return format!("{scheme}{reference}");
    }

    // A relative path replaces the last segment of the base's path, and an absolute one replaces all.
    let mut segments: Vec<&str> =
        if reference.starts_with('/') { Vec::new() } else { path.split('/').collect() };
    segments.pop();
    for segment in reference.split('/') {
        match segment {
            "." => {}
            ".." => _ = segments.pop_if(|last| !last.is_empty()),
            other => segments.push(other),
        }
    }

    let slash = if origin.is_empty() || segments.first() == Some(&"") { "" } else { "/" };
    format!("{origin}{slash}{}", segments.join("/"))
}

/// The position after `SCHEME://AUTHORITY`, or 0 if the URI has no authority.
fn path_start(uri: &str) -> usize {
    let Some(scheme_end) = uri.find("://") else { return 0 };

    let authority_start = scheme_end + "://".len();
    uri[authority_start..].find('/').map_or(uri.len(), |length| authority_start + length)
}
