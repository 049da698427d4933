//! The authorization model for what outlasts a request: routes, wills, subscriptions and streams.
//!
//! A user starts an `Effect` with exactly the permissions that it lists, and a message goes through. Then the user loses one of
//! them, or is replaced by another of the same name. The next message must not go through, and must meet its `Fate`.

mod consumers;
mod forwarding;
mod operators;

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{Endpoints, PASSWORD, run_ok};
use crate::{
    amqp, mqtt,
    support::{
        broker::Broker,
        cluster::{Cluster, StopMode},
        http::send,
        ports::free_addresses,
        seed::seed,
        wait::eventually,
    },
};

/// How long a message gets to go through although it must not. A busy machine can hide a fault, but causes no failure.
const QUIET: Duration = Duration::from_millis(1200);
const OPERATOR: &str = "u0";
const PORTS: [&str; 3] = ["http.listen=127.0.0.1:0", "amqp.listen=127.0.0.1:0", "mqtt.listen=127.0.0.1:0"];

struct Effect {
    name: &'static str,
    needs: &'static [&'static str],
    fate: Fate,
    start: fn(&Case) -> Sender,
}

/// Makes a message with this text take the effect's way.
type Sender = Box<dyn FnMut(&Case, &str)>;

/// What becomes of a message after the revocation.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    /// It goes through when the operator takes the route over.
    Waits,
    /// Its publisher gets a nack. Later ones go through when the operator has taken the route over.
    Nacked,
    /// Another consumer gets it from the queue `@-from`.
    StaysQueued,
    Unseen,
}

