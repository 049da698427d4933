//! AMQP's topology over HTTP.

mod declare;
mod listing;

pub(crate) use declare::arguments_as_json;

crate::openapi::routes! {
    listing,
    declare,
}
