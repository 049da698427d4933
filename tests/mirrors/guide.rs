//! Runs the shell blocks of a guide, with the addresses of a test's clusters in place of the examples.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use crate::support::{
    broker::{program, without_test_variables},
    toolchain::run_within,
};

const BLOCK_SECONDS: u32 = 300;

pub(super) struct Guide {
    /// Those that have not been run.
    blocks: VecDeque<String>,
    /// The working directory, which has the files that the commands name.
    folder: PathBuf,
}

impl Guide {
    pub(super) fn migration(folder: &Path, kafka: &str, alluvium: &str) -> Self {
        Self::new(include_str!("../../deploy/manual/guides/migrate-from-kafka.md"), folder, kafka, alluvium)
    }

    pub(super) fn new(page: &str, folder: &Path, kafka: &str, alluvium: &str) -> Self {
        let page = page.replace("kafka.example:9092", kafka).replace("alluvium.example:9092", alluvium);
        let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        Self { blocks: blocks.map(str::to_owned).collect(), folder: folder.to_owned() }
    }

    /// Runs the blocks before the next one that contains `words`.
    #[track_caller]
    pub(super) fn follow_until(&mut self, words: &str) {
        let count = self.blocks.iter().position(|block| block.contains(words)).expect(words);
        self.follow(count);
    }

    #[track_caller]
    pub(super) fn follow_to_end(&mut self) {
        self.follow(self.blocks.len());
    }

    /// Leaves out the next block, which must contain `words`.
    #[track_caller]
    pub(super) fn skip(&mut self, words: &str) {
        let block = self.blocks.pop_front().expect(words);
        assert!(block.contains(words), "{block}");
    }

    #[track_caller]
    fn follow(&mut self, count: usize) {
        for block in self.blocks.drain(..count) {
            let script = format!("cd \"$1\"\nalluvium() {{ \"$PROGRAM\" \"$@\"; }}\n{block}");
            let mut shell = Command::new("bash");
            without_test_variables(&mut shell).args(["-euxc", &script, "guide"]).arg(&self.folder);
            shell.env("PROGRAM", program()).env("ALLUVIUM_TIMEOUT", "60s");
            let credentials = self.folder.join("alluvium.properties");
            if credentials.exists() {
                shell.env("ALLUVIUM_COMMAND_CONFIG", credentials);
            }

            let began = Instant::now();
            let printed = run_within(BLOCK_SECONDS, &mut shell, "");
            println!("{block}{}{}--- {:.1?}\n", printed.stdout, printed.stderr, began.elapsed());
            assert!(printed.success, "the guide's commands exit with {:?}", printed.code);
        }
    }
}
