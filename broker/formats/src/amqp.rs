//! AMQP 0-9-1 messages: their field tables and properties, and how they are stored as records.
//!
//! The AMQP front end decodes messages, and the service layer routes and dead-letters them, so both need these types.

pub mod message;
pub mod properties;
pub mod table;
pub mod wire;
