//! Kept messages and jobs.

use std::process::Stdio;

use nix::sys::signal::Signal;
use rolecast_test_support::{eventually, eventually_some, run};
use serde_json::{Value, json};

use super::{Served, output};
use crate::machine::Machine;
use crate::place::{Place, spawn_logging};

pub(super) const KEEPER: [&str; 4] = ["--elector", "1/1", "--store", "store"];

pub(super) fn start(place: &Place, args: &[&str]) -> Served {
    let served = Served::start(place, args);
    eventually("this node reaches the keepers", || {
        served.get("v1/kept", &[]).status == 200
    });
    served
}

#[track_caller]
fn post(served: &Served, path: &str, body: &str) -> Value {
    serde_json::from_str(&served.post(&format!("v1/{path}"), body)).unwrap()
}

#[track_caller]
fn take(served: &Served, queue: &str, query: &str) -> Value {
    post(served, &format!("queues/{queue}/take?wait=25&{query}"), "")
}

#[track_caller]
fn end(served: &Served, job: &Value, how: &str, body: &str) {
    served.post(&format!("v1/jobs/{}/{how}", job["job"]), body);
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
fn a_message_is_stored_once_outlives_its_keeper_and_goes_to_each_consumer() {
    let place = Place::new();
    let mut served = start(&place, &KEEPER);
    let send = |served: &Served, query: &str, id: &str| {
        let id = format!("Idempotency-Key: {id}");
        let args = [
            "-H",
            &id,
            "-H",
            "Rolecast-Header-Region: eu",
            "-d",
            "17 shoes",
        ];
        served.get(
            &format!("v1/roles/orders/messages?keep=7d&key=%C3%A9+1{query}"),
            &args,
        )
    };
    post(
        &served,
        "roles/orders/messages?keep=7d&history=true",
        "elsewhere",
    );
    let stored = json!({ "id": "order-17", "position": 2, "duplicate": false });
    assert_eq!(parsed(&send(&served, "", "order-17").body), stored);
    served.node.signal(Signal::SIGKILL);
    served.node.wait();

    let served = start(&place, &KEEPER);
    let repeated = parsed(&send(&served, "", "\"order-17\"").body);
    assert_eq!(
        (&repeated["position"], &repeated["duplicate"]),
        (&json!(2), &json!(true))
    );
    let unread = send(&served, "&ack=true&timeout=2", "order-17");
    assert_eq!(
        (unread.status, &parsed(&unread.body)["outcome"]),
        (202, &json!("waiting"))
    );

    let job = take(&served, "orders", "as=billing&where=region=e*&back_off=0");
    assert_eq!(
        [&job["id"], &job["position"], &job["key"]],
        [&json!("order-17"), &json!(2), &json!("é 1")]
    );
    let first = take(&served, "orders", "as=audit&in_order=true");
    assert_eq!(first["id"], "orders@1");
    end(&served, &job, "failed", "not now");
    let bytes = ["-d", "", "-H", "Accept: application/octet-stream"];
    let again = served.get(
        "v1/queues/orders/take?as=billing&where=region=e*&wait=25",
        &bytes,
    );
    for field in [
        "attempt: 2",
        "id: order-17",
        "position: 2",
        "key: %c3%a9%201",
    ] {
        assert!(
            again.headers.contains(&format!("rolecast-{field}")),
            "{again:?}"
        );
    }
    let number = again
        .headers
        .lines()
        .find_map(|line| line.strip_prefix("rolecast-job: "));
    served.post(&format!("v1/jobs/{}/done", number.unwrap()), "");
    end(&served, &first, "done", "");
    end(&served, &take(&served, "orders", "as=audit"), "done", "");
    assert_eq!(
        parsed(&send(&served, "&ack=true", "order-17").body)["outcome"],
        "taken"
    );

    let consumers = &served.json("v1/kept/orders")["consumers"];
    assert_eq!(
        (&consumers[0]["in_order"], &consumers[1]["where"]),
        (&json!(true), &json!(["region=e*"]))
    );
    let page = served.json("v1/kept/orders/messages?limit=1");
    assert_eq!(
        (&page["messages"][0]["payload"], &page["next"]),
        (&json!("elsewhere"), &json!(2))
    );
    assert_eq!(
        served.json("v1/kept/orders/last?key=%C3%A9+1")["headers"],
        json!({ "region": "eu" })
    );
    served
        .get("v1/kept/orders/last?key=other", &[])
        .is_problem(404, "no-message", false);
    for (query, purged) in [
        ("older=1d", 0),
        ("dry_run=true", 2),
        ("where=region=eu", 1),
        ("", 1),
    ] {
        assert_eq!(
            post(&served, &format!("kept/orders/purge?{query}"), "")["purged"],
            purged,
            "{query}"
        );
    }
}

#[test]
fn dead_letters_are_counted_listed_and_sent_again() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    post(&served, "roles/mail/messages?keep=1h&id=1", "hello");
    for job in ["as=a&attempts=1", "as=b&attempts=1"].map(|query| take(&served, "mail", query)) {
        end(&served, &job, "failed", "no such \"user\"");
    }
    post(&served, "roles/mail/messages?keep=1h&delay=59m", "later");
    eventually("both have given up", || {
        served.json("v1/kept")["kept"][0]["dead"] == 2
    });
    let outcome = post(
        &served,
        "roles/mail/messages?keep=1h&id=1&ack=true",
        "hello",
    );
    assert_eq!(
        (&outcome["outcome"], &outcome["reason"]),
        (&json!("dead"), &json!("no such \"user\""))
    );
    let page = served.json("v1/kept/mail/dead?limit=1");
    assert_eq!(
        (&page["dead"][1]["consumer"], &page["next"]),
        (&json!("b"), &Value::Null)
    );
    for metric in [
        r#"role="mail",consumer="a"} 1"#,
        "\nrolecast_kept_oldest_seconds{",
        "\nrolecast_keeper_limit_bytes{",
    ] {
        eventually(metric, || served.get("metrics", &[]).body.contains(metric));
    }
    assert_eq!(served.figure("rolecast_kept_dead") as u64, 2);
    assert_eq!(served.figure("rolecast_keeper_state") as u64, 1);

    assert_eq!(
        post(&served, "kept/mail/again?as=b&position=2", "")["again"],
        0
    );
    served
        .get("v1/kept/mail/again?as=", &["-d", ""])
        .is_problem(400, "malformed", false);
    assert_eq!(post(&served, "kept/mail/again?as=b", "")["again"], 1);
    assert_eq!(take(&served, "mail", "as=b")["payload"], "hello");
    let forget = || served.get("v1/kept/mail/consumers/a", &["-X", "DELETE"]);
    assert_eq!(forget().status, 204);
    forget().is_problem(404, "no-consumer", false);
    assert_eq!(take(&served, "mail", "as=a&attempts=1")["payload"], "hello");

    assert_eq!(
        post(&served, "kept/recover?dry_run=true", "")["was_stopped"],
        false
    );
    served
        .get("v1/kept/recover", &["-d", ""])
        .is_problem(403, "no-token", false);
}

