//! A mirror that follows the source's ACLs, and routes that depend on a user's permissions.

use std::{fs, ops::Deref};

use serde_json::{Value, json};

use super::site::{Node, Site};
use crate::support::{
    http::{each, ok},
    ports::free_addresses,
    toolchain::{self, Printed, run_checked},
    wait::eventually,
};

const PASSWORD: &str = "a-password";

/// A site with an authorizer, on which the tests' own commands may do everything.
pub(super) struct Secured {
    node: Node,
    /// The address of the listener that needs a user.
    sasl: String,
}

impl Deref for Secured {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Secured {
    pub(super) fn start() -> Self {
        let sasl = free_addresses(1).remove(0);
        let settings = [
            "http.listener.name=PLAINTEXT",
            "authorizer.class.name=StandardAuthorizer",
            "super.users=User:ANONYMOUS",
        ];
        Self { node: Node::start_with(None, &format!(",SASL_PLAINTEXT://{sasl}"), &settings), sasl }
    }

    fn add_user(&self, user: &str) {
        run_checked(&mut self.command(&format!("user create {user}")), PASSWORD);
    }

    fn run_as(&self, user: &str, line: &str) -> Printed {
        let login = format!("-X security=SASL_PLAINTEXT -X user={user} -X password={PASSWORD}");
        toolchain::run(&mut Site::at(&self.sasl).command(&format!("{login} {line}")), "")
    }

    #[track_caller]
    fn ok_as(&self, user: &str, line: &str) {
        let ran = self.run_as(user, line);
        assert!(ran.success, "{line}: {}", ran.stderr);
    }

    /// Mirrors `source` as a user with the permissions that the manual lists.
    pub(super) fn follow(&self, source: &Self) {
        source.add_user("mirror");
        source.ok("acl create mirror read,describe-configs topic:*");
        source.ok("acl create mirror describe,describe-configs group:*");
        source.ok("acl create mirror describe cluster");

        let file = self.folder.path().join("source.properties");
        let properties = format!(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\nsasl.username=mirror\nsasl.password={PASSWORD}\n"
        );
        fs::write(&file, properties).expect("a file");
        self.ok(&format!("mirror create m --from {} --source-config {} --acls", source.sasl, file.display()));
    }

    fn acls_of(&self, user: &str) -> usize {
        self.ok("acl list -O csv").lines().filter(|line| line.contains(user)).count()
    }

