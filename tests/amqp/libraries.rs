//! RabbitMQ's client libraries and Celery, unchanged, on three nodes.

use std::process::Command;

use super::{cluster, start};
use crate::support::toolchain::{self, run_checked};

#[test]
#[ignore = ".ci/run interop"]
fn the_example_of_the_manual_works() {
    let broker = start();
    let script = include_str!("../../broker/AMQP.md")
        .split("```python\n")
        .nth(1)
        .and_then(|it| it.split("```").next());
    let script = script.expect("an example").replace("amqp://127.0.0.1:5672", &broker.amqp);
    assert_eq!(
        run_checked(Command::new(toolchain::pika()).args(["-c", &script]), "").stdout,
        "order.paid: order 1042\n"
    );
}

#[test]
#[ignore = ".ci/run interop"]
fn pika_and_celery_work_through_any_node() {
    let (_nodes, urls) = cluster::start();
    for (python, script) in
        [(toolchain::pika(), "amqp_patterns.py"), (toolchain::celery(), "celery_tasks.py")]
    {
        run_checked(
            Command::new(python).arg("-B").arg(toolchain::sources().join("python").join(script)).args(&urls),
            "",
        );
    }
}
