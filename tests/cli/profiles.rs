//! `alluvium profile`, and which cluster a command goes to.

use std::{fs, os::unix::fs::PermissionsExt};

use crate::support::{broker::Broker, home::Home};

const FILE: &str = ".config/alluvium/profiles.toml";

#[test]
fn profiles_are_private_and_show_no_secret() {
    let home = Home::new();
    let mode = |name: &str| fs::metadata(home.path(name)).expect("a file").permissions().mode() & 0o777;
    home.run("alluvium generate certs certs").exits(0);

    let create = "alluvium profile create prod -B 127.0.0.1:1 -X ca=certs/ca.pem -X user=admin";
    home.run(create).exits(2).says("standard input is empty");
    home.run(&format!("echo hunter2 | {create}")).exits(0).says("selected").omits("hunter2");
    home.run(&format!("echo hunter2 | {create}")).exits(1).says("already exists");
    assert_eq!([mode(FILE), mode(".config/alluvium")], [0o600, 0o700]);

    let ca = home.path("certs/ca.pem").display().to_string();
    home.run("alluvium profile show -O json").exits(0).says(&ca).says("[hidden]").omits("hunter2");
    home.run("echo hunter3 | alluvium profile set password user=ann").exits(0).says("ann").omits("hunter3");
    home.run("alluvium profile set hunter3").exits(2).omits("hunter3");
    home.run("alluvium profile set ca=missing.pem").exits(2).says("missing.pem");
    home.run("alluvium profile create none").exits(2);
    home.run("alluvium profile use other").exits(2).says("no profile 'other'");

    home.set_mode(FILE, 0o644);
    home.run("alluvium topic list").exits(4).says("chmod 600").says("profile 'prod': cannot connect");
    home.run("alluvium profile delete prod && alluvium profile show").exits(2).says("no profile is in use");

    home.write(FILE, "[profiles.a]\npassword = hunter2\n", 0o600);
    home.run("alluvium topic list -B 127.0.0.1:1").exits(2).says("line 2").omits("hunter2");
    home.run("alluvium topic list -B 127.0.0.1:1 --profile none").exits(4);
    home.run("alluvium server --check-config --ephemeral").exits(0);
}

#[test]
fn concurrent_commands_lose_no_profile() {
    let home = Home::new();
    home.run("for name in a b c d e f; do alluvium profile create $name & done; wait").exits(0);
    assert_eq!(home.run("alluvium profile list -O name").text, "a\nb\nc\nd\ne\nf\n");
}

#[test]
fn a_command_and_its_children_go_to_the_intended_cluster() {
    let home = Home::new();
    let broker = Broker::ephemeral();
    let address = &broker.bootstrap;
    home.run(&format!("alluvium profile create dev -B {address} && alluvium topic create orders")).exits(0);
    home.run("alluvium topic delete orders").exits(2).says("Profile 'dev': Delete");

    // The broker has no SASL, so a command fails if it sends credentials.
    home.run("ALLUVIUM_SASL_PASSWORD=hunter2 alluvium profile create prod -B 127.0.0.1:1 -X user=admin")
        .exits(0);
    home.run(&format!("alluvium topic list -B {address}")).exits(0);
    home.run(&format!("ALLUVIUM_BROKERS={address} alluvium topic list")).exits(0);
    home.run(&format!("ALLUVIUM_BROKERS={address} ALLUVIUM_PROFILE=prod alluvium topic list"))
        .exits(0)
        .says("is ignored");
    home.run(&format!("alluvium topic list -B {address} --profile prod")).exits(5).says("does not use SASL");

    let stale = "ALLUVIUM_BROKERS=127.0.0.1:1";
    home.run(&format!("{stale} ALLUVIUM_SASL_USER=old alluvium topic list --profile dev"))
        .exits(0)
        .says("orders");
    home.run("alluvium queue create q --jobs --partitions 1 --profile dev && alluvium job submit q x --profile dev").exits(0);
    home.run(&format!("{stale} alluvium work q --exit --profile dev -- alluvium topic create by-child"))
        .exits(0);
    home.run("ALLUVIUM_PROFILE=dev alluvium topic list").exits(0).says("by-child");

    home.write("alluvium.toml", format!("[client]\nbrokers = '{address}'\n"), 0o644);
    home.run("alluvium topic list").exits(0).says("orders");
}
