//! The permissions of `alluvium topic copy`.

use super::{PASSWORD, run, run_ok, start};

#[test]
#[ignore = ".ci/run long"]
fn a_copy_names_each_missing_permission_before_it_writes() {
    let (_broker, endpoints) = start(&[]);
    run_ok(&endpoints.open, "topic create old new");
    run_ok(&endpoints.open, "produce old value");
    let copy = format!("topic copy old new -X user=u1 -X password={PASSWORD} -X mechanism=PLAIN");

    for (operation, resource) in [
        ("read", "topic:old"),
        ("write", "topic:new"),
        ("read", "topic:new"),
        ("describe-configs", "topic:new"),
        ("read", "group:alluvium-copy.*"),
        ("write", "transactional-id:alluvium-copy.*"),
    ] {
        let ran = run(&endpoints.secured, &copy, "");
        let named = format!("permission {operation} on {}", resource.trim_end_matches('*'));
        assert!(ran.code == Some(5) && ran.stderr.contains(&named), "{named}: {}", ran.stderr);
        assert_eq!(run(&endpoints.open, "consume new -e -f %v", "").stdout, "");
        run_ok(&endpoints.open, &format!("acl create u1 {operation} {resource}"));
    }

    run_ok(&endpoints.secured, &copy);
    assert_eq!(run(&endpoints.open, "consume new -e -f %v", "").stdout, "value");
}