#[derive(Clone, Copy, Debug)]
enum Revocation {
    Removed(&'static str),
    Denied(&'static str),
    UserReplaced,
}

struct Target {
    endpoints: Endpoints,
    http: String,
    amqp: String,
    mqtt: String,
    /// How long a change of the ACLs gets to reach the other nodes.
    lag: Duration,
    /// Effects start one at a time. On a busy machine, a login would time out behind the password hashes of all others.
    starting: Mutex<()>,
}

impl Target {
    fn at(broker: &Broker, endpoints: Endpoints, lag: Duration) -> Arc<Self> {
        Arc::new(Self {
            lag,
            starting: Mutex::default(),
            endpoints,
            http: broker.http.clone(),
            amqp: broker.amqp.clone(),
            mqtt: broker.mqtt.clone(),
        })
    }
}

fn start() -> (Broker, Arc<Target>) {
    let (broker, endpoints) = super::start(&PORTS);
    let target = Target::at(&broker, endpoints, Duration::ZERO);
    (broker, target)
}

/// A user with resources of its own. In names and commands, `@` stands for the user's name.
#[derive(Clone)]
struct Case {
    target: Arc<Target>,
    user: String,
    /// What the user's consumer has received.
    received: Arc<Mutex<String>>,
}

impl Case {
    fn new(target: &Arc<Target>, user: &str, rights: &[&str]) -> Self {
        let case = Self { target: Arc::clone(target), user: user.to_owned(), received: Arc::default() };
        case.run("user create @");
        case.run("acl create @ create,describe,alter-configs topic:@-* topic:exchange/@-* group:@-*");
        for right in rights.iter() {
            case.run(&format!("acl create @ {right}"));
        }
        case
    }

    fn name(&self, text: &str) -> String {
        text.replace('@', &self.user)
    }

    fn run(&self, line: &str) {
        run_ok(&self.target.endpoints.open, &self.name(line));
    }

    fn authorization(&self, user: &str) -> String {
        format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{PASSWORD}", self.name(user))))
    }

    fn try_http(&self, user: &str, line: &str, body: Value) -> (u16, Value) {
        let body = if body.is_null() { String::new() } else { self.name(&body.to_string()) };
        send(
            &self.target.http,
            &self.name(line),
            &[("Authorization", &self.authorization(user))],
            body.as_bytes(),
        )
    }

    #[track_caller]
    fn http(&self, user: &str, line: &str, body: Value) -> Value {
        let (status, response) = self.try_http(user, line, body);
        assert!(status < 300, "{line}: {status} {response}");
        response
    }

    fn amqp(&self, user: &str) -> amqp::client::Client {
        amqp::client::Client::open_as(&self.target.amqp, &self.name(user), PASSWORD, "/")
            .expect("a connection")
    }

    fn mqtt(&self, user: &str, connect: mqtt::client::Connect<'_>) -> mqtt::client::Client {
        let user = self.name(user);
        mqtt::client::Client::with(
            &self.target.mqtt,
            &mqtt::client::Connect { credentials: Some((&user, PASSWORD)), ..connect },
        )
    }

    fn produce(&self, text: &str) {
        self.http(OPERATOR, "POST /v1/topics/@-from/records", json!([{"value": text}]));
    }

    /// Collects what `next` returns until it fails, which it does at the latest when the broker ends.
    fn consume(&self, mut next: impl FnMut() -> Option<String> + Send + 'static) {
        let received = Arc::clone(&self.received);
        thread::spawn(move || {
            while let Some(text) = next() {
                received.lock().expect("no panic").push_str(&text);
            }
        });
    }

    /// Whether the message has reached the consumer, or the topic `@-to`.
    fn has_passed(&self, text: &str) -> bool {
        let (_, forwarded) = self.try_http(OPERATOR, "GET /v1/topics/@-to/records?offset=start", Value::Null);
        self.received.lock().expect("no panic").contains(text)
            || forwarded["records"].to_string().contains(text)
    }

    fn revoke(&self, revocation: Revocation) {
        match revocation {
            Revocation::Removed(right) => self.run(&format!("acl delete @ {right} --yes")),
            Revocation::Denied(right) => self.run(&format!("acl create @ {right} --deny")),
            Revocation::UserReplaced => {
                for line in ["user delete @ --yes", "user create @"] {
                    self.run(line);
                }
            }
        }
    }
}

fn check(case: &Case, effect: &Effect, revocation: Revocation) {
    thread::sleep(case.target.lag);
    let turn = case.target.starting.lock();
    let mut send = (effect.start)(case);
    drop(turn);
    send(case, "allowed");
    eventually("the first message goes through", || case.has_passed("allowed"));
    case.revoke(revocation);
    thread::sleep(case.target.lag);
    send(case, "revoked");
    thread::sleep(QUIET);
    assert!(!case.has_passed("revoked"), "a message went through after the revocation");
    match effect.fate {
        Fate::Unseen => {}
        Fate::StaysQueued => eventually("another consumer gets the message", || {
            case.http(OPERATOR, "POST /v1/queues/@-from/receive", Value::Null).to_string().contains("revoked")
        }),
        Fate::Waits | Fate::Nacked => {
            let taken = case.http(OPERATOR, "POST /v1/routes/take-over?user=@&suspended=true", Value::Null);
            let cause = match revocation {
                Revocation::Removed(right) | Revocation::Denied(right) => case.name(right),
                Revocation::UserReplaced => "was deleted".to_owned(),
            };
            assert!(taken["routes"][0]["suspended"].to_string().contains(&cause), "{taken}");
            thread::sleep(case.target.lag);
            send(case, "resumed");
            eventually("the route works again", || {
                case.has_passed("resumed") && case.has_passed("revoked") == (effect.fate == Fate::Waits)
            });
        }
    }
}

/// Checks all effects at once. Consecutive rounds take each effect's revocations in turn.
fn check_all(target: &Arc<Target>, effects: &[&[Effect]], round: usize) {
    thread::scope(|scope| {
        for (at, effect) in effects.iter().copied().flatten().enumerate() {
            let of_rights =
                effect.needs.iter().flat_map(|it| [Revocation::Removed(it), Revocation::Denied(it)]);
            let revocations = Vec::from_iter(of_rights.chain([Revocation::UserReplaced]));
            let revocation = revocations[(round + at) % revocations.len()];
            let run = move || {
                check(&Case::new(target, &format!("r{round}e{at}"), effect.needs), effect, revocation)
            };
            let named = thread::Builder::new().name(format!("{}, {revocation:?}", effect.name));
            named.spawn_scoped(scope, run).expect("a thread");
        }
    });
}

/// The number of revocations of an effect that needs three permissions.
const ROUNDS: usize = 7;
const EFFECTS: &[&[Effect]] = &[forwarding::EFFECTS, consumers::EFFECTS];

#[test]
#[ignore = ".ci/run cluster"]
fn each_effect_ends_with_a_permission() {
    let (_broker, target) = start();
    check_all(&target, EFFECTS, seed() as usize % ROUNDS);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn each_effect_ends_with_each_of_its_permissions() {
    let (_broker, target) = start();
    for round in 0..ROUNDS {
        check_all(&target, EFFECTS, round);
    }
}

/// At least one of the two nodes is not the controller, and most queues have their leader on another.
#[test]
#[ignore = ".ci/run long"]
fn routes_and_wills_end_on_every_node() {
    let mut nodes = Cluster::start(&mut Vec::new);
    let open = nodes.bootstrap.clone();
    let secured = free_addresses(3);
    let mut listeners = (0..3).map(|at| format!("PLAINTEXT://{},SASL_PLAINTEXT://{}", open[at], secured[at]));
    for at in 0..3 {
        nodes.end(at, StopMode::Killed);
    }
    nodes.start_all(&mut || {
        let settings = super::settings().into_iter().chain(PORTS.map(str::to_owned));
        settings
            .map(|it| format!("--set={it}"))
            .chain(["--listen".to_owned()])
            .chain(listeners.next())
            .collect()
    });
    run_ok(&open[0], "cluster health --wait");
    for at in 0..2 {
        let endpoints = Endpoints { open: open[at].clone(), secured: secured[at].clone() };
        let target = Target::at(nodes.nodes[at].as_ref().expect("a node"), endpoints, QUIET);
        check_all(&target, &[forwarding::EFFECTS], at);
    }
}
