//! Workers whose jobs a command does, and jobs from the standard input.

use nix::sys::signal::Signal;
use rolecast_test_support::{Process, eventually, is_running};
use serde_json::Value;

use crate::place::{Place, adopts_orphans};

/// Starts a worker of the queue `q`.
fn start_worker(place: &Place, seed: &str, args: &[&str]) -> Process {
    let work = ["work", "q", "--seed", seed, "--listen", "127.0.0.1:0"];
    let worker = place.start(&[&work[..], args].concat());
    worker.event("started");
    worker
}

/// The processes that have written their ids into the file `pids`.
fn pids(place: &Place) -> Vec<u64> {
    let pids = std::fs::read_to_string(place.path("pids")).unwrap_or_default();
    pids.lines().map(|pid| pid.parse().unwrap()).collect()
}

#[test]
fn a_command_is_killed_with_its_worker_before_its_input_ends() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let store = "trap '' TERM; cat | setsid sh -c 'echo $$ >> pids; cat > got; touch stored'";
    let worker = start_worker(&place, &seed, &["--with", store]);
    let args = [
        "submit", "q", "--job", "monday", "--parts", "2", "--text", "half",
    ];
    let _client = place.start(&[&args[..], &["--seed", &seed, "--listen", "127.0.0.1:0"]].concat());
    eventually("the command reads", || {
        std::fs::read(place.path("got")).is_ok_and(|got| got == b"half")
    });
    worker.signal(Signal::SIGKILL);
    eventually("the command ends", || !is_running(pids(&place)[0]));
    assert!(!place.path("stored").exists());
}

#[test]
fn nothing_of_a_command_outlives_its_job() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let setsid = if adopts_orphans() { "setsid" } else { "" };
    let script = r#"sleep 1000 & echo $! >> pids
        case "$(cat)" in
            slow) wait ;;
            bad) printf 'first\nno photo' >&2; exit 65 ;;
            endless) yes ;;
            *) echo done ;;
        esac"#;
    let script = &*format!("{setsid} {script}");
    let limits = ["--time-limit", "2s", "--reject-code", "64,65"];
    let worker = start_worker(&place, &seed, &[&["--with", script], &limits[..]].concat());
    for (args, said) in [
        (&["--text", "bad"][..], "no photo (exit status: 65)"),
        (&["--text", "quick"], "done"),
        (&["--text", "endless"], "too large"),
        (&["--text", "slow", "--attempts", "1"], "time limit of 2s"),
        (&["--text", "slow", "--timeout", "1s"], "the job timed out"),
    ] {
        let ended = place.visit(&seed, &[&["submit", "q"], args].concat());
        assert!(
            ended.stdout.contains(said) || ended.stderr.contains(said),
            "{ended:?}"
        );
        assert_eq!(worker.event("job")["attempt"], 1, "{args:?}");
        assert!(!pids(&place).into_iter().any(is_running), "{args:?}");
    }
    assert_eq!(pids(&place).len(), 5);
    for line in ["first", "no photo"] {
        let said = worker.complaint("stderr");
        assert_eq!((&said["job"], &said["line"]), (&1.into(), &line.into()));
    }
}

#[test]
fn a_part_from_a_pipe_is_sent_again_whole() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let _worker = start_worker(&place, &seed, &["--with", "cat; [ $ROLECAST_ATTEMPT = 2 ]"]);
    let args = [
        "submit",
        "q",
        "/dev/stdin",
        "--job",
        "monday",
        "--parts",
        "1",
        "--back-off",
        "10ms",
    ];
    let ended = place.visit_with_input(&seed, &args, "apples 12");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(0), "apples 12"));
}

#[test]
fn commands_do_jobs() {
    let place = Place::new();
    let node = place.start(&["node", "--listen", "127.0.0.1:0"]);
    let seed = node.event("started")["addr"].as_str().unwrap().to_owned();
    let work = |queue, with| {
        let args = [
            "work",
            queue,
            "--with",
            with,
            "--seed",
            &seed,
            "--listen",
            "127.0.0.1:0",
        ];
        let worker = place.start(&args);
        worker.event("started");
        worker
    };
    place.write("letter.txt", "dear all");
    let submit = |args: &[&str]| place.visit(&seed, &[&["submit"], args].concat());

    let shout = work("shout", "tr a-z A-Z; sleep 0.2");
    let loud = submit(&["shout", "letter.txt"]);
    assert_eq!((loud.code, loud.stdout.as_str()), (Some(0), "DEAR ALL"));
    let job = shout.event("job");
    assert_eq!(
        (&job["bytes"], &job["failure"]),
        (&Value::from(8), &Value::Null)
    );

    let _picky = work("picky", "echo 'no photo' >&2; exit 3");
    let refused = submit(&["picky", "letter.txt", "--attempts", "2"]);
    assert_eq!(refused.code, Some(1));
    for words in ["2 times", "no photo"] {
        assert!(refused.stderr.contains(words), "{refused:?}");
    }
    let queues = place.visit(&seed, &["queues"]);
    assert!(
        queues.stdout.contains("shout") && queues.stdout.contains("no photo"),
        "{queues:?}"
    );

    let nobody = submit(&["shuot", "letter.txt", "--deadline", "1200ms"]);
    assert_eq!(nobody.code, Some(1));
    assert!(nobody.stderr.contains("rolecast work shuot"), "{nobody:?}");

    let unawaited = submit(&["shout", "letter.txt", "--no-wait"]);
    assert_eq!((unawaited.code, unawaited.stdout.as_str()), (Some(1), ""));
    for words in ["nobody waits for", "--store"] {
        assert!(unawaited.stderr.contains(words), "{unawaited:?}");
    }
    let hurried = submit(&["shout", "letter.txt", "--no-wait", "--deadline", "1s"]);
    assert_eq!(hurried.code, Some(2));
    assert!(
        hurried.stderr.contains("--deadline with --keep"),
        "{hurried:?}"
    );
}

