//! The reasons for which a channel or a connection ends.

use alluvium_service::operations::amqp::AmqpError;

use crate::ids::{self, MethodId};

/// An error that closes a channel or a connection, and is reported to the client.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) error: AmqpError,
    /// The method that caused the error, or `ids::NO_METHOD`.
    pub(crate) method: MethodId,
}

impl From<AmqpError> for Fault {
    fn from(error: AmqpError) -> Self {
        Self { error, method: ids::NO_METHOD }
    }
}

/// Why no more frames are read from a connection.
pub(crate) enum End {
    /// The client has sent `connection.close`.
    Closed,
    /// The socket was closed, failed, or stayed silent.
    Lost,
    Fault(Fault),
}

impl<T: Into<Fault>> From<T> for End {
    fn from(fault: T) -> Self {
        Self::Fault(fault.into())
    }
}