#[test]
fn a_take_obeys_the_filter_that_it_names() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    for region in ["us", "us", "us", "eu"] {
        let header = format!("Rolecast-Header-Region: {region}");
        let sent = served.get(
            "v1/roles/a/messages?keep=1h",
            &["-H", &header, "-d", region],
        );
        assert_eq!(sent.status, 200, "{sent:?}");
    }
    end(&served, &take(&served, "a", "as=c"), "done", "");
    assert_eq!(take(&served, "a", "as=c&where=region=eu")["payload"], "eu");
}

#[track_caller]
fn send_from(served: &Served, region: &str) {
    let header = format!("Rolecast-Header-Region: {region}");
    let sent = served.get(
        "v1/roles/a/messages?keep=1h",
        &["-H", &header, "-d", region],
    );
    assert_eq!(sent.status, 200, "{sent:?}");
}

#[test]
fn a_take_with_another_filter_waits_until_the_first_worker_is_gone() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    let other_node = start(&place, &["--seed", &served.addr()]);
    send_from(&served, "eu");
    // The job in hand keeps the first worker live.
    let job = take(&served, "a", "as=c&where=region=eu");
    for node in [&served, &other_node] {
        let waited = node.get("v1/queues/a/take?as=c&where=region=us", &["-d", ""]);
        assert_eq!(waited.status, 204, "{waited:?}");
        assert!(waited.headers.contains("rolecast-warning: "), "{waited:?}");
        assert!(waited.headers.contains("as=name"), "{waited:?}");
    }
    for region in ["us", "eu"] {
        send_from(&served, region);
    }
    let next = take(&served, "a", "as=c&where=region=eu");
    assert_eq!(next["payload"], "eu");
    for job in [job, next] {
        end(&served, &job, "done", "");
    }
    assert_eq!(take(&served, "a", "as=c&where=region=us")["payload"], "us");
}

