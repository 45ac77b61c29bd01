//! Daemons in a mesh: routes over them, programs on demand, restrictions, operators, and own certificates.

use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::Signal;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rolecast::{LinkState, MeshEvent, Node};
use rolecast_test_support::{Process, eventually, run, tool};
use serde_json::Value;

use crate::machine::{ANSWER, Machine};
use crate::place::spawn;

/// A second machine in the mesh of the first one.
fn beside(first: &Machine, host: &str, more: &str) -> Machine {
    let mut machine = Machine::new();
    fs::copy(
        first.place.path("mesh.secret"),
        machine.place.path("mesh.secret"),
    )
    .unwrap();
    machine.node = machine.node.replace("rack-7", host) + &format!("seeds = ['{}']\n", first.addr);
    let daemon = machine.start(more);
    daemon.event_where("joined", |joined| joined["addr"] == first.addr);
    machine
}

async fn links(node: &Node) -> usize {
    let members = node.members().await.into_iter();
    members
        .filter(|member| matches!(member.link, LinkState::Direct { .. }))
        .count()
}

/// Asks until the node has so many links.
async fn await_links(node: &Node, wanted: usize, pause: Duration) {
    for _ in 0..20 {
        let reply = node
            .channel("answer")
            .request("?")
            .timeout(Duration::from_secs(30))
            .await;
        assert_eq!(reply.unwrap().payload.trim_ascii(), b"one");
        tokio::time::sleep(pause).await;
        if links(node).await == wanted {
            return;
        }
    }
    panic!("{:#?}", node.members().await);
}

#[test]
fn a_process_talks_over_the_daemons_and_goes_on_without_its_own() {
    let mut far = Machine::new();
    far.start(ANSWER);
    far.await_ready("answer");
    let mut near = beside(&far, "rack-8", "");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let attach = Node::builder()
        .attach_to(near.place.path("host.sock"))
        .start();
    let node = runtime.block_on(attach).unwrap();
    runtime.block_on(async {
        node.channel("answer").wait_for_holders(1).await.unwrap();
        await_links(&node, 1, Duration::from_secs(3)).await;
    });
    let epoch = node.epoch();

    near.daemon.take().unwrap().signal(Signal::SIGKILL);
    runtime.block_on(await_links(&node, 2, Duration::from_millis(500)));
    // The next daemon has another key.
    fs::remove_dir_all(near.place.path("state")).unwrap();
    near.start("");
    runtime.block_on(await_links(&node, 1, Duration::from_secs(5)));
    assert_eq!(node.epoch(), epoch);
}

#[test]
fn a_request_a_multicast_and_a_job_start_a_program_which_stops_when_it_is_idle() {
    let mut machine = Machine::new();
    let on_demand = "start = 'on-demand'\nidle-stop = '1s'\n";
    let worker = "[program.jobs]\ncommand = ['sh', '-c', 'exec ROLECAST work jobs --with \"sleep 4; cat\"']\nroles = ['jobs']\n";
    let check = "check = { every = '200ms', within = '10s' }\n";
    machine.start(&format!("{ANSWER}{on_demand}{check}{worker}{on_demand}"));
    let is_idle = |name| machine.status(name)["state"] == "idle";
    assert!(is_idle("answer") && is_idle("jobs"));
    assert_eq!(machine.answer(), "one");
    assert!(is_idle("jobs"));
    eventually("checks are no work", || is_idle("answer"));
    machine.ok(&["send", "answer", "wake up", "--timeout", "30s"]);
    assert!(machine.ok(&["logs", "answer"]).contains("wake up"));

    // The job takes longer than `idle-stop`.
    machine.place.write("job", "a job");
    assert_eq!(machine.ok(&["submit", "jobs", "job"]), "a job");
    assert_ne!(machine.status("jobs")["state"], "stopping");
    eventually("the worker is idle", || is_idle("jobs"));
    assert_eq!(machine.status("jobs")["restarts"], 0);

    machine.ok(&["stop", "answer"]);
    let stopped = machine.run(&["request", "answer", "?", "--wait", "1s"]);
    assert_eq!(
        (stopped.code, machine.pids("answer")),
        (Some(1), vec![]),
        "{stopped:?}"
    );
}

