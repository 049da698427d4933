//! Binds the ports of the optional front ends, and connects the HTTP port with those that it serves too.

use std::{net::TcpListener, sync::Arc};

use alluvium_config::Config;
use alluvium_http::guests::{Guests, RequestGuest};
use alluvium_service::access::{
    listener::Authenticator,
    port::{Port, Protocol},
};
use anyhow::Context;

pub(super) fn bind(
    protocol: Protocol,
    config: &Config,
    given: Option<&TcpListener>,
    authenticators: &[Option<Arc<Authenticator>>],
) -> anyhow::Result<Option<Port>> {
    let setting = format!("{}.listen", protocol.id);
    Port::bind(protocol, config, given, authenticators).with_context(|| {
        format!("could not serve {} on {} ({setting})", protocol.name, config.values[&*setting].0)
    })
}

pub(super) fn of_http(has_mqtt: bool) -> Guests {
    Guests {
        http2: alluvium_grpc::SERVER,
        mqtt: has_mqtt.then_some(alluvium_mqtt::PROTOCOL.serve),
        sqs: RequestGuest {
            claims: alluvium_sqs::is_request,
            max_body_bytes: alluvium_sqs::MAX_BODY_BYTES,
            serve: |head, body, client, authenticator| {
                Box::pin(alluvium_sqs::serve(head, body, client, authenticator))
            },
        },
    }
}