#[test]
fn the_worker_of_a_forgotten_consumer_warns() {
    let place = Place::new();
    let keeper = start(&place, &KEEPER);
    let mut work = place.command(&["work", "a", "--kept", "--as", "c", "--with", "cat"]);
    work.args(["--seed", &keeper.addr(), "--listen", "127.0.0.1:0"]);
    work.args(["--secret-file", "mesh.secret", "--profile", "local"]);
    let worker = spawn_logging(work, Stdio::null());
    eventually("the consumer was there, and is forgotten", || {
        let forgotten = keeper.get("v1/kept/a/consumers/c", &["-X", "DELETE"]);
        forgotten.status == 204
    });
    worker.await_stderr("the consumer c of a was forgotten");
}

/// The store forgets the consumer, as one does that is restored from an older backup.
#[test]
fn an_open_take_recreates_its_consumer_after_a_recovery() {
    let place = Place::new();
    let keeper = start(&place, &KEEPER);
    let served = start(&place, &["--seed", &keeper.addr()]);
    let take = served.begin("v1/queues/a/take?as=c&wait=25", &["-d", ""]);
    eventually("the consumer was there, and is forgotten", || {
        keeper
            .get("v1/kept/a/consumers/c", &["-X", "DELETE"])
            .status
            == 204
    });
    let recovered = place.visit(&keeper.addr(), &["kept", "recover", "--yes"]);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    send_from(&keeper, "eu");
    assert_eq!(parsed(&output(take))["payload"], "eu");
}

#[test]
fn ending_a_job_at_another_node_needs_the_right_to_work_its_queue() {
    let place = Place::new();
    let keeper = start(&place, &KEEPER);
    let tokens = "[shop]\ntoken = '0000000000000000'\nsend = ['a']\n[mill]\ntoken = '1111111111111111'\nhold = ['a']";
    place.write("tokens", tokens);
    let other = Served::start(
        &place,
        &["--seed", &keeper.addr(), "--http-tokens", "tokens"],
    );
    send_from(&keeper, "eu");
    let done = format!("v1/jobs/{}/done", take(&keeper, "a", "as=c")["job"]);
    for (digit, status) in [("0", 403), ("1", 204)] {
        let bearer = format!("Authorization: Bearer {}", digit.repeat(16));
        let answer = eventually_some("it reaches the keeper", || {
            Some(other.get(&done, &["-X", "POST", "-H", &bearer]).status).filter(|own| *own != 503)
        });
        assert_eq!(answer, status);
    }
}