#[test]
fn instances_come_while_jobs_wait_and_go_afterwards() {
    let mut machine = Machine::new();
    machine.script(
        "worker",
        "exec ROLECAST work jobs --with 'until [ -e go ]; do sleep 0.1; done; cat'",
    );
    machine.start("[program.jobs]\ncommand = './worker'\nroles = ['jobs']\ninstances = [1, 3]\nidle-stop = '1s'\n");
    assert_eq!(machine.await_ready("jobs").len(), 1);
    machine.place.write("job", "a job");
    let submit = || spawn(machine.command(&["submit", "jobs", "job"]));
    let mut clients: Vec<Process> = (0..5).map(|_| submit()).collect();
    eventually("three workers", || machine.status("jobs")["ready"] == 3);
    thread::sleep(Duration::from_secs(3));
    assert_eq!(machine.pids("jobs").len(), 3);
    machine.place.write("go", "");
    for client in &mut clients {
        assert_eq!(client.wait(), Some(0));
    }
    eventually("one worker", || machine.pids("jobs").len() == 1);
}

#[test]
fn a_program_and_what_it_runs_may_use_their_roles_only() {
    let mut machine = Machine::new();
    machine.replier("asks", "ROLECAST request db \"?\" 2>&1; true");
    machine.script("db", "exec ROLECAST listen db --reply-with \"echo secret\"");
    let programs = |may| {
        format!(
            "[program.answer]\ncommand = './asks'\nroles = ['answer']\nmay = {may}\n[program.db]\ncommand = './db'\nroles = ['db']\n"
        )
    };
    machine.start(&programs("['answer', 'log:*']"));
    machine.await_ready("db");
    machine.await_ready("answer");
    let refused = machine.answer();
    assert!(
        refused.contains("may use only answer, log:*, and not db"),
        "{refused}"
    );
    machine.configure(&programs("['answer', 'db']"));
    machine.ok(&["reload"]);
    assert_eq!(machine.answer().lines().next(), Some("secret"));
    machine.configure(&programs("['db']"));
    machine
        .run(&["reload"])
        .assert_error(1, &["the role answer", "`may`"]);
}

#[test]
fn every_member_lists_the_programs_of_other_machines() {
    let mut first = Machine::new();
    first.start(ANSWER);
    let desk = beside(&first, "rack-8", "");
    first.await_ready("answer");
    let listed = desk
        .run(&["programs", "--on", "RACK-7", "--json"])
        .objects();
    assert_eq!(
        (&listed[0]["host"], &listed[0]["program"]),
        (&"rack-7".into(), &"answer".into())
    );
    desk.run(&["programs", "--on", "rack-9"])
        .assert_error(1, &["no daemon is called rack-9", "rack-8"]);
}

#[test]
fn only_operators_change_programs_from_other_machines() {
    let mut first = Machine::new();
    first.node += "site = 'ams'\n";
    first.start(ANSWER);
    let second = beside(&first, "rack-8", &format!("site = 'ams'\n{ANSWER}"));
    let desk = beside(&first, "desk", "site = 'ams'\n");
    first.await_ready("answer");
    let key = desk.ok(&["operator", "new"]);
    assert_eq!(desk.ok(&["operator", "show"]), key);
    desk.ok(&["operator", "new", "--out", "stranger.key"]);
    let is_refused = |args: &[&str], why: &str| {
        let ended = desk.run(&[&["stop", "answer", "--on", "rack-7"], args].concat());
        assert!(
            ended.code == Some(1) && ended.stderr.contains(why),
            "{ended:?}"
        );
        let logged = first.daemon.as_ref().unwrap().event("order-refused")["detail"].to_string();
        assert!(
            logged.contains("at 127.0.0.1:")
                && logged.contains("stop answer")
                && logged.contains(why),
            "{logged}"
        );
    };
    is_refused(&[], "has no `operators`");
    first.configure(&format!("operators = ['{key}']\n{ANSWER}"));
    second.configure(&format!(
        "site = 'ams'\noperators = ['{}']\n{ANSWER}",
        key.to_uppercase()
    ));
    first.ok(&["reload"]);
    second.ok(&["reload"]);
    is_refused(
        &["--operator-key", "stranger.key"],
        "is not among the `operators`",
    );
    assert_eq!(first.status("answer")["state"], "ready");

    // The file is longer than one piece.
    desk.script(
        "two",
        &format!(
            "exec ROLECAST listen answer --reply-with 'echo two'\n#{}",
            "x".repeat(600_000)
        ),
    );
    second.await_ready("answer");
    let deployed = desk.run(&["deploy", "answer", "two", "--site", "ams", "--json"]);
    let versions: Vec<Value> = deployed
        .objects()
        .iter()
        .map(|status| status["version"].clone())
        .collect();
    assert_eq!(versions, [2, 2], "{deployed:?}");
    assert_eq!(desk.answer(), "two");
    desk.ok(&["stop", "answer", "--on", "rack-8"]);
    desk.ok(&["revert", "answer", "--on", "rack-7"]);
    assert_eq!(desk.answer(), "one");
    let unknown = desk.run(&["deploy", "shell", "two", "--on", "rack-7"]);
    assert!(
        unknown.code == Some(1) && unknown.stderr.contains("no program shell"),
        "{unknown:?}"
    );
}

