//! The flag `--uncommitted`, and the warning that goes with it.
//!
//! After a pause, including that of `group seek --live`, a partition without a committed offset would start where
//! `auto.offset.reset` says, which can skip records. The user therefore has to choose its start or its end.

use std::collections::BTreeMap;

use alluvium_api::pauses;
use alluvium_cli_terminal::{notice::warn, output::count_of};
use alluvium_client::{Client, TopicPartition, failure::Failure};
use clap::{Args, ValueEnum};
use serde::Serialize;

/// The number of partitions that a warning names.
const MAX_NAMED: usize = 5;

#[derive(Clone, Copy, PartialEq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Place {
    Start,
    End,
}

impl From<Place> for pauses::Uncommitted {
    fn from(place: Place) -> Self {
        match place {
            Place::Start => Self::Start,
            Place::End => Self::End,
        }
    }
}

// The flag of the commands that pause a consumer group.
#[derive(Args)]
pub(crate) struct UncommittedArgs {
    /// Where running consumers continue in partitions that have records but no committed offset: start skips nothing, and
    /// end skips what they have not read yet
    #[arg(long = "uncommitted", value_name = "PLACE")]
    pub(crate) place: Option<Place>,
}

/// The partitions that a member owns and has not committed, with their numbers of records. Empty ones are left out.
pub(crate) struct Uncommitted(BTreeMap<TopicPartition, usize>);

impl Uncommitted {
    pub(crate) async fn find(client: &Client, group: &str) -> Result<Self, Failure> {
        let details = super::known(client, group).await?;
        let mut partitions: Vec<_> = details.partitions().into_iter().collect();
        partitions.retain(|partition| !details.committed.contains_key(partition));

        let mut records = BTreeMap::new();
        for (partition, (start, end)) in client.watermarks(&partitions).await? {
            if start < end {
                records.insert(partition, (end - start) as usize);
            }
        }
        Ok(Self(records))
    }

    /// Warns of the records that `place` skips or repeats, or that the flag is needed.
    pub(crate) fn warn(&self, group: &str, place: Option<Place>) {
        if self.0.is_empty() {
            return;
        }

        let named: Vec<String> = self.0.keys().take(MAX_NAMED).map(TopicPartition::to_string).collect();
        let more = if self.0.len() > MAX_NAMED { ", .." } else { "" };
        let records = count_of(self.0.values().sum(), "record");
        let effect = match place {
            Some(Place::End) => format!("it skips what it has not read of their {records}"),
            Some(Place::Start) => format!("it reads their {records} from the start"),
            None => "until it has, a live seek needs --uncommitted".to_owned(),
        };
        warn(format!("group '{group}' has not committed in {}{more}: {effect}", named.join(", ")));
    }
}
