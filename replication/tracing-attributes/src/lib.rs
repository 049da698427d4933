//! A no-op replacement for the crate `tracing-attributes` (see `[patch.crates-io]` in the workspace's `Cargo.toml`).
//!
//! openraft has `#[instrument]` on most of its async functions. The real attribute wraps each in a second future, even
//! if the span is compiled out. Every call then copies the inner future. Alluvium's own code does not use the attribute.

use proc_macro::TokenStream;

/// Leaves the function as it is.
#[proc_macro_attribute]
pub fn instrument(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    function
}