    #[track_caller]
    fn wait_for_acls(&self, user: &str, count: usize) {
        eventually(&format!("{user} has {count} ACLs"), || self.acls_of(user) == count);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn acls_follow_the_source_until_the_failover_and_those_created_here_stay() {
    let source = Secured::start();
    let target = Secured::start();
    source.ok("topic create orders -p 1");
    for user in ["ann", "bob", "before", "after"] {
        source.ok(&format!("acl create {user} read topic:orders"));
    }
    target.ok("acl create before read topic:orders");
    target.ok("acl create local read topic:orders");
    target.follow(&source);
    target.wait_for_acls("bob", 1);
    target.ok("acl create after read topic:orders");

    for user in ["before", "after", "bob"] {
        source.ok(&format!("acl delete {user} read topic:orders --yes"));
    }
    target.wait_for_acls("bob", 0);
    for user in ["ann", "before", "after", "local"] {
        assert_eq!(target.acls_of(user), 1, "{user}");
    }
    let events = ok(&target.urls[0], "GET /v1/events", Value::Null).to_string();
    assert!(events.contains("deleted the ACL 'allow User:bob read topic:orders'"), "{events}");

    source.ok("acl delete mirror describe cluster --yes");
    target.wait_for_definition_problem("ACLs are not copied: the source's user needs DESCRIBE");
    assert_eq!(target.acls_of("ann"), 1);
    source.ok("acl create mirror describe cluster");
    target.wait_for_definitions();

    target.fail_over();
    source.ok("acl delete ann read topic:orders --yes");
    source.write("orders", "late");
    target.wait_for_topic("orders", |topic| topic["lag"] == 1);
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(target.acls_of("ann"), 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_fence_at_the_source_is_not_copied_and_a_promotion_restores_nothing() {
    let source = Secured::start();
    let target = Secured::start();
    for topic in ["denied", "revoked"] {
        source.ok(&format!("topic create {topic} -p 1"));
    }
    source.ok("acl create ann write topic:denied");
    source.ok("acl create eve write topic:revoked");
    target.follow(&source);
    target.wait_for_acls("eve", 1);
    target.wait_for_copy(&source, "revoked", 1);

    source.ok("acl create * write topic:denied --deny --yes");
    source.ok("acl delete eve write topic:revoked --yes");
    target.wait_for_acls("eve", 0);

    target.ok("mirror promote m");
    assert_eq!(["ann", "eve", "deny"].map(|word| target.acls_of(word)), [1, 0, 0]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_failback_brings_the_acls_of_the_second_site_to_the_first() {
    let first = Secured::start();
    let second = Secured::start();
    first.ok("topic create orders -p 1");
    first.ok("acl create bob write topic:orders");
    first.ok("acl create * write topic:orders --deny --yes");
    second.follow(&first);
    second.wait_for_acls("bob", 1);
    second.ok("mirror promote m");
    second.ok("acl delete bob write topic:orders --yes");
    second.ok("acl create carl write topic:orders");

    let reverse = format!("mirror reverse m --from {}", second.bootstrap());
    assert!(first.run(&format!("{reverse} --dry-run")).stderr.contains("--acls makes them follow"));
    let reversed = first.run(&format!("{reverse} --acls --yes"));
    assert!(
        reversed.stderr.contains("'allow User:bob write topic:orders' is deleted"),
        "{}",
        reversed.stderr
    );
    for (word, count) in [("bob", 0), ("carl", 1), ("deny", 0)] {
        first.wait_for_acls(word, count);
    }
}

#[test]
fn acls_need_an_authorizer_at_both_sites_and_the_permission_to_change_them() {
    let open = Node::start(&[]);
    let secured = Secured::start();
    let rejected = open.run(&format!("mirror create m --from {} --acls", secured.bootstrap()));
    assert!(!rejected.success && rejected.stderr.contains("no authorizer"), "{}", rejected.stderr);

    secured.add_user("ann");
    secured.ok("acl create ann describe cluster");
    let create = format!("mirror create m --from {} --acls", open.bootstrap());
    let denied = secured.run_as("ann", &create);
    assert!(!denied.success && denied.stderr.to_lowercase().contains("authoriz"), "{}", denied.stderr);

    secured.ok(&create);
    secured.wait_for_definition_problem("the source has no authorizer");
    assert_eq!(secured.acls_of("ann"), 1);
    secured.ok("mirror set m acls.enable=false");
    secured.wait_for_definitions();
}

#[test]
#[ignore = ".ci/run long"]
fn routes_and_schedules_act_with_the_permissions_that_their_user_has_here() {
    let source = Secured::start();
    let target = Secured::start();
    source.add_user("ann");
    source.ok("acl create ann all topic:* group:*");
    source.ok_as("ann", "queue create tasks --attempts 1");
    source.ok_as("ann", "job schedule set reports tick @hourly");
    source.write("tasks", "a b");
    target.follow(&source);
    target.wait_for_copy(&source, "tasks", 1);
    target.wait_for_definition_problem("their users do not exist here: create ann");
    let suspended = || target.ok("queue routes --suspended -O csv").contains("tasks.dead");
    assert!(suspended());

    target.add_user("ann");
    target.wait_for_definitions();
    assert!(!suspended());
    let schedule = ok(&target.urls[0], "GET /v1/jobs/reports/schedules/tick", Value::Null);
    assert!(schedule.to_string().contains("User:ann"), "{schedule}");

    // What the source hides stays.
    source.ok("acl create mirror describe-configs group:tasks topic:reports --deny --yes");
    target.wait_for_definition_problem("DESCRIBE_CONFIGS on the group");
    ok(&target.urls[0], "GET /v1/jobs/reports/schedules/tick", Value::Null);

    target.fail_over();
    let received = ok(&target.urls[0], "POST /v1/queues/tasks/receive?wait=20&limit=1", Value::Null);
    let receipts = each(&received["records"], "receipt");
    ok(&target.urls[0], "POST /v1/queues/tasks/reject", json!({"receipts": receipts}));
    eventually("the record is dead-lettered", || target.read("tasks.dead").end > 0);

    target.ok("acl create ann write topic:tasks.dead --deny --yes");
    assert!(suspended());
}
