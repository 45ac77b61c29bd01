//! Commands that meet in a mesh of real processes.

use std::io::{Read as _, Write as _};
use std::sync::mpsc;
use std::thread;

use nix::sys::signal::Signal;
use rolecast_test_support::{PATIENCE, eventually, tool};
use serde_json::Value;

use crate::place::{
    Place, WAIT_IN_VAIN, await_holders, await_log, spawn, spawn_logging, spawn_with,
};

#[test]
fn what_is_sent_is_received_and_acknowledged() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let one = place.start_listener(&seed, &["chat"]);
    let two = place.start_listener(&seed, &["chat"]);
    await_holders(&node, &["chat", "chat"]);

    let sent = place.visit(&seed, &["send", "chat", "hello", "--json"]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    let receipt = &sent.objects()[0];
    assert_eq!(receipt["holders"], 2);
    assert_eq!(receipt["acknowledged"], 2);
    let first = one.event("message");
    let second = two.event("message");
    for message in [&first, &second] {
        assert_eq!(message["payload"], "hello");
        assert_eq!(message["kind"], "multicast");
        assert_eq!(message["seq"], 1);
    }
    assert_eq!(first["origin"], second["origin"]);

    let sent = place.visit(&seed, &["send", "chat", "for one", "--anycast", "--json"]);
    let receipt = &sent.objects()[0];
    assert_eq!(receipt["taken_by"].as_array().unwrap().len(), 1, "{sent:?}");

    let human = place.visit(&seed, &["send", "chat", "for people"]);
    let expected = "1 message to 2 holders of chat, acknowledged by all in ";
    assert!(human.stdout.starts_with(expected), "{human:?}");
}

#[test]
fn lines_keep_their_order_at_any_rate() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["lines"]);
    let input: String = (1..=20_000)
        .map(|number| format!("line {number}\n"))
        .collect();
    // By default, a sender gives the listener ten seconds to print them.
    let send = [
        "send",
        "lines",
        "--json",
        "--wait",
        "60s",
        "--timeout",
        "60s",
    ];
    let sent = place.visit_with_input(&seed, &send, &input);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    assert_eq!(sent.objects()[0]["messages"], 20_000);
    for number in 1..=20_000 {
        let message = listener.event("message");
        assert_eq!(message["payload"], format!("line {number}"));
        assert_eq!(message["seq"], number);
    }
    let single = place.visit_with_input(&seed, &[&send[..], &["--anycast"]].concat(), &input);
    assert_eq!(single.objects()[0]["messages"], 20_000, "{single:?}");
    for number in 1..=20_000 {
        assert_eq!(
            listener.event("message")["payload"],
            format!("line {number}")
        );
    }
}

#[test]
fn what_was_sent_before_the_input_failed_is_reported() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let _listener = place.start_listener(&seed, &["lines"]);
    let input = format!("one\ntwo\n{}\n", "x".repeat((16 << 20) + 1));
    for mode in ["--multicast", "--anycast", "--keep-last"] {
        let args = ["send", "lines", mode, "--json"];
        let sent = place.visit_with_input(&seed, &args, &input);
        assert_eq!(sent.code, Some(1), "{mode}: {sent:?}");
        assert_eq!(sent.objects()[0]["messages"], 2, "{mode}: {sent:?}");
        for part in ["line 3 has more than", "--file"] {
            assert!(sent.stderr.contains(part), "{sent:?}");
        }
    }
}

#[test]
fn files_are_sent_whole_whatever_they_say_of_their_length() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["files", "--dir", "kept"]);
    place.write("empty", "");
    // The kernel says of the second one too that it has no bytes.
    for path in ["empty", "/proc/version"] {
        let sent = place.visit(&seed, &["send", "files", "--file", path]);
        assert_eq!(sent.code, Some(0), "{sent:?}");
        let large = listener.event("large");
        let kept = place.path(large["file"].as_str().unwrap());
        let wanted = std::fs::read(place.path(path)).unwrap();
        assert_eq!(std::fs::read(kept).unwrap(), wanted, "{large}");
    }
}

