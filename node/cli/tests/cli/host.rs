//! `rolecast node` as the daemon of a machine, with real programs: scripts around `rolecast listen` and `rolecast work`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use rolecast::Node;
use rolecast_test_support::{eventually, is_running, run, skip, tool};
use serde_json::Value;

use crate::machine::{ANSWER, Machine};
use crate::place::spawn;

fn signal(pid: u64, signal: Signal) {
    kill(Pid::from_raw(pid.try_into().unwrap()), signal).unwrap();
}

#[test]
fn programs_start_in_order_attach_and_are_started_again() {
    let mut machine = Machine::new();
    machine.script(
        "worker",
        "echo \"$GREETING $ROLECAST_INSTANCE\"\nexec ROLECAST work jobs --with cat",
    );
    let worker = "[program.a-worker]\ncommand = './worker'\nroles = ['jobs']\nafter = ['answer']\ninstances = 2\nenv = { GREETING = 'hello' }\n";
    let daemon = machine.start(&format!("{ANSWER}{worker}"));
    assert_eq!(daemon.event("program-started")["program"], "answer");
    daemon.event_where("program-ready", |event| event["program"] == "answer");
    assert_eq!(daemon.event("program-started")["program"], "a-worker");
    assert_eq!(machine.await_ready("a-worker").len(), 2);
    assert_eq!(machine.answer(), "one");
    machine.place.write("job", "a job");
    assert_eq!(machine.ok(&["submit", "jobs", "job"]), "a job");
    let logs = machine.ok(&["logs", "a-worker"]);
    assert!(
        logs.contains("1 | hello 1\n") && logs.contains("2 | hello 2\n"),
        "{logs}"
    );
    let members = machine.run(&["members", "--json"]).objects();
    let program = members
        .iter()
        .find(|member| member["roles"][0] == "answer")
        .unwrap();
    assert_eq!(
        (&program["host"], &program["service"]),
        (&"rack-7".into(), &"answer".into()),
        "{program}"
    );

    let before = machine.pids("answer");
    signal(before[0], Signal::SIGKILL);
    assert_eq!(
        machine.await_failure("answer")["reason"],
        "it was killed by SIGKILL"
    );
    assert_ne!(machine.await_ready("answer"), before);
    assert_eq!(machine.status("answer")["restarts"], 1);
}

#[test]
fn programs_outlive_the_daemon_and_are_found_again() {
    let mut machine = Machine::new();
    let others =
        "[program.off]\ncommand = ['sleep', '600']\n[program.dies]\ncommand = ['sleep', '600']\n";
    machine.start(&format!(
        "{ANSWER}{others}[program.removed]\ncommand = ['sleep', '600']\n"
    ));
    let [answer, dies, removed] =
        ["answer", "dies", "removed"].map(|name| machine.await_ready(name));
    machine.ok(&["stop", "off"]);
    machine
        .place
        .run(&["node", "--config", "node.toml", "--state-dir", "other"])
        .assert_error(1, &["another daemon runs at"]);
    machine.daemon = None;
    machine
        .run(&["programs"])
        .assert_error(1, &["no daemon runs at"]);
    signal(dies[0], Signal::SIGKILL);

    machine.start(&format!("{ANSWER}{others}"));
    assert_eq!(machine.await_ready("answer"), answer);
    assert_eq!(machine.answer(), "one");
    assert_ne!(machine.await_ready("dies"), dies);
    assert_eq!(machine.status("off")["state"], "stopped");
    eventually("the end of a program that is not configured", || {
        !is_running(removed[0])
    });
    machine.ok(&["stop", "answer"]);
    assert!(!is_running(answer[0]));
    machine.ok(&["start", "answer"]);
    assert_eq!(machine.answer(), "one");
}