#[test]
fn a_daemon_with_own_certificates_vouches_for_its_processes() {
    let authority = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&authority).unwrap().pem();
    let issuer = Issuer::new(params, authority);
    let machine = |seeds: &str, programs: &str| {
        let mut machine = Machine::new();
        machine.place.write("ca.pem", &ca);
        for name in ["node", "process"] {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ClientAuth,
                ExtendedKeyUsagePurpose::ServerAuth,
            ];
            machine.place.write(
                &format!("{name}.pem"),
                &params.signed_by(&key, &issuer).unwrap().pem(),
            );
            machine
                .place
                .write(&format!("{name}.key"), &key.serialize_pem());
        }
        let files =
            format!("ca = 'ca.pem'\ncert = 'node.pem'\nkey = 'node.key'\nseeds = [{seeds}]");
        machine.node = machine.node.replace("secret-file = 'mesh.secret'", &files);
        machine.start(programs);
        machine
    };
    let own = "[program.own]\ncommand = ['sh', '-c', 'exec ROLECAST listen own --reply-with cat --ca ca.pem --cert process.pem --key process.key']\nroles = ['own']\n";
    let far = machine("", &format!("{ANSWER}{own}"));
    let near = machine(&format!("'{}'", far.addr), "");
    far.await_ready("own");
    assert_eq!(near.answer(), "one");

    let file = |name| near.place.path(name);
    let builder = Node::builder().attach_to(file("host.sock"));
    let builder =
        builder.certificate_files(file("ca.pem"), file("process.pem"), file("process.key"));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let node = builder.start().await.unwrap();
        for (role, has_link) in [("answer", false), ("own", true)] {
            let channel = node.channel(role).direct();
            channel.wait_for_holders(1).await.unwrap();
            let reply = channel
                .request("?")
                .timeout(Duration::from_secs(30))
                .await
                .unwrap();
            let members = node.members().await;
            let holder = members
                .iter()
                .find(|member| member.id == reply.node)
                .unwrap();
            assert_eq!(
                matches!(holder.link, LinkState::Direct { .. }),
                has_link,
                "{holder:?}"
            );
        }
    });
}

#[test]
fn a_program_without_file_descriptors_fails_alone() {
    let mut machine = Machine::new();
    machine.script("greedy", "ulimit -n 5\nexec ROLECAST listen greedy");
    machine.start(&format!(
        "{ANSWER}[program.greedy]\ncommand = './greedy'\nroles = ['greedy']\n"
    ));
    let exit = machine.await_failure("greedy");
    assert!(
        exit["output"]
            .as_str()
            .unwrap()
            .contains("Too many open files"),
        "{exit}"
    );

    // Connections to the daemon cost descriptors of the daemon too.
    let connect = |_| std::os::unix::net::UnixStream::connect(machine.place.path("host.sock"));
    let _hoard: Vec<_> = (0..200).map(connect).collect();
    machine.await_ready("answer");
    assert_eq!(machine.answer(), "one");
    assert_eq!(machine.status("answer")["restarts"], 0);
}

