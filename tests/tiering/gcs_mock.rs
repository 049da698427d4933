//! The objects of Google's XML API, after its documentation. No emulator serves its PUT with preconditions.

use std::collections::BTreeMap;

use super::s3_mock::{Received, download, error, response};

#[derive(Default)]
pub(super) struct Generations {
    by_path: BTreeMap<String, u64>,
    last: u64,
}

impl Generations {
    pub(super) fn respond(
        &mut self,
        objects: &mut BTreeMap<String, Vec<u8>>,
        request: &Received,
        body: Vec<u8>,
    ) -> Vec<u8> {
        if !request.headers.get("authorization").is_some_and(|value| value.starts_with("Bearer ")) {
            return error(401, "AuthenticationRequired").into_bytes();
        }
        let path = decode(&request.path);
        if !path.starts_with("/bucket/") {
            return error(404, "NoSuchBucket").into_bytes();
        }
        // Zero stands for an object that does not exist.
        let generation = self.by_path.get(&path).copied().unwrap_or(0);
        let wanted = request.headers.get("x-goog-if-generation-match");
        if wanted.is_some_and(|wanted| *wanted != generation.to_string()) {
            return error(412, "PreconditionFailed").into_bytes();
        }

        match (request.method.as_str(), objects.get(&path)) {
            ("PUT", _) => {
                self.last += 1;
                self.by_path.insert(path.clone(), self.last);
                objects.insert(path, body);
                with_generation(response(200, "").into_bytes(), self.last)
            }
            (_, None) => error(404, "NoSuchKey").into_bytes(),
            ("GET", Some(object)) => {
                with_generation(download(object, request.headers.get("range")), generation)
            }
            _ => {
                self.by_path.remove(&path);
                objects.remove(&path);
                response(204, "").into_bytes()
            }
        }
    }
}

fn with_generation(mut response: Vec<u8>, generation: u64) -> Vec<u8> {
    let headers =
        format!("x-goog-generation: {generation}\r\nLast-Modified: Wed, 01 Jan 2020 00:00:00 GMT\r\n");
    let after_status = response.iter().position(|byte| *byte == b'\n').expect("a status line") + 1;
    response.splice(after_status..after_status, headers.into_bytes());
    response
}

fn decode(path: &str) -> String {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (digits, rest) = piece.split_at(2);
        decoded.push(char::from(u8::from_str_radix(digits, 16).expect("two hexadecimal digits")));
        decoded.push_str(rest);
    }
    decoded
}
