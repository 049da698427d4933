//! The Kafka front end: connections, and one handler per API.
//!
//! Responses leave a connection in the order of its requests. No allocation is sized by a number that a client sent, and a malformed
//! request closes only its own connection.

pub mod api;
pub mod connection;
pub mod output;

use std::{ops::Deref, sync::Arc};

use alluvium_service::{access::port::HttpRelay, broker::Broker, rpc::serve_peers};

use self::api::{fetch::session::Sessions, metadata::cache::MetadataResponseCache};

/// The broker, with the caches that all its Kafka listeners share.
pub struct KafkaBroker {
    broker: Arc<Broker>,
    fetch_sessions: Sessions,
    metadata_response_cache: MetadataResponseCache,
    http_relay: HttpRelay,
}

impl KafkaBroker {
    /// Creates the Kafka front end. It also handles requests forwarded by other nodes, until the returned `KafkaBroker`
    /// is dropped.
    pub fn new(broker: &Arc<Broker>, http_relay: HttpRelay) -> Arc<Self> {
        let fetch_sessions = Sessions::new(broker.config().fetch_session_slots)
            .with_budget(broker.fetch_session_budget.clone());
        let kafka = Arc::new(Self {
            broker: Arc::clone(broker),
            fetch_sessions,
            metadata_response_cache: MetadataResponseCache::default(),
            http_relay,
        });
        let weak = Arc::downgrade(&kafka);
        serve_peers(broker, move |context, frame| Some(api::handle_frame(weak.upgrade()?, context, frame)));
        kafka
    }
}

impl Deref for KafkaBroker {
    type Target = Arc<Broker>;

    fn deref(&self) -> &Self::Target {
        &self.broker
    }
}
