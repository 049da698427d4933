//! `alluvium job schedule`: the cron schedules of a job queue.

use alluvium_api::{
    raw_json::raw_json,
    schedules::{NewSchedule, Schedule, Schedules},
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::Exit;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use super::{format_time, submit::call_creating};

const COLUMNS: [Column; 6] = [
    Column::left("NAME", "name"),
    Column::left("CRON", "cron"),
    Column::left("TIME-ZONE", "time_zone").in_csv("time_zone"),
    Column::left("NEXT", "next"),
    Column::left("CREATOR", "creator").wide(),
    Column::left("PAYLOAD", "payload"),
];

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
    let title = command.name();
    let report = match command {
        ScheduleCommand::Set { queue, name, cron, payload, time_zone, priority, urls } => {
            let api = Api::connect(context, &urls).await?;
            let body =
                NewSchedule { cron, time_zone: Some(time_zone), payload: payload.map(raw_json), priority };
            let request =
                Request::new(Method::PUT, schedule_path(&queue, &name)).body(json!(body).to_string());

            let schedule: Schedule = call_creating(&api, &queue, &name, request).await?;
            if let Some(warning) = &schedule.warning {
                context.terminal.warn(warning);
            }
            schedules_report(title, &[schedule])
        }
        ScheduleCommand::List { queue, urls } => {
            let api = Api::connect(context, &urls).await?;
            let request = Request::new(Method::GET, format!("jobs/{}/schedules", encoded(&queue)));

            let listed: Schedules = api.call_for(&queue, request).await?;
            schedules_report(title, &listed.schedules)
        }
        ScheduleCommand::Delete { queue, name, urls } => {
            let api = Api::connect(context, &urls).await?;
            api.call(&name, Request::new(Method::DELETE, schedule_path(&queue, &name))).await?;

            let mut report =
                Report::new(title, &[Column::left("NAME", "name"), Column::left("RESULT", "result")]);
            report.row(json!({"name": name, "result": "deleted"}));
            report
        }
    };
    report.print(&context.terminal)
}

fn schedule_path(queue: &str, name: &str) -> String {
    format!("jobs/{}/schedules/{}", encoded(queue), encoded(name))
}

fn schedules_report(title: &'static str, schedules: &[Schedule]) -> Report {
    let mut report = Report::new(title, &COLUMNS);
    for schedule in schedules {
        let mut row = json!(schedule);
        row["next"] = schedule.next_at.map(format_time).into();
        report.row(row);
    }
    report
}
