//! AMQP's topology over HTTP.

mod declare;
mod listing;

crate::openapi::routes! {
    listing,
    declare,
}
