//! Files with secrets, as configuration management writes them.

use std::fs;

use rolecast_test_support::tool;

use crate::place::Place;

const COMMENT: &str = "# Ansible managed\n\n";

fn add_comment(place: &Place, name: &str) {
    let text = fs::read_to_string(place.path(name)).unwrap();
    place.write(name, &format!("{COMMENT}{text}\n# the end\n"));
}

#[test]
fn comments_and_empty_lines_are_skipped_in_every_file() {
    let place = Place::new();
    let ok = |line: &str| {
        let ended = place.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(ended.code, Some(0), "{ended:?}");
    };
    ok("credential new --name shop --send orders --out shop.credential --secret-file mesh.secret");
    ok("operator new --out operator.key");
    place.write("token", "0123456789abcdef");
    for name in ["mesh.secret", "shop.credential", "operator.key", "token"] {
        add_comment(&place, name);
    }
    let node = "node --listen 127.0.0.1:0 --http 127.0.0.1:0 --http-token-file token";
    let node = place.start(&Vec::from_iter(node.split(' ')));
    let started = node.event("started");
    let status = |token: &str| {
        let url = format!("{}v1/node", started["http"].as_str().unwrap());
        let header = format!("Authorization: Bearer {token}");
        tool(
            "curl",
            &["-so/dev/null", "-w%{http_code}", "-H", &header, &url],
        )
        .unwrap()
    };
    assert_eq!(status("0123456789abcdef"), "200");
    assert_eq!(status(COMMENT.trim()), "401");
    ok("credential show shop.credential");
    ok("operator show --operator-key operator.key");
    ok("secret add --file mesh.secret");
    let rotated = fs::read_to_string(place.path("mesh.secret")).unwrap();
    assert!(rotated.starts_with(COMMENT.trim()), "{rotated}");
    ok("secret promote --file mesh.secret");
}
