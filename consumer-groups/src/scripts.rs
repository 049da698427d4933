//! Runs the test scripts in `scripts/`. A line that starts with `> ` is a command, and the lines below it are its
//! expected output. `ALLUVIUM_UPDATE_SCRIPTS=1` regenerates the files; review the diff before committing.
//!
//! ```text
//! > join a              member a joins (v4+: gets its ID, then rejoins automatically); options below
//! > sync a a=x b=y      the leader sends the assignment; followers send none
//! > heartbeat a         option: generation=N
//! > leave a             by member ID, or instance=I
//! > commit a topic 0 7  topic, partition, offset; `commit - ...` for a standalone consumer;
//!                       option: generation=N
//! > forget topic 0      deletes the partition's offset
//! > fetch | list | delete
//! > describe            option: metadata, to include member metadata
//! > reload              drops the coordinator and replays its stored records
//! > wait 500            advances time by 500 ms, firing every deadline on the way
//! > set 500             makes the clock jump forward by 500 ms
//! > doubt 500           tells the coordinator that the clock may be 500 ms ahead
//! join options: instance=I protocols=p1,p2 session=MS rebalance=MS metadata=TEXT member=NAME
//!               old (v3 or earlier) reads=TOPIC type=PROTOCOL_TYPE fill=BYTES (metadata size)
//!               once (do not rejoin with the assigned ID)
//! ```
//! The output shows members by their name in the script. If `a` rejoins with a new ID, it appears as `a'`.

use std::{collections::HashMap, fmt::Write as _, sync::Arc};

use bytes::Bytes;
use uuid::Uuid;

use crate::{
    Coordinator, GroupConfig, GroupError, Key, Outcome, Record, Request, Response, Token,
    request::{
        Heartbeat, JoinGroup, LeaveGroup, LeavingMember, ListGroups, OffsetCommit, OffsetDelete, OffsetFetch,
        PartitionCommit, SyncGroup,
    },
};

/// The state of one script run: coordinator, clients and output.
struct Script {
    coordinator: Coordinator,
    now_ms: i64,
    requests: u64,
    /// All records appended so far.
    stored: Vec<Record>,
    /// The sender's name and the request, by token.
    requested: HashMap<Token, (String, Request)>,
    /// Member ID and generation, by the member's name in the script.
    members: HashMap<String, (Arc<str>, i32)>,
    /// Every member ID issued, with its name in the output.
    names: Vec<(Arc<str>, String)>,
    /// The current command's `once` option: do not rejoin after MEMBER_ID_REQUIRED.
    once: bool,
    /// Whether the current `describe` command prints member metadata.
    with_metadata: bool,
    out: String,
}

fn empty() -> Coordinator {
    Coordinator::new(GroupConfig {
        initial_rebalance_delay_ms: 3_000,
        max_size: 4,
        max_record_bytes: 2_000,
        ..GroupConfig::default()
    })
}

/// Encodes a consumer protocol subscription to one topic.
fn subscription(topic: &str) -> Bytes {
    let length = (topic.len() as u16).to_be_bytes();
    let parts: [&[u8]; 5] = [&[0; 2], &[0, 0, 0, 1], &length, topic.as_bytes(), &[0xff; 4]];
    parts.concat().into()
}

impl Script {
    fn new() -> Self {
        Self {
            coordinator: empty(),
            now_ms: 0,
            requests: 0,
            stored: Vec::new(),
            requested: HashMap::new(),
            members: HashMap::new(),
            names: Vec::new(),
            once: false,
            with_metadata: false,
            out: String::new(),
        }
    }

    fn run(text: &str) -> String {
        let mut script = Self::new();
        for line in text.lines() {
            if let Some(command) = line.strip_prefix("> ") {
                writeln!(script.out, "> {command}").expect("a string takes everything");
                script.command(command);
                script.coordinator.check_invariants();
            } else if line.is_empty() || line.starts_with('#') {
                writeln!(script.out, "{line}").expect("a string takes everything");
            }
        }
        script.out
    }

