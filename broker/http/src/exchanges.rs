//! Lists and changes AMQP's exchanges, queues and bindings.

mod arguments;
mod declare;
mod listing;
mod queue_names;

use alluvium_service::error::ServiceError;

pub(crate) use self::{arguments::arguments_as_json, listing::destination_of};

crate::openapi::routes! {
    listing,
    declare,
    queue_names,
}

/// The service relies on this limit, which is that of AMQP's short strings.
const MAX_NAME_BYTES: usize = 255;

fn check_length(field: &str, text: &str, min_bytes: usize) -> Result<(), ServiceError> {
    if !(min_bytes..=MAX_NAME_BYTES).contains(&text.len()) {
        return Err(ServiceError::invalid(format!(
            "{field} must have {min_bytes} to {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(())
}
