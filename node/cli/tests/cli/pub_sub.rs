//! Publish/subscribe: patterns at the listener, headers and filters.

use rolecast_test_support::{Ended, Process, eventually};
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::place::{Place, spawn, spawn_with};

/// Runs a visitor, whose arguments contain no spaces, and asserts that it succeeds.
#[track_caller]
fn ok(place: &Place, seed: &str, line: &str, input: &str) -> Ended {
    let ended = place.visit_with_input(seed, &Vec::from_iter(line.split(' ')), input);
    assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
    ended
}

/// Starts a listener, and waits until the seed knows of its roles, so that every later visitor is told of them.
fn listen(place: &Place, (node, seed): &(Process, String), args: &[&str]) -> (Process, String) {
    let common = ["listen", "--seed", seed, "--listen", "127.0.0.1:0"];
    let listener = place.start(&[&common, args].concat());
    let started = listener.event("started");
    await_roles(node, &started["roles"], |id| *id == started["node"]);
    (listener, started["node"].as_str().unwrap().to_owned())
}

/// Reads a node's events until they list a member with these roles.
fn await_roles(node: &Process, roles: &Value, is_member: impl Fn(&Value) -> bool) {
    loop {
        let event: Value = serde_json::from_str(&node.line()).unwrap();
        if is_member(&event["node"]) && event["roles"] == *roles {
            return;
        }
    }
}

/// Asserts the role, the payload and the headers of the next such event.
#[track_caller]
fn assert_next(listener: &Process, event: &str, role: &str, payload: &str, headers: &Value) {
    let next = listener.event(event);
    let got = (&next["role"], &next["payload"], &next["headers"]);
    assert_eq!(got, (&role.into(), &payload.into(), headers), "{next}");
}

/// The first node of a mesh, which is its only elector.
fn start_elector(place: &Place) -> (Process, String) {
    let node = place.start(&["node", "--listen", "127.0.0.1:0", "--elector", "1/1"]);
    let seed = node.event("started")["addr"].as_str().unwrap().to_owned();
    (node, seed)
}

#[test]
fn a_subscriber_gets_every_kind_of_multicast_with_its_role_and_headers() {
    let place = Place::new();
    let mesh = start_elector(&place);
    let (all, _) = listen(&place, &mesh, &["orders:*", "--site", "ams"]);
    let only_europe = ["--where", "region=eu*", "--where", "Rush=yes"];
    let (europe, _) = listen(&place, &mesh, &[&["orders:*"], &only_europe[..]].concat());
    let send = |line: &str, input| ok(&place, &mesh.1, &format!("send {line}"), input);

    let sent = send("orders:new plain", "").stdout;
    assert!(sent.contains("2 receivers of orders:new"), "{sent}");
    assert_next(&all, "message", "orders:new", "plain", &json!({}));
    send("orders:new slow --header region=eu --in-site ams", "");
    assert_next(
        &all,
        "message",
        "orders:new",
        "slow",
        &json!({"region": "eu"}),
    );
    send("orders:new slow --header region=eu", "");
    all.event("message");

    let flags = "--header Region=eu-\"é\" -H rush:yes";
    let headers = json!({"region": "eu-\"é\"", "rush": "yes"});
    place.write("file", "one");
    for (mode, event, payloads) in [
        ("--multicast", "message", &["one", "two"][..]),
        ("--keep-last", "message", &["one", "two"]),
        ("--total-order", "message", &["one", "two"]),
        ("--file=file", "large", &["one"]),
    ] {
        let role = format!("orders:{mode}");
        send(&format!("{role} {mode} {flags}"), "one\ntwo\n");
        for listener in [&all, &europe] {
            for payload in payloads {
                assert_next(listener, event, &role, payload, &headers);
            }
        }
    }
}

#[test]
fn what_is_no_message_names_the_real_role_too() {
    let place = Place::new();
    let mesh = place.start_mesh();
    let (holder, _) = listen(&place, &mesh, &["orders:new"]);
    let (input, mut lines) = std::io::pipe().unwrap();
    let mut send = place.command(&["send", "orders:new", "--seed", &mesh.1]);
    send.args(["--secret-file", "mesh.secret", "--listen", "127.0.0.1:0"]);
    let _sender = spawn_with(send, input);
    let mut send_line = || std::io::Write::write_all(&mut lines, b"shoes\n").unwrap();
    send_line();
    holder.event("message");

    let (late, _) = listen(&place, &mesh, &["orders:*"]);
    // The sender learns of the subscriber at some point.
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let pause = std::time::Duration::from_millis(20);
            while stopped.recv_timeout(pause) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                send_line();
            }
        });
        let _stop = stop;
        assert_eq!(late.event("started")["role"], "orders:new");
    });
}

