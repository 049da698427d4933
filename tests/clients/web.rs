//! Tests the chat page in `deploy/manual/guides/http.md` against `alluvium demo`, in a real Chromium.

use crate::{
    console::Demo,
    support::toolchain::{self, run_checked},
};

#[test]
#[ignore = ".ci/run interop"]
fn the_chat_page_works_against_the_demo() {
    let demo = Demo::start(&["--rate", "20"]);
    let base = &demo.base;
    let manual = include_str!("../../deploy/manual/guides/http.md").replace("http://127.0.0.1:8082", base);
    let page = manual.split("```").find_map(|block| block.strip_prefix("html")).expect("an example").trim();
    let mut node = toolchain::browser();
    node.arg(toolchain::sources().join("js/console/run.cjs")).args([
        "manualPage",
        base,
        concat!(env!("CARGO_TARGET_TMPDIR"), "/console"),
    ]);
    assert_eq!(run_checked(&mut node, page).stdout, "ok\n");
}
