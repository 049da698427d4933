use proptest::prelude::*;

use super::*;

const NOW: i64 = 1_000_000;

fn at(id: ProducerId, epoch: i16) -> Producer {
    Producer { id, epoch }
}

struct Run {
    transactions: Transactions,
    log: Vec<Record>,
    now_ms: i64,
    next_id: i64,
}

impl Run {
    fn new() -> Self {
        let config = TransactionConfig { max_timeout_ms: 900_000, id_expiration_ms: 7 * 24 * 3_600_000 };
        Self { transactions: Transactions::new(config), log: Vec::new(), now_ms: NOW, next_id: 100 }
    }

    fn send_request(&mut self, request: Request) -> Response {
        let outcome = self.transactions.handle(request, Token(1), self.now_ms);
        self.log.extend(outcome.records);
        let [(_, response)] = <[_; 1]>::try_from(outcome.replies).unwrap();
        response
    }

    fn begin(&mut self, producer: Option<Producer>) -> Result<Producer, TransactionError> {
        self.next_id += 1;
        let (timeout_ms, new_id) = (60_000, ProducerId(self.next_id));
        match self.send_request(Request::Begin { id: "id".into(), timeout_ms, producer, new_id }) {
            Response::Begin(begun) => begun,
            other => panic!("{other:?}"),
        }
    }

    fn add(&mut self, producer: Producer, topic: &str, bumps: bool) -> Result<(), TransactionError> {
        let partitions = Partitions::from([(topic.into(), BTreeSet::from([0]))]);
        match self.send_request(Request::Add { id: "id".into(), producer, partitions, bumps }) {
            Response::Add(added) => added,
            other => panic!("{other:?}"),
        }
    }

    fn end(
        &mut self,
        producer: Producer,
        commits: bool,
        bumps: bool,
    ) -> Result<(Producer, Option<Decision>), TransactionError> {
        self.next_id += 1;
        let new_id = ProducerId(self.next_id);
        match self.send_request(Request::End { id: "id".into(), producer, commits, bumps, new_id }) {
            Response::End(ended) => ended,
            other => panic!("{other:?}"),
        }
    }

    fn decided(&mut self) -> Vec<Decision> {
        match self.send_request(Request::Decided) {
            Response::Decided(decided) => decided,
            other => panic!("{other:?}"),
        }
    }

    /// Writes the markers of all decided transactions; returns their producers and whether each was committed.
    fn complete(&mut self) -> Vec<(Producer, bool)> {
        let decided = self.decided();
        for decision in &decided {
            self.send_request(Request::Complete(decision.clone()));
        }
        decided.into_iter().map(|it| (it.producer, it.commits)).collect()
    }

    /// Replaces the coordinator with a new one that replays the log.
    fn fail_over(&mut self) {
        let mut replayed = Self::new().transactions;
        for record in &self.log {
            replayed.replay(&record.key, record.value.as_deref()).unwrap();
        }
        replayed.loaded();
        let bytes: usize = replayed.snapshot_records().map(|record| record.size()).sum();
        assert_eq!(replayed.live_bytes(), bytes);
        let live = |it: &Transactions| it.snapshot_records().collect::<Vec<_>>();
        assert_eq!(live(&replayed), live(&self.transactions));
        self.transactions = replayed;
    }
}

#[test]
fn a_log_that_lost_its_end_repeats_no_epoch() {
    for resumes in [false, true] {
        let mut run = Run::new();
        let first = run.begin(None).unwrap();
        run.fail_over();
        let current = resumes.then_some(first);
        let second = run.begin(current).unwrap();
        assert!(second.id != first.id && second.epoch == first.epoch + 1, "{second:?}");
        assert_eq!(run.add(first, "a", false), Err(TransactionError::Fenced));
        assert_eq!(run.end(first, true, true), Err(TransactionError::Fenced));
        assert_eq!(
            run.add(Producer::from_wire(second.id.get() + 1, 0), "a", false),
            Err(TransactionError::Fenced),
            "from another node's block"
        );
        let retried = if resumes { Ok(second) } else { Err(TransactionError::Fenced) };
        assert_eq!(run.begin(Some(first)), retried);
        assert_eq!(run.begin(Some(second)), Ok(at(second.id, second.epoch + 1)));
        assert_eq!(
            run.begin(Some(at(first.id, second.epoch))),
            Err(TransactionError::Fenced),
            "a producer that the log lost"
        );
    }
}

