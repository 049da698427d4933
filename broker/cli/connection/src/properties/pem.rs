//! Adds certificates and private keys to the settings, from PEM text or from files.

use std::path::Path;

use alluvium_security::tls::Pem;

use super::{CHAIN, KEY, OWN_FILES, Purpose, Settings, TRUSTED, TRUSTED_FILES, locate};

const MALFORMED: &str = "a block between BEGIN and END is malformed";
const LINE_LENGTH: usize = 64;

/// Sets a value. PEM text for `TRUSTED` (the CAs), `CHAIN` (the client's certificate) or `KEY` (its private key) is split
/// into blocks, and each is appended to the setting for its kind.
pub fn insert(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    if ![TRUSTED, CHAIN, KEY].contains(&name) || value.trim().is_empty() {
        settings.insert(name.to_owned(), value.to_owned());
        return Ok(());
    }

    // In a shell or an environment variable, line breaks are often written as `\n`.
    let text = value.replace("\\n", "\n").replace("\\r", "\n");
    let mut is_used = false;
    for block in text.split("-----BEGIN ").skip(1) {
        let (label, rest) = block.split_once("-----").ok_or(MALFORMED)?;
        let (body, _) = rest.split_once("-----END ").ok_or(MALFORMED)?;
        let Some(target) = setting_for_block(name, label, body)? else { continue };

        let block = normalized(label, body)?;
        let blocks = settings.entry(target.to_owned()).or_default();
        // librdkafka's settings for the key and the certificate often name the same file.
        if !blocks.contains(&block) {
            blocks.push_str(&block);
        }
        is_used = true;
    }

    if !is_used {
        let wanted = if name == KEY { "private key" } else { "certificate" };
        return Err(format!("there is no {wanted} in PEM format"));
    }
    Ok(())
}

/// Adds a PEM file to the setting `name`. A command keeps the path, so that a profile follows a renewed certificate.
pub(super) fn add_file(
    settings: &mut Settings,
    name: &str,
    path: &str,
    folder: &Path,
    purpose: Purpose,
) -> Result<(), String> {
    let path = locate(path, folder)?;
    let text = String::from_utf8_lossy(&Pem::File(path.clone()).read()?).into_owned();
    let absolute = std::path::absolute(&path).map_err(|error| error.to_string())?.display().to_string();
    // A broker opens no file for a mirror, and a path with a comma does not fit into the list of paths.
    if purpose == Purpose::Mirror || absolute.contains(',') {
        return insert(settings, name, &text);
    }

    // Check the contents now, while an error can name the property.
    insert(&mut Settings::new(), name, &text)?;

    let list = if name == TRUSTED { TRUSTED_FILES } else { OWN_FILES };
    let files = settings.entry(list.to_owned()).or_default();
    if files.is_empty() {
        *files = absolute;
    } else if *files != absolute {
        *files = format!("{files},{absolute}");
    }
    Ok(())
}

/// The setting that takes a block which was given for the setting `name`. `None` if the block is of no use there.
fn setting_for_block(name: &str, label: &str, body: &str) -> Result<Option<&'static str>, &'static str> {
    if label == "CERTIFICATE" {
        return Ok(Some(if name == TRUSTED { TRUSTED } else { CHAIN }));
    }
    if name == TRUSTED || !label.ends_with("PRIVATE KEY") {
        return Ok(None);
    }

    if label.starts_with("ENCRYPTED") || body.contains("Proc-Type:") {
        return Err("the private key is encrypted; decrypt it with `openssl pkey -in KEY -out NEW`");
    }
    Ok(Some(KEY))
}

/// Writes a block with regular line breaks. The continuation lines of a properties file leave spaces, or nothing, in
/// their place.
fn normalized(label: &str, body: &str) -> Result<String, &'static str> {
    let base64: String = body.split_whitespace().collect();
    if !base64.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)) {
        return Err(MALFORMED);
    }

    let lines: Vec<_> = base64.as_bytes().chunks(LINE_LENGTH).map(String::from_utf8_lossy).collect();
    Ok(format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n")))
}