#[test]
fn a_subscriber_is_no_holder_for_requests_and_messages_to_one() {
    let place = Place::new();
    let mesh = place.start_mesh();
    let (audit, audit_id) = listen(&place, &mesh, &["orders:*"]);
    let seed = &mesh.1;
    for (line, why) in [
        ("request orders:new ?", "orders:* gets only multicasts"),
        ("request orders:new ? --all", "gets only multicasts"),
        ("send orders:new x --anycast", "gets only multicasts"),
        (
            "send --pattern orders:* x",
            "only for roles that have holders",
        ),
        ("send order:new x", "did you mean orders:new?"),
    ] {
        let args = Vec::from_iter(line.split(' ').chain(["--wait", "1s"]));
        eventually(line, || {
            let ended = place.visit(seed, &args);
            assert_eq!(ended.code, Some(1), "{ended:?}");
            ended.stderr.contains(why)
        });
    }

    let (_holder, _) = listen(&place, &mesh, &["orders:new", "--reply", "yes"]);
    let answers = ok(&place, seed, "request orders:new ? --all --json", "").objects();
    assert_eq!((answers.len(), &answers[0]["headers"]), (1, &json!({})));
    let to_audit = place.visit(seed, &["send", "orders:new", "x", "--to", &audit_id]);
    to_audit.assert_error(1, &["is no holder", "gets only multicasts"]);
    let sent = ok(&place, seed, "send --pattern orders:* last", "").stdout;
    assert!(sent.contains("2 receivers of orders:*"), "{sent}");
    assert_next(&audit, "message", "orders:new", "last", &json!({}));
}

#[test]
fn a_filter_applies_to_every_kind_of_listener_and_never_to_a_call() {
    let place = Place::new();
    let mesh = start_elector(&place);
    let seed = &mesh.1;
    place.write("file", "left out");
    let mut listeners = Vec::new();
    for (site, listens, to) in [
        ("unique", "db --unique", "db"),
        ("everyone", "*", "* --pattern"),
        (
            "service",
            "--own-service --service shop",
            "shop --of-service",
        ),
    ] {
        let line = format!("{listens} --where region=eu --reply yes --site {site}");
        let listener = place.start_listener(seed, &Vec::from_iter(line.split(' ')));
        if site == "unique" {
            listener.event("owner");
            ok(&place, seed, "send db out --total-order", "");
        }
        let to = format!("{to} --in-site {site} --wait 30s");
        for line in [
            format!("send {to} out --header region=us"),
            format!("send {to} --file file"),
            format!("send {to} in --header region=eu"),
            format!("send {to} single --anycast --header region=us"),
            format!("request {to} all --all --header region=us --timeout 30s"),
        ] {
            ok(&place, seed, &line, "");
        }
        for (payload, region) in [("in", "eu"), ("single", "us"), ("all", "us")] {
            let next = loop {
                let next: Value = serde_json::from_str(&listener.line()).unwrap();
                if next["event"] != "started" {
                    break next;
                }
            };
            let got = (&next["payload"], &next["headers"]);
            assert_eq!(
                got,
                (&payload.into(), &json!({"region": region})),
                "{site}: {next}"
            );
        }
        listeners.push(listener);
    }
    ok(&place, seed, "broadcast bye --header by=ann", "");
    let bye = mesh
        .0
        .event_where("message", |message| message["payload"] == "bye");
    assert_eq!(bye["headers"], json!({"by": "ann"}));
}