#[test]
fn a_deploy_and_a_revert_lose_no_request() {
    let mut machine = Machine::new();
    machine.replier("one", "sleep 0.05; echo one");
    machine.replier("two", "sleep 0.05; echo two");
    machine.start(&format!("{ANSWER}instances = 2\n"));
    machine.await_ready("answer");
    let is_over = AtomicBool::new(false);
    let ask = async |node: &Node| {
        let channel = node.channel("answer");
        let mut seen = Vec::new();
        channel.wait_for_holders(2).await.unwrap();
        let mut is_last = false;
        while !is_last {
            // The last request begins after the revert has ended.
            is_last = is_over.load(Ordering::Relaxed);
            let reply = channel
                .request("?")
                .timeout(Duration::from_secs(30))
                .await
                .unwrap();
            seen.push(String::from_utf8_lossy(&reply.payload).trim().to_owned());
        }
        seen
    };
    let socket = machine.place.path("host.sock");
    let seen = thread::scope(|scope| {
        let clients = scope.spawn(|| {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                let node = Node::builder().attach_to(socket).start().await.unwrap();
                futures_util::future::join_all((0..4).map(|_| ask(&node))).await
            })
        });
        let changes = [
            machine.run(&["deploy", "answer", "two", "--json"]),
            machine.run(&["revert", "answer", "--json"]),
        ];
        is_over.store(true, Ordering::Relaxed);
        let versions = changes
            .each_ref()
            .map(|change| change.objects().pop().unwrap_or_default()["version"].clone());
        assert_eq!(versions, [2, 1], "{changes:?}");
        clients.join().unwrap().concat()
    });
    assert!(
        seen.contains(&"two".to_owned()) && seen.last().unwrap() == "one",
        "{seen:?}"
    );
    assert_eq!(machine.status("answer")["restarts"], 0);
    machine
        .run(&["revert", "answer"])
        .assert_error(1, &["no earlier version"]);
}

#[test]
fn sigterm_comes_only_when_the_roles_are_released() {
    let mut machine = Machine::new();
    // The holder is outside the group, so no signal makes it leave; the script asks for it when SIGTERM comes.
    let on_term = "ROLECAST request answer x --wait 300ms; echo $? >asked; exit";
    machine.script(
        "one",
        &format!(
            "trap '{on_term}' TERM\nsetsid ROLECAST listen answer --reply one &\nsleep 600 & wait"
        ),
    );
    machine.start(ANSWER);
    machine.await_ready("answer");
    assert_eq!(machine.answer(), "one");
    machine.ok(&["stop", "answer"]);
    assert_eq!(
        fs::read_to_string(machine.place.path("asked")).unwrap(),
        "1\n"
    );
}

#[test]
fn a_worker_finishes_its_job_before_it_is_stopped() {
    let mut machine = Machine::new();
    machine.script(
        "worker",
        "exec ROLECAST work jobs --with 'ROLECAST request answer x --timeout 60s'",
    );
    // The job's own request is under way when the worker is told to leave.
    machine.replier(
        "one",
        "touch begun; until [ -e go ]; do sleep 0.05; done; printf kept",
    );
    machine.start(&format!(
        "{ANSWER}[program.worker]\ncommand = './worker'\nroles = ['jobs']\nafter = ['answer']\n"
    ));
    machine.await_ready("worker");
    let submit =
        spawn(machine.command(&["submit", "jobs", "node.toml", "--attempts", "1", "--json"]));
    eventually("the job's start", || machine.place.path("begun").exists());
    let mut stop = spawn(machine.command(&["stop", "worker"]));
    eventually("the stop", || {
        machine.status("worker")["state"] == "stopping"
    });
    machine.place.write("go", "");
    assert_eq!(submit.event("result")["payload"], "kept");
    assert_eq!(stop.wait(), Some(0));
}

