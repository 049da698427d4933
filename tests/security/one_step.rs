//! `alluvium server --secure`: the first administrator, and the reports of configurations that lock everybody out.

mod every_command;

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use super::{PASSWORD, fails, run, run_ok};
use crate::support::{
    broker::{Broker, program, without_test_variables},
    cluster::{Cluster, StopMode},
    home::Home,
    http::send,
    ports::free_addresses,
    toolchain::{self, Printed},
    wait::eventually,
};

const SHOWN: &str = "which is shown only this once: ";
const SMALL_WAL: &str = "--set=wal.file.bytes=4194304";

fn generated_password(log: &str) -> Option<String> {
    let (_, rest) = log.split_once(SHOWN)?;
    rest.lines().next().map(str::to_owned)
}

fn as_admin(password: &str) -> String {
    format!("-X user=admin -X password={password}")
}

fn accepts(broker: &Broker, password: &str) -> bool {
    run(&broker.bootstrap, &format!("user list {}", as_admin(password)), "").success
}

fn check_config(data: &Path, arguments: &str) -> Printed {
    let mut command = Command::new(program());
    without_test_variables(&mut command).args(["server", "--check-config", "--data-dir"]).arg(data);
    toolchain::run(command.args(arguments.split(' ')), "")
}

#[test]
fn a_generated_password_is_shown_once_and_opens_the_commands_and_the_console() {
    let data = tempfile::tempdir().expect("a directory");
    let arguments = ["--secure", SMALL_WAL, "--set=log.level=error"];
    let mut broker = Broker::on(data.path(), &arguments);
    broker.wait_for_log(SHOWN);
    let password = generated_password(&broker.log()).expect("a password");

    for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let admin = as_admin(&password);
        run_ok(
            &broker.bootstrap,
            &format!("acl create ann read {mechanism} {admin} -X mechanism={mechanism}"),
        );
    }
    assert!(!run(&broker.bootstrap, "topic list", "").success);
    assert_eq!(send(&broker.http, "GET /v1/topics", &[], b"").0, 401);
    let header = every_command::basic("admin", &password);
    assert_eq!(send(&broker.http, "GET /v1/users", &[("Authorization", &header)], b"").0, 200);

    broker.kill();
    let broker = Broker::restart(data.path(), &broker.bootstrap, &arguments);
    assert!(accepts(&broker, &password));
    assert_eq!(generated_password(&broker.log()), None);
}

#[test]
fn a_restart_applies_a_new_password_but_never_undoes_a_clients() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let file = folder.path().join("password");
    let start = |password: &str| {
        fs::write(&file, format!("{password}\n")).expect("writing");
        Broker::on(&data, &["--secure", SMALL_WAL, "--admin-password-file", file.to_str().expect("UTF-8")])
    };

    // The generated password is lost.
    drop(Broker::on(&data, &["--secure", SMALL_WAL]));
    assert!(accepts(&start("first-canary"), "first-canary"));

    let broker = start("second-canary");
    assert!(accepts(&broker, "second-canary") && !accepts(&broker, "first-canary"));
    run_ok(&broker.bootstrap, &format!("user create admin --replace {}", as_admin("second-canary")));
    assert!(!broker.log().contains("-canary"));
    drop(broker);

    let broker = start("second-canary");
    assert!(accepts(&broker, PASSWORD) && !accepts(&broker, "second-canary"));
    broker.wait_for_log("admin.password is ignored");
}

