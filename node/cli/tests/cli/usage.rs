//! What can be wrong before anything runs.

use std::ffi::OsStr;
use std::net::UdpSocket;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;

use rolecast_test_support::run;

use crate::place::Place;

/// An address at which no node listens.
const NOWHERE: &str = "127.0.0.1:1";

#[test]
fn every_command_teaches_with_examples() {
    let place = Place::new();
    let whole = place.run(&["--help"]);
    assert_eq!(whole.code, Some(0));
    for command in [
        "node",
        "listen",
        "send",
        "broadcast",
        "request",
        "work",
        "submit",
        "queues",
        "kept",
        "result",
        "members",
        "electors",
        "secret",
        "demo",
        "bench",
    ] {
        assert!(
            whole.stdout.contains(&format!("\n  {command} ")),
            "{command}"
        );
        let help = place.run(&[command, "--help"]);
        assert_eq!(help.code, Some(0), "{help:?}");
        assert!(help.stdout.contains("Usage: rolecast"), "{help:?}");
    }
    assert!(
        !whole.stdout.contains("demo-node"),
        "hidden commands stay hidden"
    );
    for command in [
        "node",
        "listen",
        "send",
        "broadcast",
        "request",
        "work",
        "submit",
        "queues",
        "members",
        "electors",
    ] {
        let help = place.run(&[command, "--help"]).stdout;
        for part in [
            "Examples:",
            "--seed",
            "--secret-file",
            "ROLECAST_SEED",
            "--config",
            "--json",
        ] {
            assert!(help.contains(part), "{command} does not explain {part}");
        }
    }
}

#[test]
fn wrong_flags_are_usage_errors() {
    let place = Place::new();
    for args in [
        &["frobnicate"][..],
        &["node", "--sede", "a:1"],
        &["send"],
        &["send", "chat", "hi", "--anycast", "--to", "ab"],
        &["send", "chat", "hi", "--to", "nothex"],
        &["request", "chat", "hi", "--timeout", "soon"],
        &["listen", "chat", "--reply", "a", "--reply-with", "b"],
        &["demo", "--nodes", "2"],
        &["members", "--label", "novalue"],
        &["send", "*:readers", "hi"],
        &["send", "the role", "hi", "--in-site", "ams"],
        &["send", "chat", "hi", "--prefer-site", "ams"],
        &["send", "chat", "hi", "--of-instance", "1"],
        &["send", "", "hi", "--of-service"],
        &["send", "list:*", "--pattern", "hi", "--keep-last"],
        &["request", "chat", "hi", "--all", "--prefer-site", "ams"],
        &["listen", "*:list"],
        &["listen", "chat", "--raw", "--dir", "films"],
        &["listen", "--own-service"],
        &["listen", "chat", "--own-service", "--service", "db"],
        &["listen", "chat", "--unique", "--replay", "3"],
        &["listen", "*", "--unique"],
        &["send", "chat", "hi", "--total-order", "--anycast"],
        &["send", "list:*", "--pattern", "hi", "--total-order"],
        &["send", "chat", "hi", "--total-order", "--in-site", "ams"],
        &["node", "--elector", "2", "of", "3"],
    ] {
        let ended = place.run(args);
        assert_eq!(ended.code, Some(2), "{args:?}: {ended:?}");
        assert!(ended.stderr.starts_with("error: "), "{args:?}: {ended:?}");
        assert_eq!(
            ended.stderr.trim_end().lines().count(),
            1,
            "{args:?}: {ended:?}"
        );
        let json = place.run(&[args, &["--json"]].concat());
        assert_eq!(json.code, Some(2), "{args:?}: {json:?}");
        let object: serde_json::Value = serde_json::from_str(&json.stderr).expect("one object");
        assert_eq!(object["event"], "error", "{args:?}: {json:?}");
    }
}

#[test]
fn what_cannot_be_done_is_said_before_a_mesh_is_joined() {
    let place = Place::new();
    let refuse = |args: &[&str], part: &str| place.run(args).assert_error(2, &[part]);
    refuse(
        &["send", "*", "--pattern", "hi", "--anycast"],
        "* is every node",
    );
    refuse(&["request", "*", "--pattern", "hi"], "* is every node");
    refuse(&["send", "chat", "--file", "."], "it is a directory");
    refuse(&["send", "chat", "--file", "none"], "none cannot be read");
    let not_a_directory = "no file can be written into mesh.secret";
    refuse(&["listen", "chat", "--dir", "mesh.secret"], not_a_directory);
}

