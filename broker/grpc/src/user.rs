//! The authenticated client of a call, and how long its streams and long polls may last.

use std::{ops::Deref, time::Duration};

use alluvium_service::caller::Caller;

use crate::{
    inbox::Inbox,
    status::{Code, Status},
};

/// How often an idle stream checks whether its user may continue.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The longest that a request may wait for records or for a job.
const MAX_WAIT: Duration = Duration::from_secs(60);

pub(crate) struct User {
    pub(crate) caller: Caller,
    /// When the user's token expires.
    pub(crate) expires_ms: Option<i64>,
}

impl User {
    /// Fails once a stream or a long poll must end.
    pub(crate) fn check(&self) -> Result<(), Status> {
        if self.broker.stopping.is_set() {
            return Err(Code::Unavailable.because("the broker is stopping"));
        }
        if self.broker.has_deleted(&self.context) || self.has_expired() {
            return Err(Code::Unauthenticated.because("the token has expired, or the user was deleted"));
        }
        Ok(())
    }

    fn has_expired(&self) -> bool {
        self.expires_ms.is_some_and(|expires_ms| self.broker.clock.now_ms() >= expires_ms)
    }
}

impl Deref for User {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

/// Waits until the next message of a stream begins, for as long as the user may continue. Returns false at the end of the
/// stream.
pub(crate) async fn wait_for_message(user: &User, inbox: &mut Inbox) -> Result<bool, Status> {
    loop {
        user.check()?;
        tokio::select! {
            has_more = inbox.has_more() => return has_more,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = user.broker.stopping.wait() => {}
        }
    }
}

/// How long a request with the field `wait_ms` waits.
pub(crate) fn wait_duration(wait_ms: u32) -> Duration {
    Duration::from_millis(wait_ms.into()).min(MAX_WAIT)
}
