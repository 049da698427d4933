//! `cluster compare`.

use super::{Broker, run_with};
use crate::amqp::SETTINGS;

#[test]
fn duplicates_and_compaction_pass_but_missing_records_and_offsets_do_not() {
    let [source, target] = [(); 2].map(|()| Broker::ephemeral_with(&SETTINGS));
    let on = |broker: &Broker, lines: &str| {
        for line in lines.split(';') {
            let ran = run_with(&broker.bootstrap, &format!("{line} --timeout 60s"), "");
            assert_eq!(ran.code, 0, "{line}: {ran:?}");
        }
    };
    let expect = |flags: &str, code, text: &str| {
        let ran = run_with(
            &target.bootstrap,
            &format!("cluster compare --source {} --timeout 60s {flags}", source.bootstrap),
            "",
        );
        assert!(ran.code == code && ran.stderr.contains(text), "{text}: {ran:?}");
    };
    let create = "topic create log -p 1 -c message.timestamp.type=LogAppendTime;
        topic create table -p 1 -c message.timestamp.type=LogAppendTime -c cleanup.policy=compact";
    on(&source, create);
    on(&source, "produce log a b c; produce table --key k old new");
    expect("", 6, "topic 'log' is missing");
    on(&target, create);
    on(&target, "produce log a a c; produce table --key k new");
    expect("", 6, "log-0: the source's record at offset 1");
    expect("--last 1", 0, "");
    on(&target, "produce log b c");
    expect("", 0, "");
    on(&target, "produce table --key k old");
    expect("", 6, "table-0: the source's record at offset 1");
    on(&source, "group seek readers --topics log --to end --create");
    expect("log", 6, "group 'readers' has no offset");
    expect(&format!("-B {}", source.bootstrap), 2, "same cluster");
}