#[test]
fn a_deleted_user_returns_neither_by_a_restart_nor_through_its_acls() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let file = folder.path().join("password");
    fs::write(&file, "canary").expect("writing");
    let arguments = ["--secure", SMALL_WAL, "--admin-password-file", file.to_str().expect("UTF-8")];
    let broker = Broker::on(&data, &arguments);
    let ann = format!("-X user=ann -X password={PASSWORD}");
    for line in [
        "user create ann",
        "user create bob",
        "acl create bob read topic:secret",
        "acl create ann all cluster",
    ] {
        run_ok(&broker.bootstrap, &format!("{line} {}", as_admin("canary")));
    }

    run_ok(&broker.bootstrap, &format!("user delete admin bob --yes {ann}"));
    assert!(!run_ok(&broker.bootstrap, &format!("acl list {ann}")).contains("bob"));
    drop(broker);
    assert!(!accepts(&Broker::on(&data, &arguments), "canary"));

    let is_closed = |path: &Path| fs::metadata(path).expect("a file").permissions().mode() & 0o007 == 0;
    let entries = fs::read_dir(&data).expect("the directory").map(|entry| entry.expect("an entry").path());
    assert_eq!(
        Vec::from_iter(entries.chain([data.clone()]).filter(|path| !is_closed(path))),
        [] as [&Path; 0]
    );
}

#[test]
fn deleting_a_user_opens_no_topic_and_never_stops_halfway() {
    let password = format!("--set=admin.password={PASSWORD}");
    let broker =
        Broker::ephemeral_with(&["--secure", &password, "--set=allow.everyone.if.no.acl.found=true"]);
    let admin = as_admin(PASSWORD);
    for line in
        ["user create ann", "user create ops", "acl create ann read topic:pay", "acl create ops all cluster"]
    {
        run_ok(&broker.bootstrap, &format!("{line} {admin}"));
    }
    run_ok(&broker.bootstrap, &format!("acl create admin all cluster {admin}"));
    let acls = run_ok(&broker.bootstrap, &format!("acl list {admin}"));

    for (user, reason) in [("ann", "would open its resource"), ("ops", "ask another administrator")] {
        let line = format!("user delete {user} --yes -X user=ops -X password={PASSWORD}");
        let printed = run(&broker.bootstrap, &line, "");
        assert!(!printed.success && printed.stderr.contains(reason), "{}", printed.stderr);
    }
    assert_eq!(run_ok(&broker.bootstrap, &format!("acl list {admin}")), acls);
}

#[test]
fn a_super_user_deletes_itself_last_and_completely() {
    let broker = Broker::ephemeral_with(&["--secure", &format!("--set=admin.password={PASSWORD}")]);
    let admin = as_admin(PASSWORD);
    for line in ["user create ann", "user create bob", "acl create ann all cluster"] {
        run_ok(&broker.bootstrap, &format!("{line} {admin}"));
    }

    let deleted = run_ok(&broker.bootstrap, &format!("user delete admin bob --yes -O csv {admin}"));
    assert_eq!(deleted, "user,result\nbob,deleted\nadmin,deleted\n");
    assert!(!accepts(&broker, PASSWORD));

    // The list has every user with a credential for any mechanism.
    let left = run_ok(&broker.bootstrap, &format!("user list -O name -X user=ann -X password={PASSWORD}"));
    assert_eq!(left, "ann\n");
}

#[test]
fn an_open_peer_port_is_no_way_around_the_passwords() {
    let data = tempfile::tempdir().expect("a directory");
    let check = |more: &str| check_config(data.path(), &format!("--secure --node-id 1 --peer-listen {more}"));
    let open = "0.0.0.0:9093 --peer-advertise node1:9093 --seeds node1:9093";
    assert!(check(open).stderr.contains("anybody who reaches peer.listen"));
    assert!(check(&format!("{open} --set=peer.ssl.required=false")).success);
    assert!(check("127.0.0.1:9093 --seeds 127.0.0.1:9093").success);
}

