//! A topic grows from 3 to 12 partitions under load, while librdkafka reads it with `auto.offset.reset=latest`.

use super::{
    python::script,
    target::{Target, fresh},
};
use crate::support::toolchain;

/// The script also runs a group with Kafka's behaviour, which must lose records.
#[test]
#[ignore = ".ci/run interop"]
fn a_latest_group_loses_no_record_of_added_partitions() {
    let target = Target::start();
    if !target.ours {
        return;
    }

    for protocol in ["classic", "consumer"] {
        let printed =
            script(&target, toolchain::python(), "new_partitions.py", &[&fresh("growing"), protocol]);
        print!("{printed}");
        assert!(printed.ends_with("ok\n"));
    }
}