#[test]
fn a_version_that_fails_is_removed_and_the_old_one_never_stops() {
    let mut machine = Machine::new();
    machine.script("dies", "echo 'no database'; exit 3");
    machine.script("idles", "exec ROLECAST listen other");
    machine.replier("refuses", "exit 1");
    machine.start(&format!("{ANSWER}ready-within = '10s'\ncheck = {{ request = 'ping', every = '200ms', within = '20s' }}\n"));
    let pids = machine.await_ready("answer");
    for (file, why) in [
        (
            "dies",
            "it ended with code 3; its last line was: no database",
        ),
        ("idles", "did not hold the role answer within 10s"),
        ("refuses", "failed its check 3 times"),
        ("missing", "missing cannot be deployed"),
    ] {
        machine
            .run(&["deploy", "answer", file])
            .assert_error(1, &[why]);
        assert_eq!(
            (machine.pids("answer"), &machine.status("answer")["version"]),
            (pids.clone(), &1.into())
        );
    }
    let copies = fs::read_dir(machine.place.path("state/programs/answer/versions")).unwrap();
    let is_first = |copy: fs::DirEntry| copy.path().join("one").exists();
    assert_eq!(copies.flatten().map(is_first).collect::<Vec<_>>(), [true]);
    assert_eq!(machine.answer(), "one");
}

#[test]
fn instances_that_were_replaced_come_back_if_a_later_one_fails() {
    let mut machine = Machine::new();
    machine.script(
        "half",
        "[ $ROLECAST_INSTANCE = 1 ] && exec ROLECAST listen answer --reply half",
    );
    machine.start(&format!("{ANSWER}instances = 2\n"));
    let second = machine.await_ready("answer")[1];
    machine
        .run(&["deploy", "answer", "half"])
        .assert_error(1, &["stays as it was, at version 1"]);
    let status = machine.status("answer");
    let processes = status["processes"].as_array().unwrap();
    assert!(
        processes.len() == 2 && processes.iter().all(|process| process["version"] == 1),
        "{status}"
    );
    assert!(is_running(second));
}

#[test]
fn three_versions_are_kept_with_their_data_and_outlast_the_daemon() {
    let mut machine = Machine::new();
    machine.start(ANSWER);
    for version in ["2", "3", "4", "5"] {
        machine.replier("next", &format!("echo {version} ${{ROLECAST_DATA##*/}}"));
        machine.ok(&["deploy", "answer", "next"]);
    }
    assert_eq!(
        fs::read_dir(machine.place.path("state/programs/answer/versions"))
            .unwrap()
            .count(),
        3
    );
    fs::create_dir(machine.place.path("monday")).unwrap();
    machine.ok(&["deploy", "answer", "--data", "monday"]);
    assert_eq!(machine.answer(), "5 monday");
    machine.daemon = None;
    machine.start(ANSWER);
    machine.await_ready("answer");
    for expected in ["5", "4"] {
        machine.ok(&["revert", "answer"]);
        assert_eq!(machine.answer(), expected);
    }
}

#[test]
fn neither_rebuilds_nor_failed_deploys_leave_copies_behind() {
    let mut machine = Machine::new();
    machine.start(ANSWER);
    let copies = || {
        let versions = fs::read_dir(machine.place.path("state/programs/answer/versions"));
        versions.map_or(0, Iterator::count)
    };
    for build in ["second", "the third"] {
        let crashed = machine.await_ready("answer");
        machine.replier("one", &format!("echo {build}"));
        signal(crashed[0], Signal::SIGKILL);
        eventually("the restart", || {
            machine.pids("answer").iter().any(|pid| *pid != crashed[0])
        });
        machine.await_ready("answer");
        assert_eq!(machine.answer(), build);
    }
    eventually("a single copy", || copies() == 1);

    fs::create_dir(machine.place.path("data")).unwrap();
    machine
        .run(&["deploy", "answer", "data", "--data", "data", "--copy"])
        .assert_error(1, &["cannot be deployed"]);
    assert_eq!(copies(), 1);
}

#[test]
fn the_claim_to_a_unique_role_that_the_old_version_owns_counts_as_ready() {
    let mut machine = Machine::new();
    for name in ["one", "two"] {
        machine.script(
            name,
            &format!("exec ROLECAST listen answer --unique --reply {name}"),
        );
    }
    machine.start(&format!("elector = '1/1'\n{ANSWER}"));
    machine.await_ready("answer");
    assert_eq!(machine.answer(), "one");
    machine.ok(&["deploy", "answer", "two"]);
    assert_eq!(machine.answer(), "two");
}