#[test]
fn a_node_is_found_by_the_first_digits_of_its_id() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["chat"]);
    await_holders(&node, &["chat"]);
    let members = place.visit(&seed, &["members", "--json"]).objects();
    let holder = members.iter().find(|member| member["roles"][0] == "chat");
    let id = holder.unwrap()["node"].as_str().unwrap().to_owned();

    let sent = place.visit(&seed, &["send", "chat", "psst", "--to", &id[..8]]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    assert_eq!(listener.event("message")["payload"], "psst");

    let ids: Vec<&str> = members
        .iter()
        .filter_map(|member| member["node"].as_str())
        .collect();
    let unknown = ["00000000", "11111111"]
        .into_iter()
        .find(|digits| !ids.iter().any(|id| id.starts_with(digits)));
    place
        .visit(&seed, &["send", "chat", "psst", "--to", unknown.unwrap()])
        .assert_error(1, &["no node's id starts with", &id[..10]]);
    drop(node);
}

#[test]
fn places_patterns_and_services_are_addressed() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let ams = place.start_listener(&seed, &["list:a", "--site", "ams", "--reply", "ams"]);
    let fra = place.start_listener(&seed, &["list:b", "--site", "fra", "--reply", "fra"]);
    let service = ["--service", "db", "--instance", "2", "--host", "rack-7"];
    let db = [&["--own-service", "--reply", "db"][..], &service].concat();
    let db = place.start_listener(&seed, &db);
    await_holders(&node, &["list:a", "list:b"]);

    let sent = place.visit(&seed, &["send", "list:*", "--pattern", "to both", "--json"]);
    assert_eq!(sent.objects()[0]["acknowledged"], 2, "{sent:?}");
    let sent = place.visit(
        &seed,
        &[
            "send",
            "list:*",
            "--pattern",
            "in ams",
            "--in-site",
            "ams",
            "--json",
        ],
    );
    assert_eq!(sent.objects()[0]["role"], "list:* [site=ams]", "{sent:?}");
    for text in ["to both", "in ams"] {
        assert_eq!(ams.event("message")["payload"], text);
    }
    assert_eq!(fra.event("message")["payload"], "to both");

    let near = |site: &str| {
        let asked = place.visit(
            &seed,
            &["request", "list:*", "--pattern", "?", "--prefer-site", site],
        );
        asked.stdout.trim_end().to_owned()
    };
    assert_eq!(
        (near("fra"), near("ams")),
        ("fra".to_owned(), "ams".to_owned())
    );
    assert!(["ams", "fra"].contains(&&near("oslo")[..]));

    let args = [
        "request",
        "db",
        "?",
        "--of-service",
        "--on-host",
        "rack-7",
        "--of-instance",
        "2",
    ];
    assert_eq!(place.visit(&seed, &args).stdout, "db");
    let sent = place.visit(&seed, &["send", "db", "to the service", "--of-service"]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    for text in ["?", "to the service"] {
        assert_eq!(db.event("message")["payload"], text);
    }

    let unmatched = [
        (
            &["send", "list:a", "x", "--in-site", "fra"][..],
            "elsewhere in this mesh",
        ),
        (
            &["send", "web:*", "--pattern", "x"],
            "holds a role that matches web:*",
        ),
        (
            &["send", "web", "x", "--of-service"],
            "takes what is sent to the service web",
        ),
    ];
    thread::scope(|scope| {
        for (args, why) in unmatched {
            let place = &place;
            let seed = &seed;
            let args = [args, &WAIT_IN_VAIN].concat();
            scope.spawn(move || place.visit(seed, &args).assert_error(1, &[why]));
        }
    });
}

#[test]
fn broadcasts_reach_nodes_and_who_listens_to_everything() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["*"]);
    node.event("joined");
    let sent = place.visit(&seed, &["broadcast", "hear this", "--json"]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    for receiver in [&node, &listener] {
        assert_eq!(receiver.event("message")["payload"], "hear this");
    }
    // The sending node is a member for a moment too, but has no reader.
    let receipt = &sent.objects()[0];
    assert_eq!(
        (&receipt["holders"], &receipt["acknowledged"]),
        (&2.into(), &2.into())
    );
    for command in [
        &["broadcast", "to people"][..],
        &["send", "*", "--pattern", "to people"],
    ] {
        let human = place.visit(&seed, command);
        let expected = "1 message to 2 other nodes, acknowledged by all in ";
        assert!(human.stdout.starts_with(expected), "{human:?}");
    }
}

/// Only the timeout of a request to the role `slow` is meant to expire.
fn timeout_for(role: &str) -> &'static str {
    if role == "slow" { "1s" } else { "30s" }
}