#[test]
fn a_usage_error_points_to_the_help_of_its_command() {
    let place = Place::new();
    let refuse = |args: &[&str], parts: &[&str]| place.run(args).assert_error(2, parts);
    let help = "see `rolecast bench fanout --help`";
    refuse(&["bench", "fanout", "--subs", "0"], &["--subs", help]);
    let help = "see `rolecast request --help`";
    refuse(&["request", "chat", "hi", "--timeout", "soon"], &[help]);
    refuse(&["frobnicate"], &["see `rolecast --help`"]);
}

#[test]
fn a_missing_subcommand_is_none_that_is_hidden() {
    let place = Place::new();
    for (args, shown, hidden) in [
        (&["--json"][..], "dev, demo, completions", "demo-node"),
        (&["bench", "--json"], "fanout, latency", "part"),
    ] {
        let ended = place.run(args);
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(ended.stderr.contains(shown), "{ended:?}");
        assert!(!ended.stderr.contains(hidden), "{ended:?}");
    }
}

#[test]
fn unknown_keys_of_a_configuration_are_named() {
    let place = Place::new();
    for (text, parts) in [
        (
            "seds = []",
            &["node.toml", "`seds`", "did you mean `seeds`?"][..],
        ),
        ("sead = []", &["`sead`", "did you mean `seeds`?"]),
        ("\nlisten = 7400", &["line 2: `listen` should be a text"]),
        (
            "site = \"ams\"\nlisten\u{a0}= \"a:1\"",
            &["line 2", "no-break space"],
        ),
        ("listen", &["line 1 is not TOML"]),
    ] {
        place.write("node.toml", text);
        place
            .run(&["node", "--config", "node.toml"])
            .assert_error(2, parts);
    }
    place
        .run(&["node", "--config", "none.toml"])
        .assert_error(2, &["none.toml cannot be read"]);
}

#[test]
fn no_command_takes_the_place_of_the_node_of_a_configuration_file() {
    let place = Place::new();
    let certificate = "ca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n";
    place.write("node.toml", certificate);
    for command in [
        &["members"][..],
        &["send", "chat", "hi"],
        &["listen", "chat"],
    ] {
        let args = [command, &["--config", "node.toml", "--seed", NOWHERE]].concat();
        place
            .run(&args)
            .assert_error(2, &["--cert", "one of its own"]);
    }
}

#[test]
fn secrets_that_cannot_be_used_are_explained() {
    let place = Place::new();
    let members = |file: &str| place.run(&["members", "--seed", NOWHERE, "--secret-file", file]);
    place.write("empty", "\n");
    place.write("wrong", "hunter2\n");
    members("none").assert_error(
        2,
        &["none cannot be read", "rolecast secret new --out none"],
    );
    members("empty").assert_error(2, &["empty is empty"]);
    members("wrong").assert_error(2, &["wrong holds no mesh secret", "rolecast1-"]);
    members(".").assert_error(2, &["the secret file . cannot be read"]);
    place
        .run(&["members", "--seed", NOWHERE])
        .assert_error(2, &["--secret-file FILE"]);

    let mut command = place.command(&["members", "--seed", NOWHERE]);
    command.env("ROLECAST_SECRET", "rolecast1-tooshort");
    run(command, "").assert_error(2, &["ROLECAST_SECRET holds no mesh secret"]);
    let mut command = place.command(&["members", "--seed", NOWHERE]);
    command
        .env("ROLECAST_SECRET", "a")
        .env("ROLECAST_SECRET_FILE", "b");
    run(command, "").assert_error(2, &["unset one of them"]);
}