#[test]
fn a_reload_touches_only_what_has_changed() {
    let mut machine = Machine::new();
    let sleeper =
        |name: &str, more: &str| format!("[program.{name}]\ncommand = ['sleep', '600']\n{more}\n");
    machine.start(
        &[
            sleeper("same", ""),
            sleeper("more", ""),
            sleeper("other", ""),
            sleeper("gone", ""),
        ]
        .concat(),
    );
    let [same, more, other, gone] =
        ["same", "more", "other", "gone"].map(|name| machine.await_ready(name));
    let changed = [
        sleeper("same", ""),
        sleeper("more", "instances = 2"),
        sleeper("other", "env = { A = 1 }"),
        sleeper("added", ""),
    ]
    .concat();
    machine.configure(&changed);
    assert_eq!(machine.run(&["reload", "--json"]).objects().len(), 4);
    assert_eq!(machine.pids("same"), same);
    assert!(matches!(machine.pids("more")[..], [first, _] if first == more[0]));
    assert!(!is_running(other[0]) && !is_running(gone[0]));
    assert_eq!(
        [
            &machine.status("other")["ready"],
            &machine.status("added")["ready"]
        ],
        [1, 1]
    );
    assert_eq!(machine.status("gone"), Value::Null);
    machine.configure(&format!("{changed}instance = 2"));
    machine
        .run(&["reload"])
        .assert_error(1, &["nothing was changed", "did you mean `instances`?"]);
    machine.ok(&["restart", "same"]);
    assert!(!is_running(same[0]) && machine.status("same")["ready"] == 1);
    machine
        .run(&["restart", "sane"])
        .assert_error(1, &["there is no program sane", "added, more, other, same"]);
}

#[test]
fn a_reload_with_a_mistaken_role_or_check_ends_no_instance() {
    let mut machine = Machine::new();
    machine.replier("one", "grep -v bad");
    machine.start(ANSWER);
    let pids = machine.await_ready("answer");
    for (programs, why) in [
        (
            ANSWER.replace("['answer']", "['anwser']\nready-within = '2s'"),
            "the role anwser",
        ),
        (
            format!("{ANSWER}check = {{ request = 'bad', every = '100ms' }}"),
            "failed its check",
        ),
    ] {
        machine.configure(&programs);
        machine
            .run(&["reload"])
            .assert_error(1, &["stays as it was", why]);
        assert_eq!(machine.pids("answer"), pids);
    }
}

#[test]
fn programs_that_misbehave_are_explained_and_harm_no_other() {
    let mut machine = Machine::new();
    machine.place.write("plain", "echo");
    machine.script("windows", "");
    machine.place.write("windows", "#!/bin/sh\r\necho\r\n");
    machine.script("forks", "setsid sleep 600 & echo $! >>forked; sleep 0.2");
    machine.script("stubborn", "trap '' TERM; sleep 600 & echo $! >child; wait");
    machine.script(
        "loud",
        "head -c 40000000 /dev/zero | tr '\\0' '\\n'; exec sleep 600",
    );
    let names = ["missing", "plain", "windows", "forks", "stubborn", "loud"];
    let programs =
        names.map(|name| format!("[program.{name}]\ncommand = './{name}'\nstop-within = '1s'\n"));
    machine.start(&format!(
        "{ANSWER}{}[program.stranger]\ncommand = 'true'\nuser = 'no-such-user'\n",
        programs.concat()
    ));
    for (name, why) in [
        ("missing", "./missing does not exist"),
        ("plain", "./plain is not executable"),
        ("windows", "Windows (CRLF) line endings"),
        ("forks", "must stay in the foreground"),
        ("stranger", "there is no user no-such-user"),
    ] {
        let reason = machine.await_failure(name)["reason"].to_string();
        assert!(reason.contains(why), "{name}: {reason}");
    }
    let first_pid = |file| {
        fs::read_to_string(machine.place.path(file))
            .unwrap()
            .lines()
            .next()
            .unwrap()
            .to_owned()
    };
    let is_reaped = |pid: &str| !std::path::Path::new("/proc").join(pid).exists();
    eventually("the end of what forked away", || {
        is_reaped(&first_pid("forked"))
    });
    let stubborn = machine.await_ready("stubborn");
    machine.ok(&["stop", "stubborn"]);
    eventually("the end of the group", || {
        is_reaped(&stubborn[0].to_string()) && is_reaped(&first_pid("child"))
    });
    let log = |name: &str| {
        fs::metadata(machine.place.path("state/programs/loud").join(name)).map(|file| file.len())
    };
    eventually("a rotation", || {
        log("1.log.1").is_ok() && log("1.log").unwrap() <= 8 << 20
    });
    // The pauses double from 100 ms, so that a minute has fewer than a dozen starts.
    assert!(machine.status("missing")["restarts"].as_u64().unwrap() < 12);
    machine.await_ready("answer");
    assert_eq!(
        (machine.answer(), &machine.status("answer")["restarts"]),
        ("one".to_owned(), &0.into())
    );
}

