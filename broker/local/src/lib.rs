//! The commands that need a broker's code.
