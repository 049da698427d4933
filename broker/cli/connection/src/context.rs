//! What every command is given: its settings, its terminal and a clock.

use std::ffi::OsStr;

use alluvium_cli_terminal::output::{Terminal, process_env};
use alluvium_client::failure::Failure;
use alluvium_clock::Clock;
use alluvium_config::Config;

use crate::settings::{GlobalArgs, Settings};

pub struct Context {
    pub settings: Settings,
    pub terminal: Terminal,
    pub clock: Clock,
    pub program: Program,
}

impl Context {
    /// The same command, connecting with a profile alone. No other flag than `--timeout` and no variable applies, because
    /// its credentials may be meant for another cluster.
    pub fn with_profile(&self, name: &str) -> Result<Self, Failure> {
        let timeout = self.settings.has_timeout_flag.then(|| self.settings.timeout_ms.to_string());
        let flags = GlobalArgs { profile: Some(name.to_owned()), timeout, ..GlobalArgs::default() };
        let other_variables =
            |name: &str| if name.starts_with("ALLUVIUM_") { None } else { process_env(name) };
        let settings = Settings::gather(&flags, &other_variables, &[])?;
        Ok(Self { settings, terminal: self.terminal, clock: self.clock.clone(), program: self.program })
    }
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