#[test]
fn what_is_wrong_with_a_program_in_the_file_is_named_before_anything_starts() {
    let machine = Machine::new();
    for (programs, why) in [
        (
            "[program.a]\ncommand = 'true'\nafter = ['b']\n[program.b]\ncommand = 'true'\nafter = ['a']",
            "a after b after a",
        ),
        (
            "[program.a]\ncommand = 'true'\nstop_within = '1s'",
            "line 9: the key `stop_within` is unknown; did you mean `stop-within`?",
        ),
        (
            "[program.a]\ncommand = 'sleep 5'",
            "`command` should be a list",
        ),
        ("[program.a]\nroles = ['a']", "needs a `command`"),
        (
            "[program.a]\nattach-users = ['b']",
            "move it above the first",
        ),
        ("[program.a]\nstop-signal = 'STOPP'", "the name of a signal"),
        (
            "[program.a]\ncheck = { tcp = 'localhost' }",
            "a host and a port",
        ),
        (
            "[program.a]\ncheck = { http = 'https://a' }",
            "does not speak HTTPS",
        ),
        (
            "[program.a]\ncheck = { http = 'a', tcp = 'a:1' }",
            "only one of",
        ),
        ("[program]\ncommand = 'true'", "such as [program.resize]"),
        (
            "[program.'../a']\ncommand = 'true'",
            "should begin with a letter or digit",
        ),
        (
            "[program.a]\ncommand = 'true'\ninstances = 1000",
            "from 1 to 256",
        ),
        (
            "[program.a]\ncommand = 'true'\nroles = ['a']\ncheck = { every = 'often' }",
            "`every`: a duration",
        ),
    ] {
        machine.configure(programs);
        machine
            .place
            .run(&["node", "--config", "node.toml"])
            .assert_error(2, &[why]);
    }
    assert!(!machine.place.path("state").exists());
}

#[test]
fn a_restart_whose_rollback_fails_says_that_the_program_is_down() {
    let mut machine = Machine::new();
    machine.start("[program.app]\ncommand = ['sh', '-c', 'test ! -e broken && exec sleep 600']\n");
    machine.await_ready("app");
    let unchanged = machine.run(&["reload"]);
    assert_eq!(unchanged.stderr, "no program has changed\n");
    machine.place.write("broken", "");
    machine
        .run(&["restart", "app"])
        .assert_error(1, &["app is not ready", "The rollback failed too"]);
}

#[test]
fn commands_give_up_on_a_suspended_daemon_and_change_nothing() {
    let mut machine = Machine::new();
    machine.start("[program.app]\ncommand = ['sleep', '600']\n");
    let pids = machine.await_ready("app");
    let daemon = machine.daemon.as_ref().unwrap();
    daemon.signal(Signal::SIGSTOP);
    let mut listing = spawn(machine.command(&["programs"]));
    let stop = machine.run(&["stop", "app"]);
    assert_eq!((stop.code, listing.wait()), (Some(1), Some(1)));
    assert!(stop.stderr.contains("has not answered"), "{stop:?}");
    daemon.signal(Signal::SIGCONT);
    assert_eq!(machine.await_ready("app"), pids);
}