#[test]
fn commands_find_the_headers_of_their_request_or_job_and_no_others() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let start = |args: &[&str]| {
        let mut command = place.command(args);
        command.args([
            "--json",
            "--secret-file",
            "mesh.secret",
            "--profile",
            "local",
        ]);
        command.args(["--seed", &seed, "--listen", "127.0.0.1:0"]);
        command.env("ROLECAST_HEADER_STALE", "1");
        spawn(command)
    };
    let show = "env | grep ^ROLECAST_HEADER_";
    let holder = start(&[
        "listen",
        "db",
        "--reply-with",
        show,
        "--reply-header",
        "Cache: hit",
    ]);
    let retried = format!("{show}; [ $ROLECAST_ATTEMPT = 2 ]");
    let worker = start(&["work", "q", "--with", &retried]);
    let flags = "--header Trace-Id=$(id);é --header trace_id=other --wait 30s --timeout 30s";
    let variables = "ROLECAST_HEADER_TRACE_ID=$(id);é\n";
    let headers = json!({"trace-id": "$(id);é", "trace_id": "other"});

    let reply = ok(&place, &seed, &format!("request db ? {flags}"), "");
    assert_eq!(reply.stdout, variables);
    assert!(reply.stderr.contains("[cache=hit]"), "{reply:?}");
    assert_next(&holder, "message", "db", "?", &headers);
    for mode in ["--json", "--json --all"] {
        let reply = &ok(&place, &seed, &format!("request db ? {mode} {flags}"), "").objects()[0];
        let got = (&reply["payload"], &reply["headers"]);
        assert_eq!(got, (&variables.into(), &json!({"cache": "hit"})));
    }
    for mode in ["--text job", "--job monday --parts 1"] {
        let result = ok(&place, &seed, &format!("submit q {mode} {flags}"), "part");
        assert_eq!(result.stdout, variables);
        let job = worker.event("job");
        assert_eq!((&job["role"], &job["headers"]), (&"q".into(), &headers));
    }
}

#[test]
fn people_see_the_role_and_the_headers_and_scripts_only_the_payload() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let [text, raw] = [&[][..], &["--raw"]].map(|flags| {
        let mut command = place.command(&["listen", "orders:*", "--seed", &seed]);
        command.args(["--secret-file", "mesh.secret", "--profile", "local"]);
        command.args(["--listen", "127.0.0.1:0"]).args(flags);
        let listener = spawn(command);
        await_roles(&node, &json!(["orders:*"]), |_| true);
        listener
    });
    assert!(text.line().starts_with("orders:* is received by"));
    for (flags, end) in [("", "#1      shoes"), (" -H a=b", "#1      [a=b] shoes")] {
        ok(&place, &seed, &format!("send orders:new shoes{flags}"), "");
        let line = text.line();
        assert!(
            line.contains("  orders:new  ") && line.ends_with(end),
            "{line}"
        );
        assert_eq!(raw.line(), "shoes");
    }
}

#[test]
fn what_cannot_work_is_refused_with_the_reason() {
    let place = Place::new();
    let many = Vec::from_iter((0..33).map(|number| format!("-Hh{number}=")));
    let many = format!("broadcast x {}", many.join(" "));
    let long = format!("submit q --text x --header a={}", "x".repeat(8 << 10));
    for (line, why) in [
        ("listen a:* --reply x", "get no requests"),
        ("listen b a:* --reply-with cat", "a:* is a pattern"),
        ("listen a:* --unique", "only a role can be owned"),
        (
            "listen a:*:new",
            "a subscription has one '*', at its end: 'a:*'",
        ),
        ("listen a --filter region", "--where takes NAME=VALUE"),
        ("listen a --reply-header a=b", "add --reply"),
        ("listen a --where region", "--where takes NAME=VALUE"),
        ("send a x --header é=1", "is not a header name"),
        ("request a x --header a=\n", "control character"),
        (&many, "at most 32 headers"),
        (&long, "at most 8192 bytes"),
    ] {
        let args = Vec::from_iter(line.split(' '));
        place.run(&args).assert_error(2, &[why]);
    }
}

#[test]
fn overlapping_names_show_a_message_once() {
    let place = Place::new();
    let mesh = place.start_mesh();
    let (listener, _) = listen(&place, &mesh, &["a:*", "a:b:*", "a:b:c", "--dir", "files"]);
    place.write("file", &"x".repeat(3 << 20));
    for role in ["a:b:c", "a:b:d", "a:e"] {
        for (what, event) in [("text", "message"), ("--file=file", "large")] {
            ok(&place, &mesh.1, &format!("send {role} {what}"), "");
            let next: Value = serde_json::from_str(&listener.line()).unwrap();
            let got = (&next["event"], &next["role"], &next["problem"]);
            assert_eq!(got, (&event.into(), &role.into(), &Value::Null), "{next}");
        }
    }
}

#[test]
fn a_long_message_that_is_left_out_counts_as_taken() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let mut command = place.command(&["listen", "f", "--raw", "--where", "region=us"]);
    command.args(["--secret-file", "mesh.secret", "--profile", "local"]);
    command.args(["--seed", &seed, "--listen", "127.0.0.1:0"]);
    let raw = spawn(command);
    await_roles(&node, &json!(["f"]), |_| true);
    place.write("file", &"x".repeat((16 << 20) + 1));
    ok(
        &place,
        &seed,
        "send f --file file -H region=eu --timeout 50s",
        "",
    );
    ok(&place, &seed, "send f next -H region=us", "");
    assert_eq!(raw.line(), "next");
}

