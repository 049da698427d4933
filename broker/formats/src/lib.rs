//! Text formats that the command line and the front ends share: records as JSON, encodings, times, offset expressions and patterns.

pub mod amqp;
pub mod conditions;
pub mod json_shape;
pub mod mqtt;
pub mod offset_spec;
pub mod patterns;
pub mod printable;
pub mod quantity;
pub mod records;
pub mod redrive;
pub mod setting_units;
pub mod sqs;
pub mod text_input;
pub mod time;
pub mod time_zone;
pub mod topic_partition;