#[test]
fn http_shows_programs_and_changes_them_with_a_token_only() {
    let mut machine = Machine::new();
    machine.place.write("token", "sixteen-letters-or-more\n");
    for (http, changed) in [
        ("'127.0.0.1:0'", "403"),
        ("'0.0.0.0:0'\nhttp-token-file = 'token'", "403"),
        (
            "'0.0.0.0:0'\nhttp-token-file = 'token'\nhttp-control = true",
            "200",
        ),
    ] {
        machine.daemon = None;
        machine.start(&format!("http = {http}\n{ANSWER}"));
        machine.page = machine.page.replace("0.0.0.0", "127.0.0.1");
        machine.await_ready("answer");
        let curl = |method: &str, path: &str| {
            let mut curl = std::process::Command::new("curl");
            curl.args(["-s", "--noproxy", "*", "-w", "%{http_code}", "-X", method]);
            curl.args(["-H", "Authorization: Bearer sixteen-letters-or-more"]);
            curl.arg(format!("{}{path}", machine.page));
            run(curl, "").stdout
        };
        assert!(curl("GET", "v1/programs").contains(r#""state":"ready""#));
        assert!(curl("GET", "v1/programs/other").ends_with("404"));
        assert!(curl("GET", "metrics").contains(r#",program="answer",state="ready"} 1"#));
        let stopped = curl("POST", "v1/programs/answer/stop");
        assert!(stopped.ends_with(changed), "{stopped}");
        assert_eq!(machine.pids("answer").is_empty(), changed == "200");
        if changed != "200" {
            let logged =
                machine.daemon.as_ref().unwrap().event("order-refused")["detail"].to_string();
            assert!(
                logged.contains("from 127.0.0.1:") && logged.contains("stop answer"),
                "{logged}"
            );
        }
    }
}

#[test]
fn a_reload_withdraws_a_token_despite_a_mistake_in_the_configuration() {
    let mut machine = Machine::new();
    let http = "http = '127.0.0.1:0'\nhttp-token-file = 'token'\n";
    machine.place.write("token", "the-token-that-has-leaked\n");
    machine.start(http);
    for (mistake, token) in [
        ("store-maximum = 1", "a-token-of-sixteen-letters"),
        ("site = 'unclosed", "another-of-sixteen-letters"),
    ] {
        machine.place.write("token", token);
        machine.configure(&format!("{http}{mistake}\n"));
        let reload = machine.run(&["reload", "--config", "node.toml"]);
        reload.assert_error(2, &["node.toml", "line 9"]);
        let mut curl = std::process::Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-w", "%{http_code}"]);
        curl.args(["-H", &format!("Authorization: Bearer {token}")]);
        curl.arg(format!("{}v1/node", machine.page));
        let answer = run(curl, "").stdout;
        assert!(answer.ends_with("200"), "{answer}");
    }
}

#[test]
fn the_crash_of_an_attached_process_is_known_behind_another_daemon_at_once() {
    let mut far = Machine::new();
    far.node = far.node.replace("'local'", "'wan'");
    far.start("");
    let near = beside(&far, "rack-8", "");
    let victim = spawn(far.command(&["listen", "victim"]));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let witness = Node::builder().attach_to(near.place.path("host.sock"));
        let witness = witness.start().await.unwrap();
        witness.channel("victim").wait_for_holders(1).await.unwrap();
        let mut events = witness.watch();
        victim.signal(Signal::SIGKILL);
        let down = async { while !matches!(events.next().await.unwrap(), MeshEvent::Down(_)) {} };
        // With this profile, probes would take twelve seconds at least.
        tokio::time::timeout(Duration::from_secs(11), down)
            .await
            .unwrap();
    });
}

#[test]
fn a_daemon_that_sees_only_its_own_programs_is_not_ready() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap();
    let mut machine = Machine::new();
    machine.start(&format!(
        "seeds = ['{seed}']\nhttp = '127.0.0.1:0'\n{ANSWER}"
    ));
    machine.await_ready("answer");
    let url = format!("{}readyz", machine.page);
    let answer = tool("curl", &["-s", "--noproxy", "*", &url]).unwrap();
    assert!(answer.contains("has not found the mesh"), "{answer}");
}

#[test]
fn nothing_is_published_through_a_daemon_until_it_has_reached_its_seed() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let mut machine = Machine::new();
    machine.start(&format!(
        "seeds = ['{seed}']\nhttp = '127.0.0.1:0'\n{ANSWER}"
    ));
    machine.await_ready("answer");
    let path = "v1/roles/news/messages?if_nobody=drop&timeout=0.2";
    let url = format!("{}{path}", machine.page);
    let post = || tool("curl", &["-s", "--noproxy", "*", "-d", "x", &url]).unwrap();
    let problem: Value = serde_json::from_str(&post()).unwrap();
    assert_eq!(problem["may_have_arrived"], false, "{problem}");
    assert!(problem["detail"].to_string().contains(&seed), "{problem}");
    let refused = machine.run(&["publish", "news", "x", "--timeout", "1s"]);
    refused.assert_error(1, &["not sent", "has not reached its seeds"]);

    drop(silent);
    let _seed = machine.place.start(&["node", "--listen", &seed]);
    machine.shell("rolecast publish news x --timeout 60s");
    assert!(post().contains(r#""holders":0"#));
}
