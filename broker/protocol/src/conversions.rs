//! Converts messages to and from the types of other crates.

/// Implements `From` in both directions between a type and a Kafka message.
/// Fields listed after `;` are named differently in the two types.
#[macro_export]
macro_rules! conversions {
    ($($own:ident = $message:ident { $($field:ident),* $(; $($ours:ident = $theirs:ident),*)? })*) => {$(
        impl From<&$message> for $own {
            fn from(other: &$message) -> Self {
                Self { $($field: other.$field.clone(),)* $($($ours: other.$theirs.clone(),)*)? }
            }
        }

        impl From<&$own> for $message {
            #[allow(clippy::needless_update, reason = "most messages have no other fields")]
            fn from(other: &$own) -> Self {
                Self { $($field: other.$field.clone(),)* $($($theirs: other.$ours.clone(),)*)? ..Self::default() }
            }
        }
    )*};
}
