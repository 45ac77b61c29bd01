//! Kept messages: sent to nobody, taken later, given up, read again and purged.

use std::io::Write as _;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rolecast_test_support::{Ended, Process, eventually, eventually_some, run, tool};
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::place::{Place, spawn_logging, spawn_with};

/// A mesh with one keeper.
struct Store {
    place: Place,
    keeper: Process,
    seed: String,
    /// Empty without `--http`.
    page: String,
}

impl Store {
    fn new() -> Self {
        Store::in_place(Place::new(), "--elector 1/1")
    }

    fn in_place(place: Place, flags: &str) -> Self {
        let line = format!("node --listen 127.0.0.1:0 --store store {flags}");
        let keeper = place.start(&words(&line));
        let started = keeper.event("started");
        let [seed, page] =
            ["addr", "http"].map(|key| started[key].as_str().unwrap_or_default().to_owned());
        Store {
            place,
            keeper,
            seed,
            page,
        }
    }

    /// Kills the keeper, and starts it again.
    fn restart(self) -> Self {
        drop(self.keeper);
        Store::in_place(self.place, "--elector 1/1")
    }

    fn run(&self, line: &str, input: &str) -> Ended {
        self.place.visit_with_input(&self.seed, &words(line), input)
    }

    #[track_caller]
    fn ok(&self, line: &str, input: &str) -> Ended {
        let ended = self.run(line, input);
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        ended
    }

    /// The events of one kind that a visitor prints.
    #[track_caller]
    fn events(&self, line: &str, event: &str) -> Vec<Value> {
        let mut objects = self.ok(&format!("{line} --json"), "").objects();
        objects.retain(|object| object["event"] == event);
        objects
    }

    /// Starts a consumer, and waits until the keeper has stored its subscription.
    fn consume(&self, args: &[&str]) -> Process {
        let common = ["--seed", &self.seed, "--listen", "127.0.0.1:0"];
        let consumer = self.place.start(&[args, &common].concat());
        consumer.event("started");
        consumer
    }