#[test]
fn requests_are_answered_by_text_and_by_command() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let _text = place.start_listener(&seed, &["text", "--reply", "as always"]);
    let _upper = place.start_listener(&seed, &["upper", "--reply-with", "tr a-z A-Z"]);
    let _failing = place.start_listener(&seed, &["failing", "--reply-with", "exit 3"]);
    let _slow = place.start_listener(&seed, &["slow", "--reply-with", "sleep 30"]);
    let ask = |role: &str| {
        let timeout = timeout_for(role);
        place.visit(
            &seed,
            &["request", role, "a question", "--timeout", timeout],
        )
    };

    let answered = ask("text");
    assert_eq!(
        (answered.code, answered.stdout.as_str()),
        (Some(0), "as always")
    );
    let answered = ask("upper");
    assert_eq!(
        (answered.code, answered.stdout.as_str()),
        (Some(0), "A QUESTION")
    );
    let asked = ["request", "upper", "--timeout", timeout_for("upper")];
    let answered = place.visit_with_input(&seed, &asked, "a long\nquestion\n");
    assert_eq!(
        (answered.code, answered.stdout.as_str()),
        (Some(0), "A LONG\nQUESTION\n")
    );
    ask("failing").assert_error(1, &["refused by"]);
    ask("slow").assert_error(1, &["no answer came within 1.0 s", "may have acted"]);
}

#[test]
fn a_request_without_an_answer_says_so_in_one_object() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let failing = place.start(&[
        "listen",
        "failing",
        "--seed",
        &seed,
        "--listen",
        "127.0.0.1:0",
        "--reply-with",
        "exit 3",
    ]);
    let refuser = failing.event("started")["node"].clone();
    let _slow = place.start_listener(&seed, &["slow", "--reply-with", "sleep 30"]);
    let ask = |role: &str, more: &[&str]| {
        let question = ["request", role, "a question", "--json"];
        let wait = if role == "nobody" { "1s" } else { "30s" };
        let limits = ["--wait", wait, "--timeout", timeout_for(role)];
        let asked = place.visit(&seed, &[&question[..], &limits, more].concat());
        assert_eq!(asked.code, Some(1), "{asked:?}");
        let [object] = &asked.objects()[..] else {
            panic!("one object is wanted: {asked:?}");
        };
        assert_eq!(object["event"], "no-reply", "{asked:?}");
        assert_eq!(object["role"], role, "{asked:?}");
        assert!(object["why"].as_str().is_some_and(|why| !why.is_empty()));
        assert!(object["ms"].is_number(), "{asked:?}");
        object.clone()
    };
    for more in [&[][..], &["--all"]] {
        let refused = ask("failing", more);
        // Its command may have done something before it failed.
        assert_eq!(refused["may_have_arrived"], true, "{refused}");
        assert_eq!(refused["node"], refuser, "{refused}");
        assert_eq!(ask("slow", more)["may_have_arrived"], true);
        let nobody = ask("nobody", more);
        assert_eq!(nobody["may_have_arrived"], false, "{nobody}");
        assert!(nobody["node"].is_null(), "{nobody}");
    }
}

#[test]
fn a_command_ends_with_all_that_it_started_when_the_caller_stops_waiting() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let pipe = place.path("pipe");
    tool("mkfifo", &[&pipe]).unwrap();
    // Only the shell's child holds the writing end.
    let command = "sleep 1000 > pipe & wait";
    let mut slow = place.start_listener(&seed, &["slow", "--reply-with", command]);
    let ask = |timeout: &str| {
        let mut command = place.command(&["request", "slow", "x", "--timeout", timeout]);
        command.args(["--seed", &seed, "--secret-file", "mesh.secret"]);
        command.args(["--profile", "local", "--listen", "127.0.0.1:0", "--json"]);
        spawn(command)
    };
    // To open the reading end waits for a writer, and to read it to the end until there is none.
    let (started, is_started) = mpsc::channel();
    let (ended, has_ended) = mpsc::channel();
    thread::spawn(move || {
        while let Ok(mut reading) = std::fs::File::open(&pipe) {
            let _ = started.send(());
            let _ = reading.read_to_end(&mut Vec::new());
            let _ = ended.send(());
        }
    });

    let mut asking = ask("1s");
    is_started.recv_timeout(PATIENCE).unwrap();
    assert_eq!(asking.wait(), Some(1));
    has_ended.recv_timeout(PATIENCE).unwrap();

    let _asking = ask("1000s");
    is_started.recv_timeout(PATIENCE).unwrap();
    slow.signal(Signal::SIGINT);
    assert_eq!(slow.wait(), Some(0));
    has_ended.recv_timeout(PATIENCE).unwrap();
}