#[test]
fn the_command_manages_a_consumer_that_has_no_worker() {
    let place = Place::new();
    let keeper = start(&place, &KEEPER);
    let kept = |line: &str| {
        let args = Vec::from_iter(["kept"].into_iter().chain(line.split(' ')));
        place.visit(&keeper.addr(), &args).code
    };
    assert_eq!(kept("pause a c"), Some(1));
    assert_eq!(
        kept("consumer a c --where region=eu --back-off 1h..1h --lease 1m"),
        Some(0)
    );
    assert_eq!(kept("pause a c"), Some(0));
    send_from(&keeper, "us");
    send_from(&keeper, "eu");
    let consumer = &parsed(&keeper.get("v1/kept/a", &[]).body)["consumers"][0];
    assert_eq!(
        json!([
            consumer["paused"],
            consumer["discarded"],
            consumer["lease_ms"]
        ]),
        json!([true, 1, 60_000])
    );
    assert_eq!(kept("resume a c"), Some(0));
    end(&keeper, &take(&keeper, "a", "as=c"), "failed", "");
    eventually("it pauses", || {
        keeper
            .get("v1/queues/rolecast:kept:c:a", &[])
            .body
            .contains("\"all_retrying\":1")
    });
    assert_eq!(kept("purge a --finished"), Some(0));
    assert_eq!(kept("retry a c"), Some(0));
    assert_eq!(take(&keeper, "a", "as=c")["attempt"], 2);
}

#[test]
fn a_worker_in_a_long_job_recreates_its_consumer_in_another_store() {
    let place = Place::new();
    let mut keeper = start(&place, &KEEPER);
    let served = start(&place, &["--seed", &keeper.addr()]);
    send_from(&keeper, "eu");
    take(&served, "a", "as=c&alive=60");
    keeper.node.signal(Signal::SIGTERM);
    keeper.node.wait();
    let seed = served.addr();
    let keeper = start(
        &place,
        &["--elector", "1/1", "--store", "empty", "--seed", &seed],
    );
    eventually("the consumer is back", || {
        keeper.get("v1/kept/a", &[]).body.contains("\"c\"")
    });
}

#[test]
fn a_consumer_starts_where_it_is_told_and_is_rewound() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    for text in ["1", "2"] {
        post(&served, "roles/a/messages?keep=1h&history=true", text);
    }
    let ask = |path: &str| served.get(&format!("v1/{path}"), &["-d", ""]);
    let skipped = ask("queues/a/take?as=late&new=true");
    assert_eq!(skipped.status, 204, "{skipped:?}");
    assert!(!skipped.headers.contains("rolecast-start"), "{skipped:?}");
    assert_eq!(take(&served, "a", "as=second&from=2")["payload"], "2");
    assert_eq!(
        take(&served, "a", "as=all&since=1h&in_order")["payload"],
        "1"
    );

    let ignored = ask("queues/a/take?as=late&from=1");
    assert_eq!(ignored.status, 204, "{ignored:?}");
    assert!(ignored.headers.contains("/rewind"), "{ignored:?}");
    let rewound = post(&served, "kept/a/consumers/late/rewind?from=2", "");
    assert_eq!(rewound["rewound"], 1);
    assert_eq!(take(&served, "a", "as=late")["payload"], "2");
    ask("kept/a/consumers/late/rewind").is_problem(400, "malformed", false);
    ask("kept/a/consumers/other/rewind?since=1h").is_problem(404, "no-consumer", false);
}

#[test]
fn a_role_replaces_its_values_keeps_to_its_limit_and_counts_what_expires() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    post(&served, "roles/a/messages?keep=1h&key=k", "1");
    post(&served, "roles/a/messages?keep=1h&key=k&replace=true", "2");
    assert_eq!(served.json("v1/kept/a")["messages"], 1);
    post(
        &served,
        "queues/a/jobs?keep=1h&message_key=k&replace=true&wait=0",
        "3",
    );
    assert_eq!(served.json("v1/kept/a")["messages"], 1);

    served.post("v1/kept/a/limit?bytes_max=1", "");
    assert_eq!(served.json("v1/kept/a")["bytes_max"], 1);
    assert_eq!(served.figure("rolecast_kept_limit_bytes") as u64, 1);
    let send = || served.get("v1/roles/a/messages?keep=1h", &["-d", "x"]);
    send().is_problem(507, "role-full", false);
    assert_eq!(served.get("v1/kept/a/limit", &["-X", "DELETE"]).status, 204);
    assert_eq!(send().status, 200);

    served.post("v1/queues/b/take?as=slow", "");
    post(&served, "roles/b/messages?keep=50ms", "x");
    eventually("it has expired", || {
        served.json("v1/kept/b")["consumers"][0]["expired"] == 1
    });
    let metrics = served.get("metrics", &[]).body;
    let is_counted = |line: &str| {
        line.starts_with("rolecast_kept_consumer_expired_total{")
            && line.ends_with(r#"consumer="slow"} 1"#)
    };
    assert!(metrics.lines().any(is_counted), "{metrics}");
}