#[test]
fn parts_of_a_job_come_together() {
    let place = Place::new();
    let node = place.start(&["node", "--listen", "127.0.0.1:0"]);
    let seed = node.event("started")["addr"].as_str().unwrap().to_owned();
    let args = [
        "work",
        "merge",
        "--with",
        "sort; echo $ROLECAST_JOB",
        "--at-once",
        "2",
    ];
    let worker = place.start(&[&args[..], &["--seed", &seed, "--listen", "127.0.0.1:0"]].concat());
    worker.event("started");
    place.write("pears.csv", "pears 3\n");
    place.write("apples.csv", "apples 12\n");
    let submit = |file| {
        let args = ["submit", "merge", "--job", "monday", "--parts", "2", file];
        place.visit(&seed, &args)
    };
    let (pears, apples) = std::thread::scope(|scope| {
        let pears = scope.spawn(|| submit("pears.csv"));
        (submit("apples.csv"), pears.join().unwrap())
    });
    for merged in [pears, apples] {
        let code = merged.code;
        let text = merged.stdout.as_str();
        assert_eq!((code, text), (Some(0), "apples 12\npears 3\nmonday\n"));
    }
    assert_eq!(worker.event("job")["key"], "monday");
    let alone = place.visit(&seed, &["submit", "merge", "--job", "monday", "pears.csv"]);
    assert!(alone.stderr.contains("--parts"), "{alone:?}");
}

#[test]
fn a_job_without_a_majority_of_electors_says_what_it_waits_for() {
    let place = Place::new();
    let elector = ["--elector", "1/3", "--state-dir", "state"];
    let node = place.start(&[&["node", "--listen", "127.0.0.1:0"], &elector[..]].concat());
    let seed = node.event("started")["addr"].as_str().unwrap().to_owned();
    place.write("letter.txt", "dear all");
    let args = ["submit", "shout", "letter.txt", "--timeout", "3s"];
    let stuck = place.visit(&seed, &args);
    assert_eq!(stuck.code, Some(1));
    assert!(
        stuck.stderr.contains("majority of the electors"),
        "{stuck:?}"
    );
    let json = place.visit(&seed, &[&["--json"], &args[..]].concat());
    let line = json.stderr.lines().next().unwrap_or_default();
    let warning: Value = serde_json::from_str(line).unwrap();
    assert_eq!(warning["event"], "warning");
}

#[test]
fn a_worker_whose_output_fails_finishes_its_jobs_and_an_early_failure_is_told() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let script = "[ -z \"$ROLECAST_JOB\" ] || { echo no >&2; exit 65; }
        touch begun; until [ -e go ]; do sleep 0.05; done; printf kept";
    let at = ["--seed", &seed, "--listen", "127.0.0.1:0"];
    let work = ["work", "q", "--with", script, "--at-once", "2"];
    let mut work = place.command(&[&work[..], &at].concat());
    work.env("ROLECAST_SECRET_FILE", place.path("mesh.secret"));
    let full = std::fs::File::create("/dev/full").unwrap();
    work.stdout(full);
    let mut worker = Process::start_unread(work);
    let slow = ["submit", "q", "--text", "slow", "--attempts", "1"];
    let slow = place.start(&[&slow[..], &at].concat());
    eventually("the job's start", || place.path("begun").exists());
    let half = [
        "--job",
        "j",
        "--parts",
        "2",
        "--text",
        "a",
        "--attempts",
        "1",
    ];
    let half = place.visit(&seed, &[&["submit", "q"], &half[..]].concat());
    place.write("go", "");
    assert_eq!(slow.event("result")["payload"], "kept");
    assert_eq!(worker.wait(), Some(1));
    assert!(half.stderr.contains("no (exit status: 65)"), "{half:?}");
}
