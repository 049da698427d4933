//! Adds and removes a feed's subscriptions, within the session's limits and the user's ACLs.

use std::sync::Arc;

use alluvium_formats::mqtt::{self, SHARED};
use alluvium_protocol::ErrorCode;
use replication::metadata::access::acl::Operation;

use super::Feed;
use crate::{
    access::AccessCheck,
    error::ServiceError,
    mqtt::{
        Mqtt,
        api::{Options, check_subject, shared},
        hub::size_of_filter,
        logs,
        sessions::Subscription,
    },
};

const MAX_SUBSCRIPTIONS: usize = 1000;
const MAX_SHARED_SUBSCRIPTIONS: usize = 32;
/// For all filters of a session, as `size_of_filter` counts them.
const MAX_FILTER_BYTES: usize = 2 << 20;
const MAX_FILTER_LENGTH: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainHandling {
    Send,
    SendIfNew,
    Never,
}

impl Feed {
    /// Adds or replaces subscriptions, and returns the granted QoS of each. They get every message that is published afterwards.
    pub async fn subscribe(
        &mut self,
        wanted: Vec<(String, Options, RetainHandling)>,
    ) -> Result<Vec<Result<u8, ServiceError>>, ServiceError> {
        let (end, mut results) = (logs::end(&self.caller.broker, self.position.topic).await?, Vec::new());
        self.read_limit = self.read_limit.min(end);
        for (name, options, handling) in wanted {
            match self.add(name, options, handling, end).await {
                Err(error)
                    if error.error.is_retriable() && error.error != ErrorCode::ThrottlingQuotaExceeded =>
                {
                    return Err(error);
                }
                result => results.push(result),
            }
        }
        self.load_retained().await.map(|()| results)
    }

    fn check(&self, name: &str, is_shared: bool) -> Result<(), ServiceError> {
        let filter =
            if is_shared { mqtt::shared_filter(name) } else { Some(name).filter(|it| mqtt::is_filter(it)) };
        let filter =
            filter.filter(|_| name.len() <= MAX_FILTER_LENGTH).ok_or(ErrorCode::InvalidTopicException)?;
        if mqtt::is_subject(filter) {
            check_subject(&self.caller, filter, |access, resource| {
                access.require(Operation::Read, resource)
            })?;
        }
        if is_shared {
            AccessCheck::new(&self.caller.broker, &self.caller.context).require_group_read(name)?;
        }
        let all = &self.position.subscriptions;
        let is_full = || {
            all.len() >= MAX_SUBSCRIPTIONS
                || is_shared && self.members.len() >= MAX_SHARED_SUBSCRIPTIONS
                || all.keys().map(|it| size_of_filter(it)).sum::<usize>() >= MAX_FILTER_BYTES
        };
        match !all.contains_key(name) && is_full() {
            true => Err(ServiceError::new(
                ErrorCode::ThrottlingQuotaExceeded,
                "the session has too many subscriptions",
            )),
            false => Ok(()),
        }
    }

    async fn add(
        &mut self,
        name: String,
        mut options: Options,
        handling: RetainHandling,
        end: i64,
    ) -> Result<u8, ServiceError> {
        let (is_shared, log, broker) =
            (name.starts_with(SHARED), (self.position.topic, end), Arc::clone(&self.caller.broker));
        self.check(&name, is_shared)?;
        options.qos = options.qos.min(if is_shared { 1 } else { 2 });
        let known = self.position.subscriptions.get(&name).cloned();
        let since = match &known {
            Some(known) => known.since,
            None if is_shared => {
                let member = shared::Member::new(&self.caller)?;
                shared::begin(&self.caller, &name, log).await?;
                self.members.insert(name.clone(), member);
                end
            }
            None => {
                let since = broker.state::<Mqtt>().hub.add(&broker, &self.inbox, &name, log)?;
                if self.filters().next().is_none() {
                    self.position.next = since;
                }
                since
            }
        };
        let sends_retained = !is_shared
            && (handling == RetainHandling::Send || handling == RetainHandling::SendIfNew && known.is_none());
        let retained_after = sends_retained.then(String::new).or(known.and_then(|it| it.retained_after));
        if retained_after.is_some() && !self.retaining.contains(&name) {
            self.retaining.insert(0, name.clone());
        }
        self.position.subscriptions.insert(name, Subscription { options, since, retained_after });
        Ok(options.qos)
    }

    /// Returns whether the subscription existed.
    pub fn unsubscribe(&mut self, name: &str) -> bool {
        let existed = self.position.subscriptions.remove(name).is_some();
        if existed && self.members.remove(name).is_none() {
            self.caller.broker.state::<Mqtt>().hub.remove(&self.inbox, name);
            self.retaining.retain(|it| it != name);
            if self.filters().next().is_none() {
                self.unload();
            }
        }
        existed
    }
}
