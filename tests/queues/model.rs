//! Applies random operations to one queue through every protocol, and compares the queue with a model after each.
//!
//! The queue is created as each kind in turn, under one name, so whatever a deletion leaves behind shows in the next one.
//! Operations run one at a time, which makes the order of deliveries exact.

mod administration;
mod clients;
mod kafka;
mod views;

use std::collections::VecDeque;

use crate::{
    crash::random::Random,
    support::{
        broker::Broker,
        cluster::{Cluster, StopMode},
        seed::seed,
    },
};

/// The attempts with which each queue is created.
const DECLARED_ATTEMPTS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Share,
    Named,
    Jobs,
    Amqp,
    Sqs,
    /// An AMQP queue on MQTT's topic, which outlives it.
    Mqtt,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Kafka,
    Http,
    Grpc,
    Amqp,
    Sqs,
    Mqtt,
}

/// The numbers are Kafka's acknowledge types.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    Accept = 1,
    Release = 2,
    Reject = 3,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Send(Protocol),
    Take(Protocol),
    Abort,
    Configure,
    Purge,
    Redrive,
    BreakPolicy,
    Restart,
}

#[derive(Debug, Default)]
struct Model {
    /// Each message, and how often it was delivered.
    ready: VecDeque<(String, u64)>,
    held: Option<(String, u64)>,
    /// The dead letters that have not been redriven.
    dead: Vec<String>,
    dead_lettered: usize,
    /// What an operator has set.
    attempts: Option<u64>,
    has_ttl: bool,
}

impl Model {
    fn attempts(&self) -> u64 {
        self.attempts.unwrap_or(DECLARED_ATTEMPTS)
    }

    fn take(&mut self) -> (String, u64) {
        let (body, deliveries) = self.ready.pop_front().expect("a message");
        self.held.insert((body, deliveries + 1)).clone()
    }

    fn settle(&mut self, verdict: Verdict) {
        let (body, deliveries) = self.held.take().expect("a delivery");
        match verdict {
            Verdict::Accept => {}
            Verdict::Release if deliveries < self.attempts() => self.ready.push_front((body, deliveries)),
            Verdict::Release | Verdict::Reject => {
                self.dead.push(body);
                self.dead_lettered += 1;
            }
        }
    }
}

enum Target {
    Cluster(Box<Cluster>),
    /// The URL of a broker of which only AMQP is used.
    Amqp(String),
}

struct Run {
    target: Target,
    random: Random,
    /// The node that the current step uses.
    at: usize,
    kind: Kind,
    model: Model,
    sent: usize,
}

fn settings() -> Vec<String> {
    let listeners = ["http", "amqp", "mqtt"].map(|it| format!("--set={it}.listen=127.0.0.1:0"));
    super::SETTINGS
        .iter()
        .chain(&["replica.moves.enable=false"])
        .map(|it| format!("--set={it}"))
        .chain(listeners)
        .collect()
}

impl Run {
    fn new(target: Target, seed: u64) -> Self {
        Self { target, random: Random::new(seed), at: 0, kind: Kind::Amqp, model: Model::default(), sent: 0 }
    }

    fn is_amqp_only(&self) -> bool {
        matches!(self.target, Target::Amqp(_))
    }

    fn node(&self) -> &Broker {
        let Target::Cluster(cluster) = &self.target else { panic!("only AMQP is available") };
        cluster.nodes[self.at % cluster.nodes.len()].as_ref().expect("a running node")
    }

