//! The numbers of AMQP's classes and methods, with RabbitMQ's extensions.

/// Identifies a method on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MethodId {
    pub(crate) class: u16,
    pub(crate) method: u16,
}

impl MethodId {
    const fn new(class: u16, method: u16) -> Self {
        Self { class, method }
    }

    /// The `-ok` method that answers this one.
    pub(crate) fn answer(self) -> Self {
        // This is the only answer whose number does not follow its request's.
        if self == EXCHANGE_UNBIND { EXCHANGE_UNBIND_OK } else { Self::new(self.class, self.method + 1) }
    }
}

/// Stands in for the method in an error that no method has caused.
pub(crate) const NO_METHOD: MethodId = MethodId::new(0, 0);

pub(crate) const CONNECTION: u16 = 10;
pub(crate) const CONNECTION_START: MethodId = MethodId::new(CONNECTION, 10);
pub(crate) const CONNECTION_START_OK: MethodId = MethodId::new(CONNECTION, 11);
pub(crate) const CONNECTION_TUNE: MethodId = MethodId::new(CONNECTION, 30);
pub(crate) const CONNECTION_TUNE_OK: MethodId = MethodId::new(CONNECTION, 31);
pub(crate) const CONNECTION_OPEN: MethodId = MethodId::new(CONNECTION, 40);
pub(crate) const CONNECTION_OPEN_OK: MethodId = MethodId::new(CONNECTION, 41);
pub(crate) const CONNECTION_CLOSE: MethodId = MethodId::new(CONNECTION, 50);
pub(crate) const CONNECTION_CLOSE_OK: MethodId = MethodId::new(CONNECTION, 51);
pub(crate) const CONNECTION_BLOCKED: MethodId = MethodId::new(CONNECTION, 60);
pub(crate) const CONNECTION_UNBLOCKED: MethodId = MethodId::new(CONNECTION, 61);
pub(crate) const CONNECTION_UPDATE_SECRET: MethodId = MethodId::new(CONNECTION, 70);

const CHANNEL: u16 = 20;
pub(crate) const CHANNEL_OPEN: MethodId = MethodId::new(CHANNEL, 10);
pub(crate) const CHANNEL_OPEN_OK: MethodId = MethodId::new(CHANNEL, 11);
pub(crate) const CHANNEL_FLOW: MethodId = MethodId::new(CHANNEL, 20);
pub(crate) const CHANNEL_FLOW_OK: MethodId = MethodId::new(CHANNEL, 21);
pub(crate) const CHANNEL_CLOSE: MethodId = MethodId::new(CHANNEL, 40);
pub(crate) const CHANNEL_CLOSE_OK: MethodId = MethodId::new(CHANNEL, 41);

const EXCHANGE: u16 = 40;
pub(crate) const EXCHANGE_DECLARE: MethodId = MethodId::new(EXCHANGE, 10);
pub(crate) const EXCHANGE_DELETE: MethodId = MethodId::new(EXCHANGE, 20);
pub(crate) const EXCHANGE_BIND: MethodId = MethodId::new(EXCHANGE, 30);
pub(crate) const EXCHANGE_UNBIND: MethodId = MethodId::new(EXCHANGE, 40);
const EXCHANGE_UNBIND_OK: MethodId = MethodId::new(EXCHANGE, 51);

pub(crate) const QUEUE: u16 = 50;
pub(crate) const QUEUE_DECLARE: MethodId = MethodId::new(QUEUE, 10);
pub(crate) const QUEUE_DECLARE_OK: MethodId = MethodId::new(QUEUE, 11);
pub(crate) const QUEUE_BIND: MethodId = MethodId::new(QUEUE, 20);
pub(crate) const QUEUE_PURGE: MethodId = MethodId::new(QUEUE, 30);
pub(crate) const QUEUE_DELETE: MethodId = MethodId::new(QUEUE, 40);
pub(crate) const QUEUE_UNBIND: MethodId = MethodId::new(QUEUE, 50);

pub(crate) const BASIC: u16 = 60;
pub(crate) const BASIC_QOS: MethodId = MethodId::new(BASIC, 10);
pub(crate) const BASIC_CONSUME: MethodId = MethodId::new(BASIC, 20);
pub(crate) const BASIC_CANCEL: MethodId = MethodId::new(BASIC, 30);
pub(crate) const BASIC_PUBLISH: MethodId = MethodId::new(BASIC, 40);
pub(crate) const BASIC_RETURN: MethodId = MethodId::new(BASIC, 50);
pub(crate) const BASIC_DELIVER: MethodId = MethodId::new(BASIC, 60);
pub(crate) const BASIC_GET: MethodId = MethodId::new(BASIC, 70);
pub(crate) const BASIC_GET_OK: MethodId = MethodId::new(BASIC, 71);
pub(crate) const BASIC_GET_EMPTY: MethodId = MethodId::new(BASIC, 72);
pub(crate) const BASIC_ACK: MethodId = MethodId::new(BASIC, 80);
pub(crate) const BASIC_REJECT: MethodId = MethodId::new(BASIC, 90);
pub(crate) const BASIC_RECOVER_ASYNC: MethodId = MethodId::new(BASIC, 100);
pub(crate) const BASIC_RECOVER: MethodId = MethodId::new(BASIC, 110);
pub(crate) const BASIC_NACK: MethodId = MethodId::new(BASIC, 120);

const CONFIRM: u16 = 85;
pub(crate) const CONFIRM_SELECT: MethodId = MethodId::new(CONFIRM, 10);

const TX: u16 = 90;
pub(crate) const TX_SELECT: MethodId = MethodId::new(TX, 10);
pub(crate) const TX_COMMIT: MethodId = MethodId::new(TX, 20);
pub(crate) const TX_ROLLBACK: MethodId = MethodId::new(TX, 30);