#[test]
fn an_idle_daemon_without_programs_rarely_wakes_up() {
    let mut machine = Machine::new();
    let pid = machine.start("").pid();
    let wake_ups = || -> u64 {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        let status =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
        let status: String = status.collect();
        let counts = status
            .lines()
            .filter_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        counts
            .map(|count| count.trim().parse::<u64>().unwrap())
            .sum()
    };
    // The first periods may include some of the start.
    eventually("it wakes fewer than eight times a second", || {
        let before = wake_ups();
        thread::sleep(Duration::from_secs(3));
        (before..before + 24).contains(&wake_ups())
    });
}

#[test]
fn the_secret_stays_with_the_daemon() {
    let mut machine = Machine::new();
    machine.configure("[program.env]\ncommand = ['sh', '-c', 'env; exec sleep 600']\n");
    let mut command = machine
        .place
        .command(&["--json", "node", "--config", "node.toml"]);
    let secret = fs::read_to_string(machine.place.path("mesh.secret")).unwrap();
    command.env("ROLECAST_SECRET", secret.trim());
    machine.daemon = Some(spawn(command));
    machine.await_ready("env");
    let environment = machine.ok(&["logs", "env", "--lines", "1000"]);
    assert!(environment.contains("ROLECAST_PROGRAM=env") && !environment.contains(secret.trim()));
}

#[test]
fn other_users_attach_only_if_they_are_named_and_change_nothing() {
    if !geteuid().is_root() {
        return skip("root, to run commands as other users");
    }
    let mut machine = Machine::new();
    fs::set_permissions(machine.place.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    // Other users may have no way to the build directory.
    let own = machine.place.path("rolecast");
    let built = env!("CARGO_BIN_EXE_rolecast");
    tool("install", &[built, own.to_str().unwrap()]).unwrap();
    machine.script("one", "exec ./rolecast listen answer --reply-with 'id -un'");
    machine.start(&format!("{ANSWER}user = 'nobody'\n"));
    machine.await_ready("answer");
    assert_eq!(machine.answer(), "nobody");
    let run_as = |uid: u32, args: &[&str]| {
        let mut command = Command::new(&own);
        command
            .args(args)
            .uid(uid)
            .env_clear()
            .env("ROLECAST_ATTACH", machine.place.path("host.sock"));
        run(command, "")
    };
    let nobody = nix::unistd::User::from_name("nobody")
        .unwrap()
        .unwrap()
        .uid
        .as_raw();
    assert_eq!(run_as(nobody, &["programs"]).code, Some(0));
    run_as(nobody, &["stop", "answer"]).assert_error(1, &["only root and the daemon's user"]);
    let logged = machine
        .daemon
        .as_ref()
        .unwrap()
        .complaint("warning")
        .to_string();
    assert!(
        logged.contains(&nobody.to_string()) && logged.contains("stop"),
        "{logged}"
    );
    run_as(4_711, &["members"]).assert_error(1, &["the user 4711 may not", "attach-users"]);
    assert_eq!(machine.status("answer")["state"], "ready");
}

#[test]
fn a_command_and_a_daemon_of_different_releases_say_so() {
    let mut machine = Machine::new();
    machine.start("");
    let socket = machine.place.path("host.sock");
    let mut command = UnixStream::connect(&socket).unwrap();
    writeln!(command, "control\tjson=\"programs\"").unwrap();
    let refusal = std::io::read_to_string(command).unwrap();
    assert!(refusal.contains("of another version"), "{refusal}");

    let other = Machine::new();
    other.configure("");
    let daemon = UnixListener::bind(other.place.path("host.sock")).unwrap();
    for name in ["programs", "doctor"] {
        let ended = thread::scope(|scope| {
            scope.spawn(|| {
                let (mut stream, _) = daemon.accept().unwrap();
                BufReader::new(&stream).lines().next();
                writeln!(stream, "control\tjson={{\"Ok\":[\"unknown\"]}}").unwrap();
            });
            other.run(&[name])
        });
        ended.assert_error(1, &["of another version", "restart the daemon"]);
    }
}