#[test]
fn a_doubtful_clock_delays_the_expiration_of_an_id() {
    let mut run = Run::new();
    run.begin(None).unwrap();
    let due_ms = run.transactions.next_deadline().unwrap();
    run.transactions.delay_expiry(5000);
    assert!(run.transactions.tick(due_ms).records.is_empty());
    assert_eq!(run.transactions.tick(due_ms + 5000).records.len(), 1);
}

#[test]
fn an_id_outlives_a_clock_that_is_set_back() {
    const MONTH_MS: i64 = 30 * 24 * 3_600_000;
    let mut run = Run::new();
    run.begin(None).unwrap();
    let due_ms = run.transactions.next_deadline().unwrap();
    run.transactions.delay_expiry(MONTH_MS);
    assert!(run.transactions.tick(run.now_ms + MONTH_MS).records.is_empty());
    run.transactions.on_clock_jump(-MONTH_MS);
    run.transactions.delay_expiry(0);
    assert!(run.transactions.tick(due_ms - 1).records.is_empty());
    assert_eq!(run.transactions.tick(due_ms).records.len(), 1);
}

#[test]
fn a_pre_kafka_4_producer_keeps_its_epoch() {
    let mut run = Run::new();
    let producer = run.begin(None).unwrap();
    assert_eq!(producer, Producer::from_wire(101, 0));
    assert_eq!(run.end(producer, true, false), Err(TransactionError::InvalidState));
    assert_eq!(run.add(Producer::from_wire(1, 0), "a", false), Err(TransactionError::OtherProducer));
    assert_eq!(run.add(Producer::from_wire(101, 1), "a", false), Err(TransactionError::Fenced));
    for commits in [true, false] {
        run.add(producer, "a", false).unwrap();
        let records = run.log.len();
        run.add(producer, "a", false).unwrap();
        assert_eq!(run.log.len(), records, "it was there");
        let (same, decision) = run.end(producer, commits, false).unwrap();
        assert_eq!((same, decision.unwrap().producer), (producer, producer));
        run.fail_over();
        assert_eq!(run.end(producer, commits, false), Err(TransactionError::Ending));
        assert_eq!(run.end(producer, !commits, false), Err(TransactionError::InvalidState));
        assert_eq!(run.add(producer, "a", false), Err(TransactionError::Ending));
        assert_eq!(run.begin(None), Err(TransactionError::Ending));
        assert_eq!(run.complete(), [(producer, commits)]);
        assert_eq!(run.end(producer, commits, false), Ok((producer, None)));
        assert_eq!(run.end(producer, !commits, false), Err(TransactionError::InvalidState));
    }
    // Another producer takes over the transactional ID in the middle of a transaction.
    run.add(producer, "a", false).unwrap();
    assert_eq!(run.begin(None), Err(TransactionError::Ending));
    assert_eq!(run.complete(), [(Producer::from_wire(101, 1), false)]);
    // It gets a new producer ID, because the coordinator has changed.
    let id = ProducerId(run.next_id + 1);
    assert_eq!(run.begin(None), Ok(at(id, 2)));
    assert_eq!(run.end(producer, true, false), Err(TransactionError::Fenced));
    // A producer recovers from an error, then retries because the response was lost.
    assert_eq!(run.begin(Some(at(id, 2))), Ok(at(id, 3)));
    assert_eq!(run.begin(Some(at(id, 2))), Ok(at(id, 3)));
    assert_eq!(run.begin(Some(at(id, 1))), Err(TransactionError::Fenced));
    assert_eq!(run.begin(Some(Producer::from_wire(7, 3))), Err(TransactionError::Fenced));
}

