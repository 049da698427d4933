//! Connects the HTTP port with the other front ends that it serves.

use alluvium_http::guests::{Guests, RequestGuest};

pub(super) const ALL: Guests = Guests {
    http2: |stream, caller, authenticator| Box::pin(alluvium_grpc::serve(stream, caller, authenticator)),
    sqs: RequestGuest {
        claims: alluvium_sqs::is_request,
        max_body_bytes: alluvium_sqs::MAX_BODY_BYTES,
        serve: |head, body, client, authenticator| {
            Box::pin(alluvium_sqs::serve(head, body, client, authenticator))
        },
    },
};