    fn name(&self) -> &'static str {
        if self.kind == Kind::Mqtt { "mqtt" } else { "model" }
    }

    fn protocols(&self) -> &'static [Protocol] {
        use Protocol::{Amqp, Grpc, Http, Kafka, Mqtt, Sqs};
        match self.kind {
            _ if self.is_amqp_only() => &[Amqp; 5],
            Kind::Share | Kind::Jobs => &[Http, Kafka, Grpc],
            Kind::Named | Kind::Amqp | Kind::Sqs => &[Http, Kafka, Grpc, Amqp, Sqs],
            Kind::Mqtt => &[Mqtt, Http, Kafka, Grpc, Amqp, Sqs],
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    /// Each step that this kind of queue allows.
    fn steps(&self) -> Vec<Step> {
        let protocols = self.protocols().iter().copied();
        let mut steps = vec![Step::Purge];
        steps.extend(protocols.clone().map(Step::Send));
        // An MQTT subscription is a queue of its own.
        steps.extend(protocols.filter(|it| *it != Protocol::Mqtt).map(Step::Take));
        if !self.is_amqp_only() {
            steps.extend([Step::Configure, Step::Redrive, Step::BreakPolicy]);
            // A topic with a key index accepts no transactions.
            steps.extend((!matches!(self.kind, Kind::Jobs | Kind::Mqtt)).then_some(Step::Abort));
        }
        steps
    }

    /// Creates the queue, applies each step `repeats` times in a random order, and deletes the queue.
    fn exercise(&mut self, kind: Kind, repeats: usize, restarts: bool) {
        println!("create {kind:?}");
        self.kind = kind;
        self.model = Model::default();
        self.create();
        if let Target::Cluster(cluster) = &self.target {
            kafka::wait_for_preferred_leaders(&cluster.bootstrap);
        }
        self.check();
        let mut steps = self.steps().repeat(repeats);
        steps.extend(restarts.then_some(Step::Restart));
        while !steps.is_empty() {
            let next = self.below(steps.len());
            self.at = self.below(3);
            self.apply(steps.swap_remove(next));
        }
        while !self.model.ready.is_empty() {
            self.take(self.protocols()[1], Verdict::Accept);
        }
        self.check_end();
        // The next queue must not inherit this message.
        self.send(self.protocols()[0]);
        self.delete();
    }

    fn apply(&mut self, step: Step) {
        println!("{step:?} at {}: {:?}", self.at, self.model);
        match step {
            Step::Send(protocol) => self.send(protocol),
            Step::Take(protocol) => {
                // SQS cannot reject a message.
                let choice = self.below(if protocol == Protocol::Sqs { 3 } else { 4 });
                self.take(
                    protocol,
                    [Verdict::Accept, Verdict::Release, Verdict::Release, Verdict::Reject][choice],
                );
            }
            Step::Abort => {
                if self.kind != Kind::Share {
                    let second = [Protocol::Amqp, Protocol::Sqs][self.below(2)];
                    self.declare(second);
                }
                kafka::abort(&self.node().bootstrap, self.name());
            }
            Step::Configure => self.configure(),
            Step::Purge => self.purge(),
            Step::Redrive => self.redrive(),
            Step::BreakPolicy => self.try_to_break_policy(),
            Step::Restart => self.restart(),
        }
        self.check();
        if matches!(step, Step::Configure | Step::Restart) {
            self.check_commands();
        }
    }

    fn send(&mut self, protocol: Protocol) {
        self.sent += 1;
        let body = format!("m{}", self.sent);
        self.publish(protocol, &body);
        self.model.ready.push_back((body, 0));
    }

    fn take(&mut self, protocol: Protocol, verdict: Verdict) {
        if self.model.ready.is_empty() {
            self.send(self.protocols()[0]);
        }
        let (body, deliveries) = self.model.take();
        println!("  {verdict:?} {body} by {protocol:?}");
        let delivery = self.receive(protocol);
        let count = if protocol == Protocol::Amqp { deliveries.min(2) } else { deliveries };
        assert_eq!((delivery.body, delivery.count), (body, count));
        self.check();
        if self.below(12) == 0 {
            self.purge();
        }
        (delivery.settle)(verdict);
        self.model.settle(verdict);
    }

    fn restart(&mut self) {
        // A dead letter is written again after a kill unless the queue's progress is stored, as it is after this.
        self.take(Protocol::Http, Verdict::Accept);
        self.send(Protocol::Http);
        let Target::Cluster(cluster) = &mut self.target else { panic!("only AMQP is available") };
        let at = self.at % cluster.nodes.len();
        cluster.end(at, StopMode::Killed);
        cluster.start_all(&mut settings);
        kafka::wait_for_preferred_leaders(&cluster.bootstrap);
    }
}

/// Restarts a node under the first `restarts` kinds.
fn check_every_kind(cluster: Cluster, seed: u64, repeats: usize, restarts: usize) {
    let mut run = Run::new(Target::Cluster(Box::new(cluster)), seed);
    let mut kinds = vec![Kind::Share, Kind::Named, Kind::Jobs, Kind::Amqp, Kind::Sqs, Kind::Mqtt];
    for round in 0..kinds.len() {
        let next = run.below(kinds.len());
        run.exercise(kinds.swap_remove(next), repeats, round < restarts);
    }
}

/// The part that RabbitMQ must pass too.
pub(crate) fn check_over_amqp(url: &str, seed: u64) {
    println!("over {url}");
    let mut run = Run::new(Target::Amqp(url.to_owned()), seed);
    for _ in 0..2 {
        run.exercise(Kind::Amqp, 5, false);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_follows_the_model_through_every_protocol() {
    check_every_kind(Cluster::alone(&mut settings), seed(), 1, 1);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_queue_follows_the_model_on_three_nodes() {
    let mut seeds = Random::new(seed());
    for _ in 0..3 {
        check_every_kind(Cluster::start(&mut settings), seeds.next(), 3, 2);
    }
}
