//! A macro for building protocol messages concisely.

/// Builds a protocol message, with defaults for omitted fields.
macro_rules! make {
    ($module:ident::$name:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some messages have no other fields")]
        alluvium::protocol::messages::$module::$name { $($field $(: $value)?,)* ..Default::default() }
    }};
}