    /// Waits until a role has so many messages in this state.
    #[track_caller]
    fn await_count(&self, role: &str, state: &str, count: u64) -> Value {
        eventually_some(state, || {
            let status = self.events(&format!("kept {role}"), "kept").pop()?;
            (status[state] == count).then_some(status)
        })
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn column(events: &[Value], key: &str) -> Value {
    events.iter().map(|event| event[key].clone()).collect()
}

#[test]
fn what_is_sent_to_nobody_survives_a_kill_and_is_printed_later_in_order() {
    let store = Store::new();
    let first = "send orders shoes --keep 7d --id é-17 --message-key k -H region=eu";
    let receipt = &store.events(first, "receipt")[0];
    let again = &store.events(first, "receipt")[0];
    assert_eq!(
        column(&[receipt.clone(), again.clone()], "duplicates"),
        json!([0, 1])
    );
    assert_eq!(receipt["position"], again["position"]);
    let lines = String::from_iter((1..=300).map(|line| format!("{line}\n")));
    for _ in 0..2 {
        store.ok("send orders --keep 7d --id batch", &lines);
    }
    let file = "x".repeat(1 << 20);
    store.place.write("file", &file);
    store.ok("send orders --keep 7d --file file", "");

    let store = store.restart();
    let status = store.await_count("orders", "waiting", 302);
    assert!(status["bytes"].as_u64() > Some(1 << 20), "{status}");
    assert!(status["oldest_ms"].is_u64(), "{status}");
    assert_eq!(
        (&status["dead"], &status["consumers"]),
        (&json!(0), &json!([]))
    );
    let mut listener = store.consume(&words("listen orders --kept --in-order"));
    let message = listener.event("message");
    for (key, value) in [
        ("kind", json!("kept")),
        ("payload", json!("shoes")),
        ("id", json!("é-17")),
        ("key", json!("k")),
        ("attempt", json!(1)),
        ("headers", json!({"region": "eu"})),
        ("position", receipt["position"].clone()),
    ] {
        assert_eq!(message[key], value, "{message}");
    }
    for line in lines.lines().chain([&file[..]]) {
        assert_eq!(listener.event("message")["payload"], line);
    }
    listener.signal(Signal::SIGTERM);
    assert_eq!(listener.wait(), Some(0));
    store.await_count("orders", "waiting", 0);
}

/// Only `--in-order` promises that, but without it a lone listener must not see each small batch mixed up.
#[test]
fn one_listener_gets_nearly_all_messages_in_order() {
    let store = Store::new();
    let listener = store.consume(&words("listen orders --kept"));
    let script = "for batch in $(seq 100); do seq 5; sleep 0.005; done | \
        \"$0\" send orders --keep 1h --secret-file mesh.secret --listen 127.0.0.1:0 --seed $1";
    store.ok("send orders first --keep 1h --until-taken", "");
    let mut send = std::process::Command::new("sh");
    send.args(["-c", script, env!("CARGO_BIN_EXE_rolecast"), &store.seed]);
    send.current_dir(store.place.path(""));
    assert_eq!(run(send, "").code, Some(0));
    let positions =
        Vec::from_iter((0..501).map(|_| listener.event("message")["position"].as_u64()));
    let inversions = positions.windows(2).filter(|pair| pair[0] > pair[1]);
    assert!(inversions.count() < 15, "{positions:?}");
}

#[test]
fn all_lines_are_stored_although_nobody_reads_the_output() {
    let store = Store::new();
    let script = "seq 5000 | \"$0\" send orders --keep 1h --json --secret-file mesh.secret --listen 127.0.0.1:0 --seed $1 | head -1";
    let mut send = std::process::Command::new("sh");
    send.args(["-c", script, env!("CARGO_BIN_EXE_rolecast"), &store.seed]);
    send.current_dir(store.place.path(""));
    run(send, "");
    assert_eq!(store.events("kept orders", "kept")[0]["messages"], 5_000);
}

#[test]
fn a_message_that_cannot_be_printed_stays() {
    let store = Store::new();
    store.ok("send orders shoes --keep 1h", "");
    let mut listen = store
        .place
        .command(&words("listen orders --kept --raw --listen 127.0.0.1:0"));
    listen.args(["--seed", &store.seed, "--secret-file", "mesh.secret"]);
    listen.stdout(std::fs::File::create("/dev/full").unwrap());
    listen.stderr(std::process::Stdio::piped());
    let mut listener = Process::start_unread(listen);
    listener.wait();
    let error = std::io::read_to_string(listener.take_stderr()).unwrap();
    assert!(error.contains("cannot be written"), "{error}");
    let listener = store.consume(&words("listen orders --kept"));
    assert_eq!(listener.event("message")["payload"], "shoes");
}

#[test]
fn a_message_that_fails_becomes_a_dead_letter_and_can_be_sent_again() {
    let store = Store::new();
    let command = "test -e mended || { echo no stock >&2; exit 1; }; \
        echo $ROLECAST_MESSAGE_ID $ROLECAST_POSITION $ROLECAST_MESSAGE_KEY $ROLECAST_ATTEMPT $(cat) >> done";
    let flags = "work orders --kept --as billing --where region=eu --in-order --attempts 2 --back-off 10ms --with";
    let _worker = store.consume(&[&words(flags)[..], &[command]].concat());
    store.ok("send orders hats --keep 1h -H region=us", "");
    let send = "send orders shoes --keep 1h -H region=eu --id $(id) --message-key k --until-taken";
    store
        .run(send, "")
        .assert_error(1, &["dead letter", "no stock"]);

    let status = store.await_count("orders", "dead", 1);
    assert_eq!(status["consumers"][0]["name"], "billing");
    let letter = &store.events("kept dead orders", "dead")[0];
    assert_eq!(
        (&letter["payload"], &letter["attempts"]),
        (&json!("shoes"), &json!(2))
    );
    assert!(store.ok("kept dead orders", "").stdout.contains("no stock"));
    assert!(store.ok("kept", "").stdout.contains("billing"));

    let mistyped = store.ok("kept dead orders --as biling --again", "");
    assert!(
        mistyped.stderr.contains("no consumer biling"),
        "{mistyped:?}"
    );

    store.place.write("mended", "");
    assert_eq!(
        store.events("kept dead orders --again", "retried")[0]["messages"],
        1
    );
    let done = format!("$(id) {} k 3 shoes\n", letter["position"]);
    eventually("the third attempt", || {
        std::fs::read_to_string(store.place.path("done")).is_ok_and(|text| text == done)
    });
    store.ok("send orders socks --keep 1h -H region=eu --until-taken", "");
    store.ok("kept forget orders billing", "");
    store
        .run("kept forget orders biling", "")
        .assert_error(1, &["no consumer"]);
}

#[test]
fn history_is_read_by_position_or_key_and_purged() {
    let store = Store::new();
    store.ok(
        "send prices --keep 1h --history --message-key hats -H shop=a",
        "1\n2\n",
    );
    store.ok(
        "send prices 3 --keep 1h --history --message-key shoes -H shop=b",
        "",
    );
    let all = store.events("kept read prices", "message");
    assert_eq!(column(&all, "payload"), json!(["1", "2", "3"]));
    let rest = format!(
        "kept read prices --from {} --limit 1 --raw",
        all[1]["position"]
    );
    assert_eq!(store.ok(&rest, "").stdout, "2\n");
    assert_eq!(store.ok("kept last prices hats", "").stdout, "2");
    store
        .run("kept last prices socks", "")
        .assert_error(1, &["no message", "socks"]);
    for (flags, purged) in [(" --older 1d", 0), (" --where shop=a", 2), ("", 1)] {
        let events = store.events(&format!("kept purge prices{flags}"), "purged");
        assert_eq!(events[0]["messages"], purged, "{flags}");
    }
    let delayed = "send prices 4 --keep 1h --delay 30m --until-taken=100ms";
    store
        .run(delayed, "")
        .assert_error(1, &["stored", "not taken"]);
    store
        .run("send prices 5 --keep 50ms --until-taken", "")
        .assert_error(1, &["expired"]);
}

#[test]
fn a_kept_job_outlives_its_client_and_its_result_is_fetched_by_ticket() {
    let store = Store::new();
    let [first, repeat] = [(); 2].map(|()| store.ok("submit upper --no-wait --id 17", "shoes"));
    assert_eq!(first.stdout, repeat.stdout);
    assert!(!repeat.stderr.contains("stored before"), "{repeat:?}");
    let ticket = first.stdout;
    let result = format!("result {}", ticket.trim_end());
    store
        .run(&format!("{result} --no-wait"), "")
        .assert_error(75, &["not finished"]);
    let store = store.restart();
    let _worker = store.consume(&["work", "upper", "--with", "tr a-z A-Z | grep S"]);
    for _ in 0..2 {
        assert_eq!(store.ok(&result, "").stdout, "SHOES\n");
    }
    let awaited = store.ok("submit upper --keep 1h --id 17", "shoes");
    assert!(awaited.stderr.contains("stored before"), "{awaited:?}");
    assert_eq!(
        store.ok("submit upper --keep 1h --text socks", "").stdout,
        "SOCKS\n"
    );
    store
        .run("submit upper --keep 1h --attempts 1 --text cap", "")
        .assert_error(1, &["exit status: 1"]);
    for text in ["s", "ss"] {
        let line = format!("submit upper --keep 1h --id 18 --free-id --text {text}");
        assert_eq!(store.ok(&line, "").stdout.trim_end(), text.to_uppercase());
    }
    let without_id = store.run("submit upper --keep 1h --free-id --text s", "");
    without_id.assert_error(2, &["add --id"]);
}

#[test]
fn a_delay_until_a_date_follows_the_local_zone() {
    let store = Store::new();
    let mut date = Command::new("date");
    date.args(["-u", "+%FT%T"]);
    let now_in_utc = run(date, "").stdout;
    // That time has passed in the east, and is five hours ahead in the west.
    for (zone, waiting) in [("Asia/Tokyo", 1), ("EST5", 0)] {
        let name = format!("zone-{waiting}");
        let line = format!("submit {name} --text x --keep 1w --no-wait --secret-file mesh.secret");
        let mut submit = store.place.command(&words(&line));
        submit.args(["--seed", &store.seed, "--listen", "127.0.0.1:0"]);
        submit.args(["--profile", "local", "--delay", now_in_utc.trim_end()]);
        submit.env("TZ", zone);
        assert_eq!(run(submit, "").code, Some(0), "{zone}");
        let queues = store.events("queues", "queue");
        let queue = queues.iter().find(|queue| queue["queue"] == name).unwrap();
        assert_eq!(queue["kept"]["scheduled"], 1 - waiting, "{queue}");
    }
}

#[test]
fn a_store_without_its_majority_says_so_and_is_recovered_by_a_script() {
    let start = |place| {
        let store = Store::in_place(place, "--elector 1/3 --state-dir state-1");
        let others = [2, 3].map(|seat| {
            let flags = format!(
                "--elector {seat}/3 --state-dir state-{seat} --store store-{seat} --seed {}",
                store.seed
            );
            store
                .place
                .start(&words(&format!("node --listen 127.0.0.1:0 {flags}")))
        });
        (store, others)
    };
    let (store, others) = start(Place::new());
    store.ok("send orders shoes --keep 1h --wait 50s --timeout 50s", "");
    eventually("every keeper has it", || {
        let keepers = store.events("kept", "keeper");
        let index = &keepers[0]["commit_index"];
        index.as_u64() > Some(0) && column(&keepers, "commit_index") == json!([index, index, index])
    });
    store.run("kept recover", "").assert_error(1, &["nothing"]);
    drop((others, store.keeper));

    for lost in ["store-2", "store-3"] {
        std::fs::remove_dir_all(store.place.path(lost)).unwrap();
    }
    let (store, _others) = start(store.place);
    eventually("the advice", || {
        let status = store.run("kept", "");
        assert_eq!(status.code, Some(1), "{status:?}");
        status.stdout.contains("rolecast kept recover")
    });
    store
        .run("send orders hats --keep 1h --timeout 1s", "")
        .assert_error(1, &["not stored"]);
    let plan = store.ok("kept recover --dry-run", "").stdout;
    assert!(
        plan.contains("seat 1") && plan.contains("1 message"),
        "{plan}"
    );
    assert_eq!(store.events("kept recover", "recovered")[0]["seat"], 1);
    eventually("the message", || {
        store.run("kept read orders --raw", "").stdout == "shoes\n"
    });
}

#[test]
fn keepers_are_added_replaced_readmitted_and_removed_while_the_store_works() {
    let place = Place::new();
    place.write("token", "0123456789abcdef");
    let http = "--http 127.0.0.1:0 --http-token-file token";
    let store = Store::in_place(place, &format!("--elector 1/1 --state-dir state {http}"));
    let start = |seat: u8, machine: &str| {
        let own = format!("--elector {seat}/3 --state-dir state-{machine} --store {machine}");
        let line = format!("node --listen 127.0.0.1:0 {own} --seed {}", store.seed);
        store.place.start(&words(&line))
    };
    let post = |path: &str| -> Value {
        let url = format!("{}/v1/{path}", store.page.trim_end_matches('/'));
        let token = "Authorization: Bearer 0123456789abcdef";
        serde_json::from_str(&tool("curl", &["-sX", "POST", "-H", token, &url]).unwrap()).unwrap()
    };
    let await_member = |node: &Process| {
        let id = node.event("started")["node"].clone();
        eventually("the keeper works", || {
            let mut keepers = store.events("kept", "keeper").into_iter();
            keepers.any(|keeper| keeper["node"] == id && keeper["reason"].is_null())
        });
    };
    store.ok("send orders shoes --keep 1h", "");
    store.run("electors resize 2", "").assert_error(2, &["odd"]);
    let _second = start(2, "second");
    let third = start(3, "third");
    let resized = &store.events("electors resize 3", "resized")[0];
    assert_eq!(
        (&resized["before"], &resized["seats"]),
        (&json!(1), &json!(3))
    );
    let ids = column(&store.events("kept", "keeper"), "store");
    assert!(ids[0].is_string() && ids == json!([ids[0], ids[0], ids[0]]));

    let stop = |mut node: Process| {
        node.signal(Signal::SIGTERM);
        node.wait();
    };
    stop(third);
    let replacement = start(3, "replacement");
    await_member(&replacement);
    let third = start(3, "third");
    eventually("the finding", || {
        store.run("doctor", "").stdout.contains("is retired")
    });
    assert_eq!(post("keepers/3/readmit")["status"], 409);
    stop(replacement);
    assert_eq!(store.events("kept readmit 3", "readmitted")[0]["seat"], 3);
    await_member(&third);

    let resized = post("electors/resize?seats=1");
    assert_eq!(resized["removed"].as_array().map(Vec::len), Some(2));
    let refused = store.run("kept readmit 3", "");
    refused.assert_error(1, &["electors resize"]);
    let receipt = &store.events("send orders hats --keep 1h", "receipt")[0];
    assert_eq!(receipt["position"], 2);
}

#[test]
fn a_working_store_is_recovered_only_on_request_and_then_skips_positions() {
    let store = Store::new();
    let position = || store.events("send a x --keep 1h", "receipt")[0]["position"].as_u64();
    assert_eq!(position(), Some(1));
    store.run("kept recover", "").assert_error(1, &["--yes"]);
    let plan = store.ok("kept recover --dry-run", "").stdout;
    assert!(plan.contains("positions jump ahead"), "{plan}");
    assert_eq!(position(), Some(2));
    let recovered = &store.events("kept recover --yes", "recovered")[0];
    assert_eq!(recovered["was_stopped"], false);
    assert!(position() > Some(1_000));
}

#[test]
fn a_backup_taken_during_sends_is_restored() {
    let store = Store::new();
    let (input, mut lines) = std::io::pipe().unwrap();
    let mut send = store.place.command(&words(
        "send orders --keep 1h --json --secret-file mesh.secret --listen 127.0.0.1:0",
    ));
    send.args(["--seed", &store.seed]);
    let sender = spawn_with(send, input);
    // It writes until the sender is killed.
    let writer =
        std::thread::spawn(move || (1_u64..).find(|line| writeln!(lines, "{line}").is_err()));
    sender.event_where("position", |event| event["line"] == 1_000);
    let backup = store.events("kept backup copy", "backup").remove(0);
    let count = backup["messages"].as_u64().unwrap();
    assert!(count >= 1_000, "{backup}");
    sender.event_where("position", |event| event["line"] == count + 1);
    store
        .run("kept backup copy", "")
        .assert_error(1, &["empty"]);
    drop((sender, store.keeper));
    writer.join().unwrap();

    std::fs::remove_dir_all(store.place.path("store")).unwrap();
    std::fs::rename(store.place.path("copy"), store.place.path("store")).unwrap();
    let store = Store::in_place(store.place, "--elector 1/1");
    store.ok("kept recover --yes", "");
    let expected = String::from_iter((1..=count).map(|line| format!("{line}\n")));
    assert!(store.ok("kept read orders --raw", "").stdout == expected);
    let receipt = &store.events("send orders x --keep 1h", "receipt")[0];
    assert!(receipt["position"].as_u64() > Some(count + 1), "{receipt}");
}

#[test]
fn a_worker_with_another_filter_waits_until_the_first_one_is_gone() {
    let store = Store::new();
    let mut first = store.consume(&words("listen orders --kept --where region=eu"));
    let line = format!(
        "work orders --kept --where region=us --with cat --listen 127.0.0.1:0 --seed {}",
        store.seed
    );
    let second = store.place.start(&words(&line));
    assert_eq!(second.event("started")["standby"], true);
    for region in ["us", "eu"] {
        store.ok(
            &format!("send orders {region} --keep 1h -H region={region}"),
            "",
        );
    }
    assert_eq!(first.event("message")["payload"], "eu");
    first.signal(Signal::SIGTERM);
    assert_eq!(first.wait(), Some(0));
    assert_eq!(second.event("job")["headers"], json!({ "region": "us" }));
}

#[test]
fn a_worker_without_a_filter_gets_every_message() {
    let store = Store::new();
    store.ok("kept consumer orders billing --where region=eu", "");
    let worker = store.consume(&words("listen orders --kept --as billing"));
    store.ok("send orders us --keep 1h -H region=us", "");
    assert_eq!(worker.event("message")["payload"], "us");
}

#[test]
fn looking_at_a_queue_completes_no_job() {
    let store = Store::new();
    store.ok("submit mail --text letter --attempts 1 --no-wait", "");
    let ended = store.run("listen mail --kept", "");
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(
        ended.stderr.contains("rolecast kept read mail"),
        "{ended:?}"
    );
    let _worker = store.consume(&words("work mail --with cat"));
    assert_eq!(store.ok("result mail@1", "").stdout, "letter");
}

#[test]
fn a_new_consumer_is_told_of_the_messages_that_are_gone_from_its_start() {
    let store = Store::new();
    store.ok("kept consumer a billing", "");
    store.ok("send a --keep 1h", "1\n2\n3\n");
    store.ok("kept purge a", "");
    let line = format!(
        "listen a --kept --as shipping --from 2 --listen 127.0.0.1:0 --secret-file mesh.secret --seed {}",
        store.seed
    );
    let shipping = spawn_logging(store.place.command(&words(&line)), Stdio::null());
    shipping.await_stderr("at least 2 messages");
}

#[test]
fn a_consumer_starts_where_it_is_told_and_is_rewound() {
    let store = Store::new();
    store.ok("send a --keep 1h --history", "1\n2\n");
    let listen =
        |flags: &str| store.consume(&words(&format!("listen a --kept --in-order {flags}")));
    let consumers = [
        (listen("--as old --since 2020-01-01T00:00:00+01:00"), "1"),
        (listen("--as second --from 2"), "2"),
        (listen("--as late --new"), "3"),
    ];
    store.ok("send a 3 --keep 1h --history --until-taken", "");
    for (consumer, first) in &consumers {
        assert_eq!(consumer.event("message")["payload"], *first);
    }
    drop(consumers);

    let late = listen("--as late --from 1");
    let warning = late.complaint("warning")["message"].to_string();
    assert!(warning.contains("rolecast kept rewind a late"), "{warning}");
    let rewound = &store.events("kept rewind a late --from 2", "rewound")[0];
    assert_eq!(rewound["messages"], 2);
    assert_eq!(late.event("message")["payload"], "2");
    store
        .run("kept rewind a other --since 1h", "")
        .assert_error(1, &["no consumer"]);
}

#[test]
fn a_role_replaces_its_values_keeps_to_its_limit_and_counts_what_expires() {
    let store = Store::new();
    store.ok("send a --keep 1h --message-key k", "0\n0\n");
    let sent = store.ok("send a --keep 1h --message-key k --replace", "1\n2\n");
    assert!(sent.stdout.contains("replaced 3 messages"), "{sent:?}");
    assert_eq!(store.ok("kept read a --raw", "").stdout, "2\n");
    let submitted = store.ok(
        "submit a --keep 1h --message-key k --replace --no-wait",
        "3",
    );
    assert!(
        submitted.stderr.contains("replaced 1 earlier job"),
        "{submitted:?}"
    );
    assert_eq!(store.ok("kept read a --raw", "").stdout, "3\n");

    assert_eq!(store.events("kept limit a 1", "limit")[0]["bytes_max"], 1);
    assert!(store.ok("kept a", "").stdout.contains("limit 1 B, full"));
    store
        .run("send a x --keep 1h", "")
        .assert_error(1, &["not stored", "limit"]);
    drop(store.consume(&words("listen b --kept")));
    store.ok("send b x --keep 50ms", "");
    store.ok("kept limit a none", "");
    store.ok("send a x --keep 1h", "");
    assert_eq!(
        store.await_count("b", "expired", 1)["consumers"][0]["expired"],
        1
    );
}

#[test]
fn a_subcommand_without_arguments_shows_the_role_of_its_name() {
    let store = Store::new();
    for role in ["backup", "limit", "rewind"] {
        store.ok(&format!("send {role} x --keep 1h"), "");
        let status = &store.events(&format!("kept {role}"), "kept")[0];
        assert_eq!(
            (&status["role"], &status["messages"]),
            (&json!(role), &json!(1))
        );
    }
}

#[test]
fn an_input_with_more_lines_than_ids_is_warned_of_once() {
    let store = Store::in_place(Place::new(), "--elector 1/1 --store-max 64M");
    let sent = store.ok("send import --keep 1h --id a", &"x\n".repeat(100_100));
    let warnings = Vec::from_iter(sent.stderr.lines().filter(|line| line.contains(" ids")));
    assert!(
        matches!(warnings[..], [line] if line.starts_with("warning") && line.contains("smaller parts")),
        "{sent:?}"
    );
}

/// The keeper's next file is a named pipe, so it blocks when it opens that.
#[test]
fn a_store_that_hangs_holds_up_no_lock() {
    let store = Store::in_place(Place::new(), "--elector 1/1 --http 127.0.0.1:0");
    store.ok("send orders shoes --keep 1h", "");
    let files = std::fs::read_dir(store.place.path("store")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let last = names
        .filter_map(|name| Some(name.strip_suffix(".log")?.to_owned()))
        .max()
        .unwrap();
    let (salt, number) = last.split_once('-').unwrap();
    let next = format!(
        "store/{salt}-{:010}.log",
        number.parse::<u64>().unwrap() + 1
    );
    mkfifo(&store.place.path(&next), Mode::S_IRWXU).unwrap();
    store.place.write("file", &"x".repeat(1 << 20));
    eventually("a message that is not confirmed", || {
        let sent = store.run("send orders --file file --keep 1h --timeout 1s", "");
        sent.stderr.contains("may be stored")
    });
    // The command outlasts a lease.
    let line = format!(
        "lock cron --secret-file mesh.secret --listen 127.0.0.1:0 --seed {} -- sleep 2.5",
        store.seed
    );
    let locked = store.place.run(&words(&line));
    assert_eq!(locked.code, Some(0), "{locked:?}");
    eventually("the node says that it is not ready", || {
        let url = format!("{}readyz", store.page);
        let answer = tool("curl", &["-s", "--noproxy", "*", &url]);
        answer.is_ok_and(|answer| answer.contains("its disk does not answer"))
    });
}

#[test]
fn a_daemon_keeps_messages_as_its_file_says_for_attached_commands() {
    let mut machine = Machine::new();
    machine.start("elector = '1/1'\nstore = 'store'\nstore-max = '64M'\n");
    machine.ok(&words("send orders shoes --keep 1h"));
    let status = machine.ok(&words("kept --json"));
    assert!(status.contains(r#""bytes_max":67108864"#), "{status}");
    assert!(status.contains(r#""waiting":1"#), "{status}");
    assert!(machine.place.path("store").is_dir());
}

#[test]
fn without_keepers_nothing_is_stored_and_the_error_says_what_to_do() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    for line in ["send a x --keep 1h", "submit a --text x --keep 1h", "kept"] {
        eventually(line, || {
            let ended = place.visit(&seed, &words(&format!("{line} --wait 500ms")));
            assert_eq!(ended.code, Some(1), "{ended:?}");
            ended.stderr.contains("--store")
        });
    }
}

#[test]
fn a_queue_shows_its_kept_jobs_and_a_scheduled_one_is_moved() {
    let store = Store::new();
    let submit = "submit remind --text call --keep 1d --no-wait --id call-17";
    let ticket = |line: &str| store.events(line, "ticket").remove(0);
    let first = ticket(&format!("{submit} --delay 2h"));
    let repeated = ticket(submit);
    assert_eq!(repeated["ticket"], first["ticket"]);
    assert_eq!(
        [&repeated["duplicate"], &repeated["phase"]],
        [&json!(true), &json!("scheduled")]
    );
    let queue = store.events("queues remind", "queue").remove(0);
    assert_eq!([&queue["scheduled"], &queue["all_waiting"]], [1, 0]);

    let moved = format!("{submit} --reschedule --group Zoë --back-off 1h..1h");
    let moved = ticket(&moved);
    assert_eq!(
        [&moved["duplicate"], &moved["replaced"]],
        [&json!(false), &json!(1)]
    );
    let fail = "echo no line to $ROLECAST_GROUP >&2; exit 1";
    let _worker = store.consume(&["work", "remind", "--with", fail]);
    let job = eventually_some("the job has failed once", || {
        let job = store.events("jobs remind", "job").pop()?;
        (job["phase"] == "retrying").then_some(job)
    });
    assert_eq!(job["name"], "call-17");
    let found = store.events("jobs remind --id call-17", "job");
    assert_eq!(found[0]["ticket"], job["ticket"]);
    let missing = format!("{:?}", store.run("jobs remind --id call-18", ""));
    assert!(missing.contains("no job of remind"), "{missing}");
    let shown = format!("{:?}", store.ok("jobs remind", ""));
    assert!(shown.contains("no line to Zoë"), "{shown}");
    let replaced = format!("result {} --json", first["ticket"].as_str().unwrap());
    assert_eq!(store.run(&replaced, "").objects()[0]["phase"], "cancelled");

    let _echo = store.consume(&["work", "echo", "--with", "cat"]);
    let done = "submit echo --text call --keep 1d --id call-18";
    store.ok(done, "");
    let refused = store.ok(&format!("{done} --reschedule --no-wait"), "");
    assert!(
        format!("{refused:?}").contains("and is done"),
        "{refused:?}"
    );
}

#[test]
fn flags_that_cannot_work_are_refused_before_anything_starts() {
    let place = Place::new();
    place.write("long", &"x".repeat((1 << 20) + 1));
    for (line, why) in [
        ("node --store s --secret-file mesh.secret", "--elector 1/1"),
        (
            "node --elector 1/1 --store-max 1G --secret-file mesh.secret",
            "--store DIR",
        ),
        ("send a x --id 1", "--keep"),
        ("send a x --keep 1h --anycast", "cannot be used with"),
        ("send a:* x --pattern --keep 1h", "one role"),
        ("send a x --keep 1h --in-site ams", "one role"),
        ("send a --file long --keep 1h", "1 MiB"),
        (
            "send a x --keep 1h --key k --seed 127.0.0.1:1",
            "--message-key",
        ),
        ("send a x --keep 366d", "365d"),
        ("listen a --as b", "--kept"),
        ("listen a:* --kept", "one role"),
        ("listen a --kept --reply x", "cannot be used with"),
        ("work a --with cat --attempts 2", "--kept"),
        (
            "submit a --keep 1h --job j --parts 1",
            "a keyed job cannot be kept",
        ),
        ("send a x --keep 1h --replace", "--message-key"),
        ("send a x --group g", "--keep"),
        ("submit a --keep 1h --reschedule", "--id"),
        ("listen a --new", "--kept"),
        ("listen a --kept --from 1 --new", "cannot be used with"),
        ("work a --with cat --kept --since yesterday", "such as 2h"),
        ("kept limit a", "<SIZE>"),
        ("kept limit a 0", "`none`"),
        ("kept rewind a b", "--from"),
        ("kept rewind a --from 1", "<CONSUMER>"),
        ("kept rewind --from 1", "<ROLE>"),
        ("kept rewind a b --from 1 --since 1h", "cannot be used with"),
        ("result nonsense", "ticket"),
        ("kept read a:*", "one role"),
    ] {
        place.run(&words(line)).assert_error(2, &[why]);
    }
}