#[test]
fn a_kafka_4_producer_gets_an_epoch_bump_per_transaction() {
    let mut run = Run::new();
    let id = run.begin(None).unwrap().id;
    assert_eq!(run.end(at(id, 0), true, true), Err(TransactionError::InvalidState));
    assert_eq!(run.end(at(id, -1), false, true), Err(TransactionError::Fenced));
    assert_eq!(
        run.end(at(id, 0), false, true),
        Ok((at(id, 1), None)),
        "the epoch is bumped even with nothing to abort"
    );
    run.add(at(id, 1), "a", true).unwrap();
    let (next, decision) = run.end(at(id, 1), true, true).unwrap();
    assert_eq!((next, decision.unwrap().producer), (at(id, 2), at(id, 2)), "markers have the next epoch");
    run.fail_over();
    assert_eq!(run.end(at(id, 1), true, true), Err(TransactionError::Ending));
    assert_eq!(run.end(at(id, 1), false, true), Err(TransactionError::InvalidState));
    assert_eq!(run.end(at(id, 2), false, true), Err(TransactionError::Ending), "the next one is aborted");
    assert_eq!(run.complete(), [(at(id, 2), true)]);
    assert_eq!(run.end(at(id, 1), true, true), Ok((at(id, 2), None)), "a retry after a lost response");
    assert_eq!(run.end(at(id, 1), false, true), Err(TransactionError::InvalidState));
    assert_eq!(run.end(at(id, 0), true, true), Err(TransactionError::Fenced));
    assert_eq!(run.end(at(id, 2), true, true), Err(TransactionError::InvalidState));
    // Another producer takes over the transactional ID. The open transaction has epoch 2, its abort marker gets epoch
    // 3, and the new producer gets epoch 4.
    run.add(at(id, 2), "a", true).unwrap();
    assert_eq!(run.begin(None), Err(TransactionError::Ending));
    assert_eq!(run.complete(), [(at(id, 3), false)]);
    assert_eq!(
        run.begin(None),
        Ok(Producer::from_wire(run.next_id, 4)),
        "the first InitProducerId after a failover"
    );
}

/// No producer gets the highest epoch, which is reserved for fencing.
#[test]
fn a_new_producer_id_follows_the_last_epoch() {
    let mut run = Run::new();
    let id = run.begin(None).unwrap().id;
    for epoch in 0..LAST_EPOCH {
        assert_eq!(run.end(at(id, epoch), false, true), Ok((at(id, epoch + 1), None)));
    }
    run.add(at(id, LAST_EPOCH), "a", true).unwrap();
    let (Producer { id: new, epoch }, decision) = run.end(at(id, LAST_EPOCH), true, true).unwrap();
    assert_eq!((epoch, decision.unwrap().producer), (0, at(id, i16::MAX)));
    assert_ne!(new, id);
    run.fail_over();
    // The producer uses its new ID before the markers are written.
    assert_eq!(run.add(at(new, 0), "a", true), Err(TransactionError::Ending));
    assert_eq!(run.end(at(new, 0), false, true), Err(TransactionError::Ending));
    assert_eq!(run.begin(Some(at(new, 0))), Err(TransactionError::Ending));
    assert_eq!(run.complete(), [(at(id, i16::MAX), true)]);
    assert_eq!(
        run.end(at(id, LAST_EPOCH), true, true),
        Ok((at(new, 0), None)),
        "a retry after a lost response"
    );
    run.add(at(new, 0), "a", true).unwrap();
    // Repeated InitProducerId requests also exhaust the epoch.
    let mut run = Run::new();
    let id = run.begin(None).unwrap().id;
    for epoch in 1..=LAST_EPOCH {
        assert_eq!(run.begin(None), Ok(at(id, epoch)));
    }
    let Producer { id: new, epoch } = run.begin(Some(at(id, LAST_EPOCH))).unwrap();
    assert!(new != id && epoch == 0);
    assert_eq!(run.begin(Some(at(id, LAST_EPOCH))), Ok(at(new, 0)), "a retry after a lost response");
}

#[test]
fn a_time_out_in_the_last_epoch_leads_to_a_new_producer_id() {
    let mut run = Run::new();
    let id = run.begin(None).unwrap().id;
    for epoch in 0..LAST_EPOCH {
        run.end(at(id, epoch), false, true).unwrap();
    }
    run.add(at(id, LAST_EPOCH), "a", true).unwrap();
    let outcome = run.transactions.tick(run.now_ms + 60_000);
    run.log.extend(outcome.records);
    assert_eq!(run.complete(), [(at(id, i16::MAX), false)]);
    let (Producer { id: new, epoch }, _) = run.end(at(id, LAST_EPOCH), false, true).unwrap();
    assert!(new != id && epoch == 0);
    run.fail_over();
    assert_eq!(
        run.end(at(id, LAST_EPOCH), false, true),
        Ok((at(new, 0), None)),
        "a retry after a lost response"
    );
    run.add(at(new, 0), "a", true).unwrap();
}