#[test]
fn a_file_that_is_not_in_utf_8_is_named_with_the_cause() {
    let place = Place::new();
    let text = "\u{feff}# saved by an editor\n".encode_utf16();
    let utf_16 = Vec::from_iter(text.flat_map(u16::to_le_bytes));
    std::fs::write(place.path("saved"), utf_16).unwrap();
    for flag in ["--secret-file", "--credential", "--config"] {
        place
            .run(&["members", "--seed", NOWHERE, flag, "saved"])
            .assert_error(2, &["file saved", "UTF-8"]);
    }
}

#[test]
fn a_date_is_refused_if_it_needs_a_local_zone_that_is_unknown() {
    let place = Place::new();
    // The zones are bundled, and have no copies under `posix/`.
    for zone in ["Nowhere/Land", "posix/Europe/Berlin"] {
        let listen = |date: &str| {
            let mut command =
                place.command(&["listen", "chat", "--kept", "--as", "a", "--since", date]);
            command.args(["--seed", NOWHERE]).env("TZ", zone);
            run(command, "")
        };
        listen("2026-03-01T08:00").assert_error(2, &["local time zone is unknown", "TZ"]);
        listen("2026-03-01T08:00Z").assert_error(2, &["--secret-file FILE"]);
    }
}

#[test]
fn a_secret_may_have_been_saved_by_an_editor_or_a_script() {
    let place = Place::new();
    let secret = std::fs::read_to_string(place.path("mesh.secret")).unwrap();
    let secret = secret.trim();
    for text in [
        format!("\u{feff}{secret}\r\n"),
        format!("\"{secret}\"\n"),
        format!("ROLECAST_SECRET={secret}\n"),
    ] {
        place.write("saved", &text);
        let visit = ["members", "--seed", NOWHERE, "--wait", "100ms"];
        place
            .run(&[&visit[..], &["--secret-file", "saved"]].concat())
            .assert_error(1, &["no node answered"]);
    }
}

#[test]
fn a_world_readable_secret_is_warned_of() {
    let place = Place::new();
    let members = || {
        place.run(&[
            "members",
            "--seed",
            NOWHERE,
            "--wait",
            "100ms",
            "--secret-file",
            "mesh.secret",
        ])
    };
    assert!(!members().stderr.contains("warning"));
    let permissions = std::fs::Permissions::from_mode(0o644);
    std::fs::set_permissions(place.path("mesh.secret"), permissions).unwrap();
    let warned = members().stderr;
    assert!(warned.starts_with("warning: every user"), "{warned}");
    assert!(warned.contains("chmod 600 mesh.secret"), "{warned}");
}

#[test]
fn malformed_seeds_and_addresses_are_named() {
    let place = Place::new();
    let run = |args: &[&str]| place.run(&[args, &["--secret-file", "mesh.secret"]].concat());
    run(&["node", "--seed", "localhost"])
        .assert_error(2, &["\"localhost\" in --seed is not of the form HOST:PORT"]);
    run(&["node", "--listen", "7400"]).assert_error(2, &["\"7400\" of --listen", "HOST:PORT"]);
    run(&["send", "chat", "hi"]).assert_error(2, &["pass --seed HOST:PORT"]);
    let mut command = place.command(&["members", "--secret-file", "mesh.secret"]);
    command.env("ROLECAST_SEED", "127.0.0.1:7400,nowhere");
    rolecast_test_support::run(command, "").assert_error(2, &["\"nowhere\" in ROLECAST_SEED"]);
}

#[test]
fn role_names_that_cannot_be_are_refused() {
    let place = Place::new();
    let long = "r".repeat(129);
    for (role, part) in [
        (long.as_str(), "at most 128 bytes, and this one has 129"),
        ("two words", "cannot contain ' '"),
        ("", "cannot be empty"),
    ] {
        let node = ["--seed", NOWHERE, "--secret-file", "mesh.secret"];
        for command in [
            &["listen", role][..],
            &["send", role, "hi"],
            &["request", role, "hi"],
        ] {
            place
                .run(&[command, &node].concat())
                .assert_error(2, &[part]);
        }
    }
}

#[test]
fn a_name_that_is_not_known_yet_is_no_wrong_flag() {
    let place = Place::new();
    let advertise = ["node", "--advertise", "nobody.invalid:7400"];
    let listen = ["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"];
    let ended = place.run(&[&advertise[..], &listen].concat());
    ended.assert_error(1, &["\"nobody.invalid:7400\" is not known"]);
}

