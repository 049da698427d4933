//! Lets `cargo test` reuse the build of `cargo run`.
//!
//! A dev-dependency that enables a feature of a shared crate makes Cargo compile that crate again, and all that depend on
//! it. Cargo unifies features over the workspace, so this empty crate enables them from the start. `cargo install` and
//! `-p alluvium` do not include it. `.ci/run lint` fails if a feature is missing here.
