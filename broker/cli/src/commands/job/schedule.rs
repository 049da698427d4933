//! `alluvium job schedule`: the cron schedules of a job queue.

use alluvium_client::failure::Exit;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use super::time;
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        error::CommandError,
        output::{Column, Report},
    },
};

#[derive(Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Create or replace a schedule; each tick submits the job NAME@TIME
    Set {
        /// The job queue
        queue: String,
        /// The schedule's name
        name: String,
        /// [SECOND] MINUTE HOUR DAY MONTH WEEKDAY in quotes, such as '30 2 * * MON-FRI', or @hourly, @daily, ..
        cron: String,
        /// The input of each job
        payload: Option<String>,
        /// An IANA name, such as Europe/Berlin
        #[arg(long, value_name = "ZONE", default_value = "UTC")]
        time_zone: String,
        /// From 0 to 255; higher priorities run first
        #[arg(long, value_name = "N")]
        priority: Option<u8>,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// List the schedules of a queue with their next ticks
    List {
        /// The job queue
        queue: String,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Delete a schedule; the jobs that it has submitted stay
    Delete {
        /// The job queue
        queue: String,
        /// The schedule's name
        name: String,
        #[command(flatten)]
        urls: UrlArgs,
    },
}

impl ScheduleCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Set { .. } => "job schedule set",
            Self::List { .. } => "job schedule list",
            Self::Delete { .. } => "job schedule delete",
        }
    }
}

pub(super) async fn run(context: &Context, command: ScheduleCommand) -> Result<Exit, CommandError> {
    use ScheduleCommand::{Delete, List, Set};
    let (Set { queue, urls, .. } | List { queue, urls } | Delete { queue, urls, .. }) = &command;
    let (api, all) = (Api::connect(context, urls).await?, format!("jobs/{}/schedules", encoded(queue)));
    let one = |method, name| Request::new(method, format!("{all}/{}", encoded(name)));
    let schedules = match &command {
        Set { name, cron, payload, time_zone, priority, .. } => {
            let body =
                json!({"cron": cron, "time_zone": time_zone, "payload": payload, "priority": priority});
            let schedule =
                super::call_creating(&api, queue, name, one(Method::PUT, name).body(body.to_string()))
                    .await?;
            if let Some(warning) = schedule["warning"].as_str() {
                context.terminal.warn(warning);
            }
            vec![schedule]
        }
        List { .. } => {
            let listed = api.call(queue, Request::new(Method::GET, all.clone())).await?;
            listed["schedules"].as_array().cloned().unwrap_or_default()
        }
        Delete { name, .. } => {
            api.call(name, one(Method::DELETE, name)).await?;
            let mut report = Report::new(
                command.name(),
                &[Column::left("NAME", "name"), Column::left("RESULT", "result")],
            );
            report.row(json!({"name": name, "result": "deleted"}));
            return report.print(&context.terminal);
        }
    };
    let columns = [
        Column::left("NAME", "name"),
        Column::left("CRON", "cron"),
        Column::left("TIME-ZONE", "time_zone").in_csv("time_zone"),
        Column::left("NEXT", "next"),
        Column::left("CREATOR", "creator").wide(),
        Column::left("PAYLOAD", "payload"),
    ];
    let mut report = Report::new(command.name(), &columns);
    for mut schedule in schedules {
        schedule["next"] = time(&schedule["next_at"]);
        report.row(schedule);
    }
    report.print(&context.terminal)
}
