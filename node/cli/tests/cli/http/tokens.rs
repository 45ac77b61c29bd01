//! Tokens with limited rights.

use super::Served;
use crate::place::Place;

#[test]
fn a_limited_token_has_its_rights_and_no_others() {
    let place = Place::new();
    place.write(
        "tokens",
        "[shop]\ntoken = '0123456789abcdef'\nsend = ['orders:*']\nhold = ['mail']",
    );
    let served = Served::start(&place, &["--http-tokens", "tokens", "--role", "orders:new"]);
    assert_eq!(served.get("v1/members", &[]).status, 401);
    for (method, path, refusal) in [
        ("GET", "v1/members", None),
        ("POST", "v1/roles/orders:new/messages", None),
        ("POST", "v1/queues/mail/take?wait=1ms", None),
        (
            "GET",
            "v1/roles/orders:new/messages",
            Some("right to hold orders:new"),
        ),
        ("GET", "v1/roles/*/messages", Some("right to hold *")),
        (
            "POST",
            "/v1/%72oles/mail//requests",
            Some("right to send to mail"),
        ),
        ("POST", "v1/roles/o*/messages", Some("right to send to o*")),
        ("POST", "v1/queues/mail/jobs", Some("right to send to mail")),
        (
            "POST",
            "v1/queues/orders:new/take",
            Some("right to hold orders:new"),
        ),
        (
            "GET",
            "v1/kept/orders:new/messages",
            Some("right to hold orders:new"),
        ),
        ("GET", "v1/tickets/db@1", Some("right to send to db")),
        ("POST", "v1/kept/recover", Some("http-token-file")),
        ("DELETE", "v1/kept/mail/limit", Some("http-token-file")),
        (
            "POST",
            "v1/kept/db/consumers/a/rewind",
            Some("right to hold db"),
        ),
        ("POST", "v1/electors/recover", Some("http-token-file")),
        (
            "POST",
            "v1/electors/resize?seats=3",
            Some("http-token-file"),
        ),
        ("POST", "v1/keepers/1/readmit", Some("http-token-file")),
        ("POST", "v1/revocations/1", Some("http-token-file")),
        ("GET", "v1/clients", Some("http-token-file")),
        (
            "POST",
            "v1/roles/orders:new/messages?service=true",
            Some("http-token-file"),
        ),
        (
            "POST",
            "v1/roles/mail/messages/batch",
            Some("right to send to mail"),
        ),
        ("POST", "v1/queues/db/take/batch", Some("right to hold db")),
        ("POST", "v1/roles/db/ack", Some("right to hold db")),
        (
            "DELETE",
            "v1/tickets/orders:new@1",
            Some("right to hold orders:new"),
        ),
    ] {
        let got = served.get(
            path,
            &["-X", method, "-H", "Authorization: Bearer 0123456789abcdef"],
        );
        match refusal {
            None => assert!(got.status < 300, "{path}: {got:?}"),
            Some(why) => assert!(
                got.status == 403 && got.body.contains(why),
                "{path}: {got:?}"
            ),
        }
    }
}

#[test]
fn the_full_token_revokes_a_credential() {
    let place = Place::new();
    place.write("token", "0123456789abcdef");
    let served = Served::start(&place, &["--http-token-file", "token"]);
    let ask = |method, path: &str| {
        served.get(
            path,
            &["-X", method, "-H", "Authorization: Bearer 0123456789abcdef"],
        )
    };
    let id = "ababababababababababab00ffffffff";
    assert_eq!(ask("POST", "v1/revocations/abab").status, 400);
    assert_eq!(ask("POST", &format!("v1/revocations/{id}")).status, 200);
    assert!(ask("GET", "v1/revocations").body.contains(id));
}
