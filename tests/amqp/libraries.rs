//! RabbitMQ's client libraries and Celery, unchanged, on three nodes.

use std::process::Command;

use super::cluster;
use crate::support::toolchain::{self, run_checked};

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
