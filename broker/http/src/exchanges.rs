//! AMQP's topology over HTTP.

mod declare;
mod listing;
mod queue_names;

pub(crate) use declare::arguments_as_json;

crate::openapi::routes! {
    listing,
    declare,
    queue_names,
}
