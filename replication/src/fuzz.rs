//! Fuzzing entry point for the peer protocol parsers, used by `tests/fuzz/run`.

use bytes::Bytes;
use futures_util::FutureExt;

use crate::peers::{codec, frame};

/// The first byte selects the parser. Bodies are parsed without their frames, because a fuzzer cannot guess checksums.
pub fn peer_frames(input: &[u8]) {
    let Some((choice, mut stream)) = input.split_first() else { return };
    let mut bytes = Bytes::copy_from_slice(stream);
    match choice % 12 {
        0 => drop(frame::read_hello(&mut stream).now_or_never()),
        1 => drop(frame::read_rejection(&mut stream).now_or_never()),
        2 => drop(frame::Messages::default().next(&mut stream).now_or_never()),
        3 => drop((frame::Request::decode(bytes.clone()), frame::decode_response(bytes))),
        4 => drop(codec::get_append(bytes)),
        5 => drop(codec::get_appended(&mut bytes)),
        6 => drop(codec::get_vote_request(bytes)),
        7 => drop(codec::get_voted(&mut bytes)),
        8 => drop(codec::get_snapshot(bytes)),
        9 => drop(codec::get_transfer_leader(bytes)),
        11 => drop(crate::membership::leaders::Report::decode(bytes)),
        _ => drop(codec::get_installed(&mut bytes)),
    }
}
