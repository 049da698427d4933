//! What every command is given: its settings, its terminal and a clock.

use std::ffi::OsStr;

use alluvium_cli_terminal::output::Terminal;
use alluvium_clock::Clock;
use alluvium_config::Config;

use crate::settings::Settings;

pub struct Context {
    pub settings: Settings,
    pub terminal: Terminal,
    pub clock: Clock,
    pub program: Program,
}

/// What a command may ask about the whole program, which has more commands than this crate.
#[derive(Clone, Copy)]
pub struct Program {
    /// Returns all commands and their options, for the manual pages.
    pub command_line: fn() -> clap::Command,
    /// Returns the configuration of a broker that is started with this command line, for `cluster probe`.
    /// A command line other than `alluvium server` counts as one without flags.
    pub server_config: fn(&[&OsStr]) -> Result<Config, String>,
}
