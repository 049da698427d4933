//! Fuzzing entry points for the parsers of the peer protocol and of the bucket's objects, used by `tests/fuzz/run`.

use bytes::Bytes;
use futures_util::FutureExt;

use crate::{
    archive::{
        cluster::ClusterBackup,
        deleted::Description,
        document::Document,
        manifest::Manifest,
        object::{Index, Name, Row, headers},
        pages::Entries,
        seal,
    },
    peers::{codec, frame},
};

/// Gives the input to each parser, with a valid checksum.
pub fn archive(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let sealed = seal("", input.to_vec());

    let _ = Document::decode("", &sealed);
    let _ = Row::from_header("", &sealed);
    let _ = ClusterBackup::decode(bytes.clone());
    let _ = crate::archive::checkpoint::Checkpoint::decode(bytes.clone());
    let _ = crate::archive::checkpoint::split_batches(bytes.clone());
    let _ = crate::tier::checkpoints::messages::Request::decode(bytes.clone());
    let _ = crate::tier::checkpoints::messages::Answer::decode_all(bytes.clone());
    let _ = Description::decode(bytes.clone());
    let _ = Name::parse(&String::from_utf8_lossy(input));
    // The iterators parse lazily, so run them to their ends.
    for _header in headers(input) {}

    if let Ok(index) = Index::decode(bytes.clone()) {
        index.blocks_in(&(1..1000));
        for _aborted in index.aborted_in(1..1000) {}
    }

    let _ = Entries::decode_page("", &sealed);
    let inline_manifest = |bytes| {
        let (manifest, layout) = Manifest::decode(bytes)?;
        manifest.with_rows(layout.listed.rows, layout.removed.rows)
    };
    if let Ok(mut manifest) = inline_manifest(bytes) {
        assert_eq!(inline_manifest(manifest.encode()).as_ref(), Ok(&manifest));
        assert!(Manifest::chained(manifest.rows.clone(), manifest.end / 2).is_contiguous());
        manifest.trim_to(manifest.end / 2, 0);
        assert!(manifest.is_contiguous());
    }
}

/// The first byte selects the parser. Bodies are parsed without their frames, because a fuzzer cannot guess checksums.
pub fn peer_frames(input: &[u8]) {
    let Some((choice, mut stream)) = input.split_first() else { return };
    let mut bytes = Bytes::copy_from_slice(stream);

    match choice % 12 {
        0 => drop(frame::read_hello(&mut stream).now_or_never()),
        1 => drop(frame::read_rejection(&mut stream).now_or_never()),
        2 => drop(frame::Messages::default().next(&mut stream).now_or_never()),
        3 => {
            drop(frame::Request::decode(bytes.clone()));
            drop(frame::Response::decode(bytes));
        }
        4 => drop(codec::get_append(bytes)),
        5 => drop(codec::get_appended(&mut bytes)),
        6 => drop(codec::get_vote_request(bytes)),
        7 => drop(codec::get_voted(&mut bytes)),
        8 => drop(codec::get_snapshot(bytes)),
        9 => drop(codec::get_transfer_leader(bytes)),
        10 => drop(codec::get_installed(&mut bytes)),
        _ => drop(crate::membership::leaders::Report::decode(bytes)),
    }
}
