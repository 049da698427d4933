//! The demo's job queue: sales reports that are submitted by a client and by a schedule, and a worker for them.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use alluvium_api::{named_queues::NewQueue, queues::Receipts, schedules::NewSchedule};
use alluvium_client::failure::Failure;
use alluvium_service::clock::entropy;
use serde_json::{json, value::to_raw_value};

use super::{
    Counters,
    api::{self, Api},
    failover::ticks,
    traffic::CITIES,
};

pub(super) const QUEUE: &str = "sales-reports";
const INTERVAL: Duration = Duration::from_secs(3);
/// One attempt in this many fails, so that the console has retries to show.
const FAILS_EVERY: u64 = 8;

pub(super) async fn run(urls: &[String], counters: &Counters) -> Result<Infallible, Failure> {
    let mut api = Api::new(QUEUE, urls);
    loop {
        let Err(error) = submit_and_work(&mut api, counters).await;
        api.failover.failed(error).await?;
    }
}

async fn submit_and_work(api: &mut Api, counters: &Counters) -> anyhow::Result<Infallible> {
    let queue =
        NewQueue { jobs: Some(true), partitions: Some(1), dead_letters: Some(false), ..NewQueue::default() };
    api.send("PUT", &format!("/v1/queues/{QUEUE}"), &queue).await?;

    let schedule = NewSchedule {
        cron: "*/15 * * * * *".to_owned(),
        time_zone: None,
        payload: Some(to_raw_value(&json!({"city": "all"}).to_string())?),
        priority: None,
    };
    api.send("PUT", &format!("/v1/jobs/{QUEUE}/schedules/all-cities"), &schedule).await?;

    let mut ticks = ticks(INTERVAL);
    loop {
        ticks.tick().await;
        let city = CITIES[entropy() as usize % CITIES.len()];
        api.send("POST", &format!("/v1/jobs/{QUEUE}"), &json!({"city": city})).await?;
        work(api, counters).await?;
        api.failover.succeeded();
    }
}

/// Runs the jobs that are waiting.
async fn work(api: &Api, counters: &Counters) -> anyhow::Result<()> {
    let response =
        api.send("POST", &format!("/v1/queues/{QUEUE}/receive?limit=10&wait=1"), &json!({})).await?;

    for job in api::deliveries(response) {
        let attempt = counters.reports.load(Ordering::Relaxed) + 1;
        let mut body = Receipts { receipts: vec![job.receipt], ..Receipts::default() };
        let verb = if attempt.is_multiple_of(FAILS_EVERY) {
            body.reason = Some("the sales database is busy".to_owned());
            "release"
        } else {
            body.result = Some(to_raw_value(&format!("report-{attempt}.pdf"))?);
            "ack"
        };

        api.send("POST", &format!("/v1/queues/{QUEUE}/{verb}"), &body).await?;
        counters.reports.store(attempt, Ordering::Relaxed);
    }
    Ok(())
}