    fn command(&mut self, command: &str) {
        let words: Vec<&str> = command.split_whitespace().collect();
        let option = |name: &str| words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        let who = words.get(1).copied().unwrap_or("-");
        let (member_id, generation) = self.members.get(who).cloned().unwrap_or_else(|| ("".into(), -1));
        let generation = option("generation").map_or(generation, |text| text.parse().expect("a generation"));
        let number = |text: &str| text.parse::<i64>().expect("a number");
        let group_id: Arc<str> = "group".into();
        let instance_id: Option<Arc<str>> = option("instance").map(Into::into);
        let request = match words[0] {
            "join" => {
                let protocols = option("protocols").unwrap_or("range").split(',');
                let metadata = match (option("fill"), option("reads")) {
                    (Some(bytes), _) => Bytes::from(vec![b'm'; number(bytes) as usize]),
                    (None, Some(topic)) => subscription(topic),
                    (None, None) => Bytes::from(option("metadata").unwrap_or("m").to_owned()),
                };
                let member_id = match option("member") {
                    Some(other) => self.members.get(other).map_or_else(|| other.into(), |(id, _)| id.clone()),
                    None => member_id,
                };
                Request::JoinGroup(JoinGroup {
                    group_id,
                    member_id,
                    instance_id,
                    client_id: who.into(),
                    client_host: "/127.0.0.1".into(),
                    session_timeout_ms: option("session").map_or(10_000, number) as i32,
                    rebalance_timeout_ms: option("rebalance").map_or(20_000, number) as i32,
                    protocol_type: option("type").unwrap_or("consumer").into(),
                    protocols: protocols.map(|name| (name.into(), metadata.clone())).collect(),
                    requires_known_member_id: !words.contains(&"old"),
                    supports_skip_assignment: !words.contains(&"old"),
                    reason: None,
                })
            }
            "sync" => {
                let plans = words[2..].iter().filter_map(|word| word.split_once('='));
                let assignments = plans.filter(|(name, _)| *name != "generation").map(|(name, plan)| {
                    let id = self.members.get(name).map_or_else(|| name.into(), |(id, _)| id.clone());
                    (id, Bytes::from(plan.to_owned()))
                });
                Request::SyncGroup(SyncGroup {
                    group_id,
                    member_id,
                    instance_id: None,
                    generation,
                    protocol_type: None,
                    protocol: None,
                    assignments: assignments.collect(),
                })
            }
            "heartbeat" => Request::Heartbeat(Heartbeat { group_id, member_id, instance_id, generation }),
            "leave" => {
                let member_id = if instance_id.is_some() { "".into() } else { member_id };
                let members = vec![LeavingMember { member_id, instance_id, reason: None }];
                Request::LeaveGroup(LeaveGroup { group_id, members })
            }
            "commit" => Request::OffsetCommit(OffsetCommit {
                group_id,
                member_id,
                instance_id,
                generation,
                supports_group_not_found: true,
                retention_ms: None,
                offsets: vec![PartitionCommit {
                    topic: words[2].into(),
                    topic_id: Uuid::from_u128(1),
                    partition: number(words[3]) as i32,
                    offset: number(words[4]),
                    leader_epoch: -1,
                    metadata: "".into(),
                }],
            }),
            "forget" => Request::OffsetDelete(OffsetDelete {
                group_id,
                offsets: vec![(words[1].into(), number(words[2]) as i32)],
            }),
            "fetch" => Request::OffsetFetch(OffsetFetch { group_id, topics: None, report_unstable: false }),
            "describe" => Request::DescribeGroup(group_id),
            "list" => Request::ListGroups(ListGroups::default()),
            "delete" => Request::DeleteGroup(group_id),
            "wait" => return self.wait(number(words[1])),
            "set" => {
                self.now_ms += number(words[1]);
                return self.coordinator.on_clock_jump(number(words[1]));
            }
            "doubt" => return self.coordinator.delay_expiry(number(words[1])),
            "reload" => return self.reload(),
            other => panic!("there is no command '{other}'"),
        };
        self.once = words.contains(&"once");
        self.with_metadata = words.contains(&"metadata");
        self.send_request(who, request);
    }

    fn reload(&mut self) {
        self.coordinator = empty();
        for record in &self.stored {
            self.coordinator.replay(&record.key, record.value.as_deref()).expect("a record of ours");
        }
        let outcome = self.coordinator.loaded(self.now_ms);
        self.show(outcome);
    }

    fn send_request(&mut self, who: &str, request: Request) {
        self.requests += 1;
        let token = Token(self.requests);
        self.requested.insert(token, (who.to_owned(), request.clone()));
        let outcome = self.coordinator.handle(request, token, u128::from(self.requests), self.now_ms);
        self.show(outcome);
    }

    fn wait(&mut self, ms: i64) {
        let until = self.now_ms + ms;
        while let Some(due) = self.coordinator.next_deadline().filter(|due| *due <= until) {
            self.now_ms = self.now_ms.max(due);
            let outcome = self.coordinator.tick(self.now_ms);
            self.show(outcome);
        }
        self.now_ms = until;
    }

    fn name(&self, id: &str) -> String {
        let found = self.names.iter().find(|(known, _)| **known == *id);
        // A member ID gets its name in the script when it first appears in a response. Until then, show the ID's
        // prefix, which is the client ID or instance ID.
        let beginning = || id.split_once("-00000000").map_or(id, |(name, _)| name).to_owned();
        found.map_or_else(beginning, |(_, name)| name.clone())
    }

    /// Records the current member ID and generation of the script member `who`.
    fn learn(&mut self, who: &str, id: &Arc<str>, generation: i32) {
        if !self.names.iter().any(|(known, _)| known == id) {
            let earlier = self.names.iter().filter(|(_, name)| name.trim_end_matches('\'') == who).count();
            self.names.push((id.clone(), format!("{who}{}", "'".repeat(earlier))));
        }
        self.members.insert(who.to_owned(), (id.clone(), generation));
    }

