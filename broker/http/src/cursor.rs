//! Re-exports of the service's cursor.

pub(super) use alluvium_service::operations::read::{Cursor, Positions, locate, rotate_randomly};