#[test]
fn a_listener_that_is_stopped_answers_first_what_it_has_taken() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut listener = place.start_listener(&seed, &["slow", "--reply-with", "sleep 1; echo done"]);
    let mut command = place.command(&["request", "slow", "x", "--timeout", "20s", "--json"]);
    command.args(["--seed", &seed, "--secret-file", "mesh.secret"]);
    command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
    let asking = spawn(command);
    listener.event("message");
    listener.signal(Signal::SIGTERM);
    assert_eq!(asking.event("reply")["payload"], "done\n");
    assert_eq!(listener.wait(), Some(0));
}

#[test]
fn an_interrupted_sender_says_what_it_has_sent() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["chat"]);
    for mode in ["--multicast", "--anycast"] {
        let mut command = place.command(&["send", "chat", mode, "--json"]);
        command.args(["--seed", &seed, "--secret-file", "mesh.secret"]);
        command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
        let (input, mut output) = std::io::pipe().unwrap();
        let mut sender = spawn_with(command, input);
        output.write_all(b"one\ntwo\n").unwrap();
        for text in ["one", "two"] {
            assert_eq!(listener.event("message")["payload"], text);
        }
        sender.signal(Signal::SIGINT);
        assert_eq!(sender.event("receipt")["messages"], 2);
        assert_eq!(sender.wait(), Some(1));
    }
}

#[test]
fn no_process_takes_the_key_of_a_running_node() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut node = place.start(&["node", "--listen", "127.0.0.1:0", "--state-dir", "state"]);
    node.event("started");
    place
        .visit(&seed, &["members", "--state-dir", "state"])
        .assert_error(2, &["state is in use by another node"]);
    node.signal(Signal::SIGTERM);
    assert_eq!(node.wait(), Some(0));
    let after = place.visit(&seed, &["members", "--state-dir", "state"]);
    assert_eq!(after.code, Some(0), "{after:?}");
}

#[test]
fn a_request_to_all_names_the_holders_that_did_not_answer() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let _one = place.start_listener(&seed, &["work", "--reply", "one"]);
    let _two = place.start_listener(&seed, &["work", "--reply", "two"]);
    await_holders(&node, &["work", "work"]);
    let ask = || place.visit(&seed, &["request", "work", "status", "--all", "--json"]);
    let answered = ask();
    assert_eq!(answered.code, Some(0), "{answered:?}");
    let mut said: Vec<Value> = answered
        .objects()
        .iter()
        .map(|o| o["payload"].clone())
        .collect();
    said.sort_by_key(Value::to_string);
    assert_eq!(said, ["one", "two"]);

    let _watcher = place.start_listener(&seed, &["work"]);
    // The third one: the events of the others have been read.
    await_holders(&node, &["work"]);
    let watched = ask();
    assert_eq!((watched.code, watched.objects().len()), (Some(0), 2));

    let _failing = place.start_listener(&seed, &["work", "--reply-with", "exit 3"]);
    await_holders(&node, &["work"]);
    let refused = ask();
    assert_eq!(refused.code, Some(1), "{refused:?}");
    let objects = refused.objects();
    assert_eq!(
        objects.iter().filter(|o| o["event"] == "no-reply").count(),
        1
    );
    assert!(
        refused
            .stderr
            .contains("1 of 3 holders of work did not answer"),
        "{refused:?}"
    );
}

#[test]
fn a_role_without_holder_suggests_another() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let _master = place.start_listener(&seed, &["db:master"]);
    await_holders(&node, &["db:master"]);
    let parts = ["no node holds the role db:mastr", "did you mean db:master?"];
    thread::scope(|scope| {
        for command in ["send", "request"] {
            let place = &place;
            let seed = &seed;
            let args = [&[command, "db:mastr", "hi"][..], &WAIT_IN_VAIN].concat();
            scope.spawn(move || place.visit(seed, &args).assert_error(1, &parts));
        }
    });
}