#[test]
fn any_node_knows_the_ticket_of_a_kept_job() {
    let place = Place::new();
    let keeper = start(&place, &KEEPER);
    let other = start(&place, &["--seed", &keeper.addr()]);
    let submit = |id: &str| {
        let id = format!("Idempotency-Key: {id}");
        let got = other.get(
            "v1/queues/a%2Fb/jobs?keep=1d&wait=0",
            &["-H", &id, "-d", "a photo"],
        );
        assert_eq!(got.status, 202, "{got:?}");
        let location = got
            .headers
            .lines()
            .find_map(|line| line.strip_prefix("location: ../../"));
        format!("v1/{}", location.unwrap())
    };
    let [photo, repeated, text, film] = ["1", "1", "2", "3"].map(submit);
    assert_eq!(photo, repeated);
    let status = keeper.json(&photo);
    assert!(status["ticket"].as_str().unwrap().starts_with("a/b@1-"));
    assert_eq!(
        status,
        json!({ "ticket": status["ticket"], "state": "waiting", "phase": "waiting" })
    );
    assert_eq!(keeper.get(&film, &["-X", "DELETE"]).status, 204);
    other.get(&film, &[]).is_problem(404, "gone", true);

    let waiting = keeper.begin(&format!("{photo}?wait=25"), &[]);
    for job in [(); 2].map(|()| take(&keeper, "a%2Fb", "")) {
        if job["id"] == "1" {
            end(&keeper, &job, "done", "small");
        } else {
            end(&keeper, &job, "reject", "no photo");
        }
    }
    assert_eq!(output(waiting), "small");
    let failed = other.get(&format!("{text}?wait=25"), &[]);
    failed.is_problem(502, "failed", true);
    assert_eq!(parsed(&failed.body)["reason"], "no photo");
    assert_eq!(other.get(&photo, &["-X", "DELETE"]).status, 204);
    keeper.get(&photo, &[]).is_problem(404, "gone", true);

    let late = other.get("v1/queues/idle/jobs?keep=1d&timeout=2", &["-d", "x"]);
    late.is_problem(504, "no-answer", true);
    let ticket = &parsed(&late.body)["ticket"];
    assert!(ticket.as_str().unwrap().starts_with("idle@1-"));
}