    fn line(&mut self, text: &str) {
        writeln!(self.out, "{:>6} {text}", self.now_ms).expect("a string takes everything");
    }

    fn show(&mut self, outcome: Outcome) {
        let mut again = Vec::new();
        self.stored.extend(outcome.records.iter().cloned());
        for record in outcome.records {
            let gone = if record.value.is_none() { " gone" } else { "" };
            let text = match Key::decode(&record.key).expect("a key of ours") {
                Key::Group { .. } => format!("append group{gone}"),
                Key::Offset { topic, partition, .. } => format!("append offset of {topic}-{partition}{gone}"),
                other => panic!("{other:?} is no key of ours"),
            };
            self.line(&text);
        }
        for (token, response) in outcome.replies {
            let (who, request) = self.requested.remove(&token).expect("every request is answered once");
            let text = match response {
                Response::JoinGroup(Err(GroupError::MemberIdRequired { member_id })) => {
                    self.learn(&who, &member_id, -1);
                    if let Request::JoinGroup(join) = request
                        && !self.once
                    {
                        again.push((who.clone(), Request::JoinGroup(JoinGroup { member_id, ..join })));
                    }
                    format!("{who} is told its id")
                }
                Response::JoinGroup(Ok(joined)) => {
                    self.learn(&who, &joined.member_id, joined.generation);
                    let members: Vec<String> =
                        joined.members.iter().map(|member| self.name(&member.member_id)).collect();
                    let members = if members.is_empty() {
                        String::new()
                    } else {
                        format!(" members {}", members.join(" "))
                    };
                    let skip = if joined.skip_assignment { " (does not assign)" } else { "" };
                    let name = self.name(&joined.member_id);
                    let (protocol, leader) = (joined.protocol.unwrap_or_default(), self.name(&joined.leader));
                    format!(
                        "{name} joined generation {} by {protocol}, led by {leader}{skip}{members}",
                        joined.generation
                    )
                }
                Response::SyncGroup(Ok(synced)) => {
                    format!("{who} synced '{}'", String::from_utf8_lossy(&synced.assignment))
                }
                Response::Heartbeat(Ok(())) => format!("{who} lives"),
                Response::LeaveGroup(Ok(results)) => match &results[0] {
                    Ok(()) => format!("{who} left"),
                    Err(error) => format!("{who}: {error}"),
                },
                Response::OffsetCommit(Ok(results)) => match &results[0] {
                    Ok(()) => format!("{who} committed"),
                    Err(error) => format!("{who}: {error}"),
                },
                Response::OffsetFetch(offsets, _) => {
                    let stored = offsets.iter().flat_map(|(topic, partitions)| {
                        partitions
                            .iter()
                            .map(move |(partition, stored)| format!(" {topic}-{partition}={}", stored.offset))
                    });
                    format!("stored{}", stored.collect::<String>())
                }
                Response::DescribeGroup(Some(group)) => {
                    let members = group.members.iter().map(|member| {
                        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
                        let metadata = if self.with_metadata {
                            format!("({})", text(&member.metadata))
                        } else {
                            String::new()
                        };
                        format!(" {}{metadata}='{}'", self.name(&member.member_id), text(&member.assignment))
                    });
                    format!(
                        "{} generation {} {}{}",
                        group.state,
                        group.generation,
                        group.protocol,
                        members.collect::<String>()
                    )
                }
                Response::DescribeGroup(None) => "no such group".to_owned(),
                Response::ListGroups(groups) => {
                    let listed = groups.iter().map(|group| format!(" {} {}", group.group_id, group.state));
                    format!("groups:{}", listed.collect::<String>())
                }
                Response::DeleteGroup(Ok(())) => "deleted".to_owned(),
                Response::OffsetDelete(Ok(results)) => match &results[0] {
                    Ok(()) => "forgotten".to_owned(),
                    Err(error) => error.to_string(),
                },
                Response::JoinGroup(Err(error))
                | Response::SyncGroup(Err(error))
                | Response::Heartbeat(Err(error))
                | Response::LeaveGroup(Err(error))
                | Response::OffsetCommit(Err(error))
                | Response::OffsetDelete(Err(error))
                | Response::DeleteGroup(Err(error)) => format!("{who}: {error}"),
            };
            self.line(&text);
        }
        for (who, request) in again {
            self.send_request(&who, request);
        }
    }
}

/// Runs all scripts, which cover every group state transition.
#[test]
fn scripts_produce_the_expected_output() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/scripts");
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .expect("the scripts")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    files.sort();
    assert!(files.len() >= 6, "{files:?}");
    let update = std::env::var("ALLUVIUM_UPDATE_SCRIPTS").is_ok_and(|value| value == "1");
    for file in files {
        let expected = std::fs::read_to_string(&file).expect("a script");
        let found = Script::run(&expected);
        if update {
            std::fs::write(&file, &found).expect("writing the script");
        } else {
            assert!(found == expected, "the output of {} changed:\n{found}", file.display());
        }
    }
}
