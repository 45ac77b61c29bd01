//! A test that cannot run says so in the way that CI looks for.

use std::process::Command;

use rolecast_test_support::{run, skip};

use crate::style::lines_where;

#[test]
fn a_skip_reaches_the_log_and_fails_if_skips_are_forbidden() {
    const NAME: &str = "skips::a_skip_reaches_the_log_and_fails_if_skips_are_forbidden";
    if std::env::var_os("ROLECAST_TEST_LACKS_A_TOOL").is_some() {
        return skip("a tool");
    }
    for (no_skips, code) in [("", 0), ("1", 101)] {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args(["--exact", NAME])
            .env_remove("RUST_TEST_NOCAPTURE");
        test.env("ROLECAST_TEST_LACKS_A_TOOL", "1");
        test.env("NO_SKIPS", no_skips);
        let ended = run(test, "");
        assert_eq!(ended.code, Some(code), "{ended:?}");
        let line = format!("SKIPPED: {NAME}, which needs a tool\n");
        assert!(ended.stderr.contains(&line), "{ended:?}");
    }
}

#[test]
fn no_test_reports_a_skip_by_itself() {
    let folders = ["membership", "protocol", "transport", "node", "tests/tests"];
    let mut places = lines_where(&folders, |line| {
        let line = line.to_lowercase();
        line.contains("ln!(") && line.contains("\"skipped:")
    });
    places.retain(|place| !place.contains("house/skips.rs"));
    assert!(
        places.is_empty(),
        "call `skip` of tests/support: {places:#?}"
    );
}