#[test]
fn only_another_producer_fences_a_producer() {
    let mut run = Run::new();
    let id = run.begin(None).unwrap().id;
    // The producer requests an epoch bump in the middle of a transaction.
    run.add(at(id, 0), "a", false).unwrap();
    assert_eq!(run.begin(Some(at(id, 0))), Err(TransactionError::Ending));
    run.complete();
    assert_eq!(run.begin(Some(at(id, 0))), Ok(at(id, 1)));
    // The transaction times out.
    run.add(at(id, 1), "a", false).unwrap();
    let outcome = run.transactions.tick(run.now_ms + 60_000);
    run.log.extend(outcome.records);
    run.complete();
    assert_eq!(run.begin(Some(at(id, 1))), Ok(at(id, 2)));
    // Another producer starts to take over the transactional ID.
    run.add(at(id, 2), "a", false).unwrap();
    assert_eq!(run.begin(None), Err(TransactionError::Ending));
    run.complete();
    assert_eq!(run.begin(Some(at(id, 2))), Err(TransactionError::Fenced));
}

#[test]
fn transactions_time_out_and_ids_expire() {
    let mut run = Run::new();
    let producer = run.begin(None).unwrap();
    run.now_ms += 100_000;
    run.add(producer, "a", false).unwrap();
    run.now_ms += 59_999;
    run.fail_over();
    assert!(run.transactions.tick(run.now_ms).records.is_empty());
    let outcome = run.transactions.tick(run.now_ms + 1);
    run.log.extend(outcome.records);
    assert_eq!(run.complete(), [(at(producer.id, 1), false)]);
    assert_eq!(run.end(producer, true, false), Err(TransactionError::Fenced));
    run.now_ms += 7 * 24 * 3_600_000;
    let outcome = run.transactions.tick(run.now_ms);
    run.log.extend(outcome.records);
    assert_eq!(run.add(at(producer.id, 1), "a", false), Err(TransactionError::OtherProducer));
    run.fail_over();
    assert_eq!(run.transactions.live_bytes(), 0);
    assert_eq!(run.begin(Some(producer)).unwrap().epoch, 0);
}

/// The encoding matches Kafka's schema, field by field.
#[test]
fn records_match_kafkas_encoding() {
    let mut transaction = Transaction::new(Producer::from_wire(1000, 3), 60_000, 9);
    transaction.state = TransactionState::Ongoing;
    transaction.partitions = Partitions::from([("to".into(), BTreeSet::from([7]))]);
    transaction.started_ms = 8;
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let plain =
        "0001 00000000000003e8 0003 0000ea60 01 02 03 746f 02 00000007 00 0000000000000009 0000000000000008";
    let plain = plain.replace(' ', "");
    assert_eq!(hex(&transaction.encode()), format!("{plain}00"));
    transaction.bumps = true;
    assert_eq!(hex(&transaction.encode()), format!("{plain}0102020002"));
    assert_eq!(hex(&stored::encode_key("id")), "000000026964");
}

proptest! {
    /// For any sequence of requests, replaying the log restores the same state, and each commit or abort completes
    /// exactly once.
    #[test]
    fn state_survives_a_failover(steps in proptest::collection::vec((0..6_u8, 0..3_i16, any::<bool>()), 1..60)) {
        let mut run = Run::new();
        let mut producer = run.begin(None).unwrap();
        for (step, back, flag) in steps {
            let some = at(producer.id, producer.epoch.saturating_sub(back).max(0));
            match step {
                0 => producer = run.begin(flag.then_some(some)).unwrap_or(producer),
                1 => _ = run.add(some, "a", flag),
                2 => producer = run.end(some, flag, true).map_or(producer, |(next, _)| next),
                3 => _ = run.end(some, flag, false),
                4 => _ = run.complete(),
                _ => run.fail_over(),
            }
            prop_assert!(run.decided().len() <= 1);
        }
        run.fail_over();
        let bytes = run.log.last().unwrap().value.clone().unwrap_or_default();
        for end in 0..bytes.len() {
            let _ = Transaction::decode(&bytes[..end]);
            for other in [0, 1, 0x7f, 0x80, 0xff] {
                let _ = Transaction::decode(&[&bytes[..end], &[other], &bytes[end + 1..]].concat());
            }
        }
    }
}
