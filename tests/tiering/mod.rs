//! Tiered storage: brokers with a `file://` bucket, unless a test needs S3.

mod clients;
mod cluster;
mod commands;
mod compaction;
mod corruption;
mod damaged_archive;
mod deletion;
mod harness;
mod jobs;
mod operator;
mod outages;
mod read_ahead;
mod readers;
mod recovery;
mod repair;
mod repair_gaps;
mod restore;
mod s3;
mod s3_minio;
mod s3_mock;
mod s3_outages;
mod settings_broker;
mod settings_topic;
mod store;
mod take_over;
mod transactions;