#[test]
fn an_address_in_use_is_said_so() {
    let place = Place::new();
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    place
        .run(&["node", "--listen", &addr, "--secret-file", "mesh.secret"])
        .assert_error(1, &[&addr, "in use", "port 0"]);
}

#[test]
fn flags_go_over_the_environment_over_the_file() {
    let place = Place::new();
    place.write(
        "node.toml",
        // The port of this node is not known in advance, so it is not used as a seed.
        "listen = \"127.0.0.1:0\"\nseeds = [\"127.0.0.1:3\"]\nsecret-file = \"mesh.secret\"\n",
    );
    let members = |flags: &[&str], variable: Option<&str>| {
        let mut command = place.command(&["members", "--config", "node.toml", "--wait", "100ms"]);
        command.args(flags);
        command.envs(variable.map(|seed| ("ROLECAST_SEED", seed)));
        run(command, "")
    };
    let flag = ["--seed", "127.0.0.1:1"];
    members(&flag, Some("127.0.0.1:2")).assert_error(1, &["answered at 127.0.0.1:1 within"]);
    members(&[], Some("127.0.0.1:2")).assert_error(1, &["answered at 127.0.0.1:2 within"]);
    members(&[], None).assert_error(1, &["answered at 127.0.0.1:3 within"]);
}

#[test]
fn secrets_are_made_for_their_owner_alone() {
    let place = Place::new();
    let mode = std::fs::metadata(place.path("mesh.secret"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    place
        .run(&["secret", "new", "--out", "mesh.secret"])
        .assert_error(2, &["mesh.secret exists already"]);
    let printed = place.run(&["secret", "new"]);
    assert!(printed.stdout.starts_with("rolecast1-"), "{printed:?}");
    assert_eq!(printed.stdout.lines().count(), 1);
    let object = &place.run(&["secret", "new", "--json"]).objects()[0];
    assert_ne!(object["secret"].as_str(), Some(printed.stdout.trim()));
}

#[test]
fn paths_need_not_be_utf_8() {
    let place = Place::new();
    let mut command = place.command(&["secret", "new", "--json", "--out"]);
    command.arg(OsStr::from_bytes(b"mesh\xff.secret"));
    let made = run(command, "");
    assert_eq!(made.code, Some(0), "{made:?}");
    assert_eq!(made.objects()[0]["file"], "mesh\u{fffd}.secret");
}

#[test]
fn a_log_filter_that_is_none_is_warned_of() {
    let place = Place::new();
    let mut command = place.command(&["secret", "new"]);
    command.env("ROLECAST_LOG", "rolecast=loud");
    let made = run(command, "");
    assert_eq!(made.code, Some(0), "{made:?}");
    let warned = "warning: ROLECAST_LOG is ignored";
    assert!(made.stderr.starts_with(warned), "{made:?}");
}

#[test]
fn errors_are_objects_too_where_json_is_wanted() {
    let place = Place::new();
    let twice = place.run(&["listen", "chat", "--raw", "--json"]);
    assert_eq!(twice.code, Some(2), "{twice:?}");
    assert!(twice.stderr.contains("\"--raw prints"), "{twice:?}");
    let ended = place.run(&["members", "--json"]);
    assert_eq!(ended.code, Some(2));
    let error: serde_json::Value = serde_json::from_str(&ended.stderr).unwrap();
    assert_eq!(error["event"], "error");
    assert_eq!(ended.stdout, "");
}

#[test]
fn a_certificate_needs_all_its_files_and_no_secret() {
    let place = Place::new();
    let node = |args: &[&str]| place.run(&[&["node", "--listen", "127.0.0.1:0"], args].concat());
    node(&["--ca", "ca.pem", "--key", "node.key"]).assert_error(2, &["ca, cert and key"]);
    let all = ["--ca", "ca.pem", "--cert", "node.pem", "--key", "node.key"];
    node(&all).assert_error(2, &["cannot read", "ca.pem"]);
    let both = node(&[&all[..], &["--secret-file", "mesh.secret"]].concat());
    assert_eq!(both.code, Some(2), "{both:?}");
    assert!(both.stderr.contains("cannot be used with"), "{both:?}");
}
