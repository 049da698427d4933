//! Adds and removes a feed's subscriptions, within the session's limits and the user's ACLs.

use std::{collections::HashSet, sync::Arc};

use alluvium_formats::mqtt::{self, SHARED};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{access::AccessCheck, broker::BrokerInternals, error::ServiceError};
use replication::metadata::access::acl::Operation;

use super::Feed;
use crate::{
    Mqtt,
    api::{Options, check_subject, shared},
    logs,
    sessions::Subscription,
    subscriptions::MAX_FILTER_LENGTH,
    usage::subscription_bytes,
};

/// A session's own record holds this many subscriptions. More are stored in further records, called pages.
const MAX_INLINE: usize = 1000;
const MAX_SHARED_SUBSCRIPTIONS: usize = 32;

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
        let end = logs::end(&self.caller.broker, self.topic).await?;
        let mut results = Vec::new();
        // A read of the log that is under way does not know the new filters, so its result counts only below `end`.
        self.read_limit = self.read_limit.min(end);
        let may_page = self.caller.broker.config().mqtt.max_subscriptions > MAX_INLINE;

        for (name, options, handling) in wanted {
            if may_page && self.needs_pages() && self.subscriptions.get(&name).is_none() {
                self.is_paged = true;
            }
            match self.add(name, options, handling, end).await {
                Err(error)
                    if error.error.is_retriable() && error.error != ErrorCode::ThrottlingQuotaExceeded =>
                {
                    return Err(error);
                }
                result => results.push(result),
            }
        }

        self.load_retained().await?;
        Ok(results)
    }

    /// Whether a further subscription would not fit into the session's own record.
    fn needs_pages(&self) -> bool {
        self.subscriber.is_persistent && !self.is_paged && self.subscriptions.reaches(MAX_INLINE)
    }

    /// Validates and authorizes a subscription, and checks the session's limits.
    fn check(&self, name: &str, is_shared: bool) -> Result<(), ServiceError> {
        let filter =
            if is_shared { mqtt::shared_filter(name) } else { mqtt::is_filter(name).then_some(name) };
        let filter = filter.ok_or(ErrorCode::InvalidTopicException)?;
        if name.len() > MAX_FILTER_LENGTH {
            return Err(ErrorCode::InvalidTopicException.into());
        }

        // A filter with wildcards is authorized later, for each message.
        if mqtt::is_subject(filter) {
            check_subject(&self.caller, filter, |access, resource| {
                access.require(Operation::Read, resource)
            })?;
        }
        if is_shared {
            AccessCheck::new(&self.caller.broker, &self.caller.context).require_group_read(name)?;
        }

        let is_full = self.subscriptions.reaches(self.caller.broker.config().mqtt.max_subscriptions)
            || self.needs_pages()
            || (is_shared && self.members.len() >= MAX_SHARED_SUBSCRIPTIONS);
        if is_full && self.subscriptions.get(name).is_none() {
            return Err(ServiceError::new(
                ErrorCode::ThrottlingQuotaExceeded,
                "the session has too many subscriptions",
            ));
        }
        Ok(())
    }

    /// Returns the granted QoS. `end` is the end of the log.
    async fn add(
        &mut self,
        name: String,
        mut options: Options,
        handling: RetainHandling,
        end: i64,
    ) -> Result<u8, ServiceError> {
        let broker = Arc::clone(&self.caller.broker);
        let is_shared = name.starts_with(SHARED);
        let log = (self.topic, end);
        self.check(&name, is_shared)?;

        options.qos = options.qos.min(if is_shared { 1 } else { 2 });
        if self.subscriber.is_bridge && !is_shared {
            options = Options { no_local: true, retain_as_published: true, ..options };
        }

        let known = self.subscriptions.get(&name).cloned();
        if known.is_none() && self.subscriber.is_persistent {
            // A stored subscription counts against the user's cap on stored bytes.
            self.growth.admit(&self.caller, subscription_bytes(&broker, &name)).await?;
        }
        let since = match &known {
            Some(known) => known.since,
            None if is_shared => {
                let member = shared::Member::new(&self.caller)?;
                shared::begin(&self.caller, &name, log).await?;
                self.members.insert(name.clone(), member);
                end
            }
            None => {
                let hub = &broker.state::<Mqtt>().hub;
                hub.check_room(&broker, &self.inbox, &name)?;
                let since = hub.add(&broker, &self.inbox, &name, log)?;
                if self.filter_count() == 0 {
                    self.next = since;
                }
                since
            }
        };

        let sends_retained = !is_shared
            && (handling == RetainHandling::Send
                || (handling == RetainHandling::SendIfNew && known.is_none()));
        let pending = known.and_then(|known| known.retained_after);
        if sends_retained && pending.is_none() {
            self.retaining.push_back(name.clone());
        }
        // Retained messages are sent in the order of their topic names, after this one. The empty name precedes all.
        let retained_after = if sends_retained { Some(String::new()) } else { pending };
        self.subscriptions.insert(name, Subscription { options, since, retained_after });
        Ok(options.qos)
    }

    /// Returns whether the subscription existed.
    pub fn unsubscribe(&mut self, name: &str) -> bool {
        if !self.subscriptions.remove(name) {
            return false;
        }
        if self.members.remove(name).is_some() {
            return true;
        }
        self.caller.broker.state::<Mqtt>().hub.remove(&self.inbox, name);

        // `retaining` lists the filters whose retained messages are due. Prune it only now and then, because a search
        // at each call would take quadratic time.
        if self.retaining.len() > 2 * self.filter_count() {
            let mut seen = HashSet::new();
            self.retaining
                .retain(|filter| self.subscriptions.get(filter).is_some() && seen.insert(filter.clone()));
        }
        if self.filter_count() == 0 {
            self.unload();
        }
        true
    }
}
