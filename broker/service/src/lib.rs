//! The operations of the broker, which all front ends share. The crates in this directory implement them, and this one
//! lists what a front end may use of those crates.
//!
//! Front ends call [`operations`]. Nothing here gives access to a replica, a coordinator or the broker's own identity, so
//! a front end cannot reach data without being authorized:
//!
//! ```compile_fail,E0599
//! fn bypass(broker: &std::sync::Arc<alluvium_service::broker::Broker>) {
//!     broker.node();
//! }
//! ```
//! ```compile_fail,E0599
//! fn bypass(broker: &std::sync::Arc<alluvium_service::broker::Broker>) {
//!     broker.partitions();
//! }
//! ```
//! ```compile_fail,E0599
//! fn bypass(broker: &std::sync::Arc<alluvium_service::broker::Broker>) {
//!     broker.state::<()>();
//! }
//! ```
//! ```compile_fail,E0599
//! fn bypass(broker: &std::sync::Arc<alluvium_service::broker::Broker>) {
//!     alluvium_service::caller::Caller::of(broker);
//! }
//! ```

pub mod operations;
pub mod startup;

pub use alluvium_clock as clock;
pub use alluvium_service_core::lock;

pub mod access {
    pub use alluvium_service_core::access::{CLUSTER, Resource};

    pub mod audit {
        pub use alluvium_service_core::access::audit::{authenticated, decided, rejected};
    }

    pub mod authorization {
        pub use alluvium_service_core::access::authorization::ConnectionUser;
    }

    pub mod connections {
        pub use alluvium_service_core::access::connections::{
            Admission, ByAddress, ConnectionSlot, UserConnectionSlot, per_user_limit,
        };
    }

    pub mod idle {
        pub use alluvium_service_core::access::idle::Charge;
    }

    pub mod keys {
        pub use alluvium_service_core::access::keys::{Claim, list, set};
    }

    pub mod listener {
        pub use alluvium_service_core::access::listener::{
            AuthenticationThreads, Authenticator, Credentials, HandshakeError, LoginMemory,
        };
    }

    pub mod metered {
        pub use alluvium_service_core::access::metered::register;
    }

    pub mod port {
        pub use alluvium_service_core::access::port::{HttpRelay, Port, Protocol, Server, Stream};
    }

    pub mod quotas {
        pub use alluvium_service_core::access::quotas::{Quotas, admit, charge_time, throttle_time_ms};
    }

    pub mod registry {
        pub use alluvium_service_core::access::registry::Registration;
    }
}

pub mod broker {
    pub use alluvium_service_core::broker::{Broker, BrokerAddress, Context, Endpoint, node_options};
}

pub mod caller {
    pub use alluvium_service_core::caller::{Caller, END, START};
}

pub mod error {
    pub use alluvium_service_core::error::{AppendError, CurrentLeader, HasErrorCode, ServiceError};
}

pub mod launch {
    pub use alluvium_service_core::launch::{Addresses, Ephemeral, Program, ServerOptions, Sockets};
}

pub mod limits {
    pub use alluvium_service_core::limits::Limits;
}

pub mod memory {
    pub use alluvium_service_core::memory::{Budget, Share, Transfer, exhausted, is_exhausted};
}

pub mod metrics {
    pub use alluvium_service_core::metrics::{Metrics, fsync_seconds};
}

pub mod rpc {
    pub use alluvium_service_core::rpc::serve_peers;
}

pub mod stopping {
    pub use alluvium_service_core::stopping::Stopping;
}

pub mod traces {
    pub use alluvium_service_core::traces::RequestTrace;
}
