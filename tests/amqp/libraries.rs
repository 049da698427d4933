//! RabbitMQ's client libraries and Celery, unchanged, on three nodes.

use std::process::Command;

use super::cluster;
use crate::support::{
    broker::program,
    toolchain::{self, run_checked},
};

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

#[test]
#[ignore = ".ci/run interop"]
fn pika_and_celery_get_nothing_from_a_paused_queue() {
    let script = toolchain::sources().join("python/paused_queue.py");
    for (python, client) in [(toolchain::pika(), "pika"), (toolchain::celery(), "celery")] {
        let (nodes, urls) = cluster::start();
        let mut command = Command::new(python);
        command.arg("-B").arg(&script).args([client, &urls[1]]).arg(program()).arg(nodes.cluster.brokers());
        run_checked(&mut command, "");
    }
}