#[test]
fn a_secured_broker_does_not_open_up_because_the_flag_is_left_out() {
    let data = tempfile::tempdir().expect("a directory");
    let password = format!("--set=admin.password={PASSWORD}");
    let broker = Broker::on(data.path(), &["--secure", SMALL_WAL, &password]);
    let settings = run_ok(&broker.bootstrap, &format!("cluster config get --all {}", as_admin(PASSWORD)));
    assert!(settings.contains("admin.password") && !settings.contains(PASSWORD), "{settings}");
    run_ok(&broker.bootstrap, &format!("user create admin --replace {}", as_admin(PASSWORD)));
    drop(broker);

    let arguments = ["--data-dir", data.path().to_str().expect("UTF-8"), SMALL_WAL];
    let failure = Broker::try_start(&arguments).err().expect("the broker does not start");
    assert!(failure.code == Some(1) && failure.log.contains("Add --secure"), "{}", failure.log);

    let broker = Broker::on(data.path(), &["--set=secure=false", SMALL_WAL]);
    run_ok(&broker.bootstrap, "topic list");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_that_stays_open_fails_the_health_check() {
    let mut cluster = Cluster::start(&mut Vec::new);
    run_ok(&cluster.bootstrap[0], "cluster health --wait");

    cluster.end(0, StopMode::Stopped);
    cluster.start_all(&mut || vec!["--secure".to_owned(), format!("--set=admin.password={PASSWORD}")]);

    eventually("both open nodes report a fault", || {
        let health = run(&cluster.bootstrap[0], &format!("cluster health {}", as_admin(PASSWORD)), "");
        health.code == Some(6) && health.stdout.matches("restart it with --secure").count() == 2
    });
    // They keep serving their clients until it is their turn.
    run_ok(&cluster.bootstrap[1], "topic list");
}

#[test]
#[ignore = ".ci/run long"]
fn recover_leaves_a_running_secured_cluster_alone() {
    let (_folder, certs) = super::tls::certificates();
    let mut cluster = Cluster::start(&mut || ["--secure", "--certs", &certs].map(str::to_owned).into());
    cluster.end(2, StopMode::Stopped);

    let recover = format!("recover --yes --data-dir {}", cluster.folder.path().join("3").display());
    fails("localhost", &recover, 1, "pass this node's certificates with --certs");
    fails("localhost", &format!("{recover} --set certs.dir={certs}"), 1, "they are a majority");
    fails("localhost", &format!("{recover} --certs {certs}"), 1, "they are a majority");

    cluster.end(0, StopMode::Killed);
    cluster.end(1, StopMode::Killed);
    run_ok("localhost", &format!("{recover} --certs {certs}"));
}

#[test]
#[ignore = ".ci/run long"]
fn a_hold_does_not_prevent_the_administrator() {
    let broker = Broker::ephemeral_with(&["--secure", "--set=feature.levels.hold=true"]);
    broker.wait_for_log(SHOWN);
}

#[test]
#[ignore = ".ci/run cluster"]
fn nodes_with_the_same_password_start_without_false_alarms() {
    let (_folder, certs) = super::tls::certificates();
    let password = format!("--set=admin.password={PASSWORD}");
    let mut cluster =
        Cluster::start(&mut || ["--secure", "--certs", &certs, &password].map(str::to_owned).into());

    cluster.end(2, StopMode::Killed);
    let health = format!("cluster health -X ca={certs}/ca.pem {}", as_admin(PASSWORD));
    eventually("the node counts as down", || run(&cluster.bootstrap[0], &health, "").code == Some(6));

    for node in cluster.nodes.iter().flatten() {
        let log = node.log();
        assert!(!log.contains("password_changed") && !log.contains("close_notify"), "{log}");
        assert!(log.contains(&format!("console=\"{}\"", node.http)), "{log}");
    }
}

#[test]
fn a_name_that_only_this_machine_reaches_is_pointed_out() {
    let peer = free_addresses(1).remove(0);
    let advertised = peer.replace("127.0.0.1", "node1.invalid");
    let broker = Broker::ephemeral_with(&["--peer-listen", &peer, "--peer-advertise", &advertised]);
    broker.wait_for_log("which other machines cannot reach");
}

#[test]
fn mistakes_with_certificates_are_pointed_out() {
    let home = Home::new();
    home.run("alluvium generate certs a --host node1:9092").exits(2).says("without a scheme or a port");
    home.run("alluvium generate certs authority --keep-ca-keys").exits(0);
    home.run("alluvium generate certs node --ca authority --host node1,node2").exits(0);

    let check = "alluvium server --secure --check-config --certs";
    home.run(&format!("{check} authority")).exits(0).says("has the key of a CA");
    home.run(&format!("{check} node --advertise node2:9092")).exits(0).omits("warning");
    home.run(&format!("{check} node --advertise node3:9092")).exits(0).says("--renew --ca DIR --host node3");
    home.run(&format!("{check} node --advertise node1:9092 --peer-listen node3:9093")).says("--host node3");
}

#[test]
fn a_workers_commands_do_not_fall_back_to_the_profiles_user() {
    let broker = Broker::ephemeral_with(&["--secure", "--set=admin.password=first"]);
    let home = Home::new();
    let variables = format!("ALLUVIUM_BROKERS={} ALLUVIUM_SASL_USER=admin", broker.bootstrap);
    home.run(&format!("echo first | {variables} alluvium profile create prod")).exits(0);
    home.run("echo second | alluvium user create ann && alluvium acl create ann all topic:q* group:q")
        .exits(0);
    home.run("alluvium queue create q --jobs --partitions 1 && alluvium job submit q x").exits(0);

    let child = "sh -c 'alluvium user list; echo exit $? >result'";
    home.run(&format!("alluvium work q --exit -X user=ann -X password=second -- {child}")).exits(0);
    home.run("cat result").says("exit 2");

    drop(broker);
    home.run("alluvium topic list --timeout 100ms").exits(4).says("--profile prod -B HOST:PORT");
}

#[test]
fn a_lockout_is_reported_with_a_remedy_that_works() {
    for (arguments, report) in [
        ("--listen SASL_PLAINTEXT://127.0.0.1:0", "nobody can connect"),
        ("--set=authorizer.class.name=StandardAuthorizer", "nobody can administer"),
    ] {
        let data = tempfile::tempdir().expect("a directory");
        let checked = check_config(data.path(), arguments);
        assert!(
            checked.success && checked.stderr.starts_with(&format!("warning: {report}")),
            "{}",
            checked.stderr
        );

        let arguments: Vec<&str> = arguments.split(' ').chain([SMALL_WAL]).collect();
        let broker = Broker::on(data.path(), &arguments);
        broker.wait_for_log(report);
        broker.wait_for_log("http.listen");
        assert_eq!(broker.http, "");
        drop(broker);
        assert!(check_config(data.path(), &arguments.join(" ")).stderr.contains(report));

        let arguments = [&arguments[..], &["--secure"]].concat();
        assert_eq!(check_config(data.path(), &arguments.join(" ")).stderr, "");
        let broker = Broker::on(data.path(), &arguments);
        broker.wait_for_log(SHOWN);
        assert!(accepts(&broker, &generated_password(&broker.log()).expect("a password")));
        assert!(!broker.log().contains("nobody can"));
    }
}

#[test]
fn a_missing_file_is_reported_before_and_at_a_start() {
    let data = tempfile::tempdir().expect("a directory");
    for (arguments, report) in [
        ("--secure --certs missing", "ssl.keystore.location: missing/broker.pem"),
        ("--secure --admin-password-file missing", "admin.password.file = 'missing'"),
    ] {
        let checked = check_config(data.path(), arguments);
        assert!(checked.code == Some(2) && checked.stderr.contains(report), "{}", checked.stderr);

        let arguments: Vec<&str> = arguments.split(' ').chain(["--ephemeral"]).collect();
        let failure = Broker::try_start(&arguments).err().expect("the broker does not start");
        assert!(failure.code == Some(1) && failure.log.contains(report), "{}", failure.log);
    }
    fails("localhost", "server --check-config --set admin.password=a", 2, "needs --secure");
}