#[test]
fn the_habits_of_other_brokers_get_a_warning() {
    let place = Place::new();
    let listener = place.start(&[
        "listen",
        "a/#",
        "--where",
        "b!=c",
        "--listen",
        "127.0.0.1:0",
    ]);
    for hint in ["'a/*' matches", "only NAME=VALUE and NAME=PREFIX*"] {
        let warning = listener.complaint("warning").to_string();
        assert!(warning.contains(hint), "{warning}");
    }
    assert_eq!(listener.event("started")["where"], json!(["b!=c"]));
}

#[test]
fn a_sender_names_the_receiver_that_holds_it_up() {
    let place = Place::new();
    let mesh = place.start_mesh();
    let (_reads, _) = listen(&place, &mesh, &["a:b"]);
    // It blocks on its output, which is not read, and its node stays alive.
    let mut command = place.command(&["listen", "a:*", "--json", "--seed", &mesh.1]);
    command.args(["--secret-file", "mesh.secret", "--listen", "127.0.0.1:0"]);
    command
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null());
    let blocked = Process::start_unread(command);
    let joined = |event: &Value| event["roles"] == json!(["a:*"]);
    let id = loop {
        let event: Value = serde_json::from_str(&mesh.0.line()).unwrap();
        if joined(&event) {
            break event["node"].as_str().unwrap().to_owned();
        }
    };
    let lines = format!("{}\n", "x".repeat(1_000)).repeat(80);
    for role in ["a:b", "a:*"] {
        let args = ["send", role, "--pattern", "--json", "--timeout", "500ms"];
        // The first lines only fill the pipe. On a slow machine, the other receiver may be late too.
        eventually("the name of the blocked one alone", || {
            let ended = place.visit_with_input(&mesh.1, &args, &lines);
            ended.stderr.contains(&id[..10]) && ended.objects()[0]["awaited"] == json!([id])
        });
    }
    drop(blocked);
}

const AUDIT: &str =
    "[program.audit]\ncommand = ['sh', '-c', 'exec ROLECAST listen \"orders:*\"']\n";

#[test]
fn a_subscribing_program_is_ready_and_does_not_stand_in_for_a_holder() {
    let mut machine = Machine::new();
    machine.script("shop", "exec ROLECAST listen orders:new 'stock:*' --json");
    let shop = "[program.shop]\ncommand = './shop'\nroles = ['stock:*', 'orders:new']\nstart = 'on-demand'\n";
    let confused =
        AUDIT.replace("audit", "confused") + "roles = ['orders:paid']\nready-within = '3s'\n";
    let programs = format!("{AUDIT}roles = ['orders:*']\nmay = ['orders:*']\n{shop}{confused}");
    machine.start(&programs);
    let audit = machine.await_ready("audit");
    assert_eq!(machine.status("shop")["state"], "idle");
    machine.ok(&["send", "orders:new", "17 shoes", "--timeout", "30s"]);
    for program in ["shop", "audit"] {
        eventually(program, || {
            machine.ok(&["logs", program]).contains("17 shoes")
        });
    }
    machine.await_ready("shop");
    let failure = machine.await_failure("confused").to_string();
    assert!(failure.contains("hold the role orders:paid"), "{failure}");

    // The next daemon reads the patterns from its state.
    machine.daemon = None;
    machine.start(&programs);
    assert_eq!(machine.await_ready("audit"), audit);
}

#[test]
fn a_program_subscribes_only_within_its_restriction() {
    let mut machine = Machine::new();
    machine.start(&format!("{AUDIT}may = ['orders:new', 'orders:eu:*']\n"));
    eventually("the refusal", || {
        machine
            .run(&["logs", "audit"])
            .stdout
            .contains("and not orders:*")
    });
    for (key, why) in [
        (
            "may = ['orders:new']",
            "subscribes to orders:*, which its `may`",
        ),
        ("start = 'on-demand'", "never a subscriber"),
        ("check = { request = 'ping' }", "get no requests"),
        ("instances = [1, 2]", "name no queue"),
    ] {
        machine.configure(&format!("{AUDIT}roles = ['orders:*']\n{key}\n"));
        machine.run(&["reload"]).assert_error(1, &[why]);
    }
}