#[test]
fn members_are_listed_without_the_one_who_asks() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let _other = place.start_listener(&seed, &["chat", "--site", "ams", "--service", "db"]);
    await_holders(&node, &["chat"]);
    let seen = place.visit(&seed, &["members", "--json"]);
    assert_eq!(seen.code, Some(0), "{seen:?}");
    let objects = seen.objects();
    assert_eq!(objects.len(), 3, "two members and the end: {seen:?}");
    let other = objects
        .iter()
        .find(|member| member["site"] == "ams")
        .unwrap();
    assert_eq!(other["service"], "db");
    assert_eq!(other["roles"][0], "chat");
    assert_eq!(other["state"], "alive");
    assert_eq!(other["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(objects[2]["count"], 2);

    let human = place.visit(&seed, &["members"]).stdout;
    let heads: Vec<&str> = human.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(
        heads,
        [
            "id", "address", "site", "service", "roles", "state", "link", "rtt", "secrets",
            "version"
        ]
    );
    assert!(human.contains("2 nodes, as seen by"), "{human}");
}

#[test]
fn a_refused_purge_does_not_say_that_it_may_have_purged() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let refused = place.visit(&seed, &["kept", "purge", "orders", "--wait", "1s"]);
    refused.assert_error(1, &["no node keeps messages"]);
    assert!(!refused.stderr.contains("may be purged"), "{refused:?}");
}

#[test]
fn another_mesh_is_not_joined() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let stranger = Place::new();
    let is_of_another = format!("the node at {seed} is of another mesh: ");
    let parts = [&is_of_another[..], "--secret-file"];
    for visit in [
        &["members"][..],
        &["send", "chat", "hi"],
        &["broadcast", "hi"],
        &["request", "chat", "hi"],
    ] {
        // It does not wait for what will not change.
        let args = [visit, &["--wait", "1000s"]].concat();
        let ended = stranger.visit(&seed, &args);
        ended.assert_error(1, &parts);
        // One of them is the log's, however often the node was dialled.
        assert_eq!(ended.stderr.lines().count(), 2, "{ended:?}");
    }
    for stays in [&["listen", "chat"][..], &["node"]] {
        let args = [stays, &["--seed", &seed, "--listen", "127.0.0.1:0"]].concat();
        let mut running = stranger.start(&args);
        let warning = running.complaint("warning");
        let sentence = warning["message"].as_str().unwrap();
        assert!(
            parts.iter().all(|part| sentence.contains(part)),
            "{sentence}"
        );
        running.signal(Signal::SIGINT);
        assert_eq!(running.wait(), Some(0));
    }
}

#[test]
fn a_visitor_reports_that_no_seed_answers() {
    let place = Place::new();
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = free.local_addr().unwrap().to_string();
    place
        .visit(&addr, &["members", "--wait", "300ms"])
        .assert_error(1, &["no node answered at", &addr, "is one running there"]);
}

#[test]
fn lines_wait_while_the_only_holder_restarts() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let first = place.start_listener(&seed, &["logs"]);
    let first_id = node.event("joined")["node"].clone();
    let mut command = place.command(&["send", "logs", "--seed", &seed, "--profile", "local"]);
    command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
    command.args(["--wait", "60s"]);
    let (input, mut lines) = std::io::pipe().unwrap();
    let mut sender = spawn_logging(command, input);
    writeln!(lines, "one").unwrap();
    assert_eq!(first.event("message")["payload"], "one");
    first.signal(Signal::SIGTERM);
    await_log(&sender, "a node left", &first_id);
    // The sender logs that just before it updates the role's holders; it has done so when it logs the next change.
    let later = place.start(&["node", "--seed", &seed, "--listen", "127.0.0.1:0"]);
    await_log(&sender, "a node joined", &later.event("started")["node"]);
    writeln!(lines, "two").unwrap();
    let second = place.start_listener(&seed, &["logs"]);
    assert_eq!(second.event("message")["payload"], "two");
    drop(lines);
    assert_eq!(sender.wait(), Some(0), "{}", sender.line());
}

#[test]
fn a_node_of_a_configuration_file_is_joined_by_visitors_with_the_same_file() {
    let place = Place::new();
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = free.local_addr().unwrap();
    drop(free);
    place.write(
        "node.toml",
        &format!(
            "listen = \"{addr}\"\nsecret-file = \"mesh.secret\"\nprofile = \"local\"\nroles = [\"db\"]\nsite = \"ams\"\n"
        ),
    );
    let node = spawn(place.command(&["node", "--config", "node.toml", "--json"]));
    assert_eq!(node.event("started")["roles"][0], "db");
    let sent = place.run(&[
        "send",
        "db",
        "hello",
        "--config",
        "node.toml",
        "--listen",
        "127.0.0.1:0",
    ]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    assert_eq!(node.event("message")["payload"], "hello");
    let others = || place.run(&["members", "--config", "node.toml", "--json"]);
    eventually("a mesh of one", || {
        others().objects().last().unwrap()["count"] == 1
    });
}