#[test]
fn what_cannot_be_kept_is_refused_as_not_stored() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let post = |path: &str| served.get(&format!("v1/{path}"), &["-d", "x"]);
    for (path, why) in [
        ("roles/a/messages?delay=5m", "keep=7d"),
        ("roles/a/messages?keep=1d&to=one", "leave out"),
        (
            "roles/a:*/messages?keep=1d&pattern=true",
            "not for a pattern",
        ),
        ("roles/a/messages?keep=1d&key=a&message-key=b", "give one"),
        ("queues/a/jobs?id=1", "keep=7d"),
        ("queues/a/jobs?keep=1d&key=k", "message_key"),
        ("queues/a/take?attempts=5", "as=NAME"),
        ("queues/a/take?as=b&attempts=0", "at least one"),
        ("queues/a/take?new=true", "as=NAME"),
        ("queues/a/take?as=b&from=1&new=true", "give one"),
        ("queues/a/take?as=b&since=yesterday", "such as 2h"),
        ("roles/a/messages?keep=1d&replace=true", "message_key"),
        ("queues/a/jobs?keep=1d&replace=true", "message_key"),
        ("roles/a/messages?replace=true", "keep=7d"),
        ("kept/a/purge", "into the URL"),
    ] {
        let refused = post(path);
        refused.is_problem(400, "malformed", false);
        assert!(refused.body.contains(why), "{refused:?}");
    }
    place.write("file", &"x".repeat((1 << 20) + 1));
    let file = format!("@{}", place.path("file").display());
    served
        .get("v1/roles/a/messages?keep=1d", &["-d", &file])
        .is_problem(413, "too-large", false);
    post("roles/a/messages?keep=1d&timeout=0.2").is_problem(503, "no-keepers", false);

    let alone = Served::start(
        &place,
        &[
            "--elector",
            "1/3",
            "--state-dir",
            "alone",
            "--store",
            "store",
        ],
    );
    eventually("its keeper waits", || {
        alone.json("v1/kept/keepers")["keepers"][0]["state"] == "waits"
    });
    let refused = alone.get("v1/queues/a/jobs?keep=1d&timeout=0.2", &["-d", "x"]);
    refused.is_problem(503, "no-quorum", false);
    assert!(
        alone
            .get("metrics", &[])
            .body
            .contains(",seat=\"3\"} 0\n# HELP rolecast_keepers_leader")
    );
}

#[test]
fn a_program_keeps_to_its_may() {
    let mut machine = Machine::new();
    machine.script(
        "web",
        "echo \"$ROLECAST_URL $ROLECAST_TOKEN\" >token; exec sleep 600",
    );
    machine.start("http = '127.0.0.1:0'\nelector = '1/1'\nstore = 'store'\n[program.web]\ncommand = './web'\nmay = ['mine']\n");
    let line = eventually_some("the program has its token", || {
        let line = std::fs::read_to_string(machine.place.path("token")).ok();
        line.filter(|line| line.ends_with('\n'))
    });
    let (url, token) = line.trim().split_once(' ').unwrap();
    let curl = |url: &str, token: &str, request: &str| {
        let (method, path) = request.split_once(' ').unwrap();
        let mut curl = std::process::Command::new("curl");
        curl.args([
            "-s",
            "--noproxy",
            "*",
            "-w",
            "%{http_code}",
            "-X",
            method,
            "-H",
            token,
        ]);
        curl.arg(format!("{}/v1/{path}", url.trim_end_matches('/')));
        run(curl, "").stdout
    };
    eventually("another program stores a job", || {
        curl(
            &machine.page,
            "",
            "POST queues/theirs/jobs?keep=1h&wait=0&id=1",
        )
        .ends_with("202")
    });
    let token = format!("Authorization: Bearer {token}");
    let own = |request: &str| curl(url, &token, request);
    eventually("it stores", || {
        own("POST roles/mine/messages?keep=1h&id=1").ends_with("200")
    });
    assert!(own("POST queues/mine/take?as=a&wait=25").ends_with("200"));
    let listed = own("GET kept");
    assert!(
        listed.contains("mine") && !listed.contains("theirs"),
        "{listed}"
    );
    for request in [
        "POST roles/theirs/messages?keep=1h",
        "POST queues/theirs/jobs?keep=1h&wait=0",
        "POST queues/theirs/take?as=a",
        "GET tickets/theirs@1",
        "DELETE tickets/theirs@1",
        "GET kept/theirs",
        "GET kept/theirs/messages",
        "GET kept/theirs/dead",
        "GET kept/theirs/last?key=k",
        "POST kept/theirs/purge",
        "POST kept/theirs/again",
        "DELETE kept/theirs/consumers/a",
        "POST kept/theirs/consumers/a/rewind?from=1",
        "POST kept/mine/limit?bytes_max=1G",
        "DELETE kept/mine/limit",
        "POST kept/recover",
    ] {
        let refused = own(request);
        assert!(refused.ends_with("403"), "{request}: {refused}");
    }
}
