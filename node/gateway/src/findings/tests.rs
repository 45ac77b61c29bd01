//! A healthy mesh, one change at a time, and what is found.

use std::collections::BTreeMap;

use rolecast::{KeptQueueInfo, QueueInfo};
use serde_json::json;

use super::*;
use crate::describe::jobs::QueueWorker;
use crate::describe::kept::{Consumer, OtherKeeper};
use crate::describe::mesh::{Credential, Identity, StuckHolder};

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

fn node(seat: u8) -> Hex {
    Hex(format!("{seat:02x}").repeat(32).parse().unwrap())
}

fn member(seat: u8) -> Member {
    Member {
        event: "member",
        identity: Identity {
            node: node(seat),
            addr: format!("10.0.0.{seat}:7400"),
            epoch: 1,
            site: String::new(),
            host: String::new(),
            service: String::new(),
            instance: 0,
            labels: BTreeMap::new(),
            roles: Vec::new(),
            role_count: None,
        },
        secrets: vec!["aa".to_owned()],
        credential: None,
        version: Some("0.2.0".to_owned()),
        certificate_expires_unix_ms: Some(NOW_MS + 200 * HOUR_MS),
        https_expires_unix_ms: None,
        certificate_overdue_unix_ms: None,
        https_overdue_unix_ms: None,
        waits_for: None,
        unreachable: Vec::new(),
        profile: Some("lan"),
        loses_packets_to: None,
        short_of_memory: None,
        link_addr: Some(([10, 0, 0, seat], 7400).into()),
        state: "alive",
        link: "direct",
        rtt_ms: None,
        via: None,
        daemon: None,
    }
}

fn credential(expires_unix_ms: u64) -> Credential {
    Credential {
        id: "1".to_owned(),
        name: "shop".to_owned(),
        expires_unix_ms,
        send: vec!["orders:*".to_owned()],
        hold: vec!["prices".to_owned()],
    }
}

fn healthy() -> Survey {
    let elector = |seat| Elector {
        event: "elector",
        seat,
        seats: 3,
        node: node(seat),
        addr: String::new(),
        state: if seat == 1 { "leads" } else { "votes" },
        decided: 9,
        clients: 0,
        claims: 0,
        channels: 0,
        reason: None,
        waiting: Vec::new(),
        group: vec![1, 2, 3],
    };
    let keeper = |seat| Keeper {
        event: "keeper",
        seat,
        seats: 3,
        node: node(seat),
        state: if seat == 1 { "leads" } else { "follows" },
        reason: None,
        bytes: 80,
        bytes_max: 100,
        room_bytes: 20,
        missing: 0,
        commit_index: 50,
        standing: "member",
        store: Some("aa".to_owned()),
        format: Some(3),
        refused_bytes: None,
        evicted_id_age_ms: None,
        sync_ms: 499,
        disk_wait_ms: None,
        others: Vec::new(),
    };
    let kept = KeptRole {
        event: "kept",
        role: "orders".to_owned(),
        messages: 1,
        waiting: 1,
        bytes: 100,
        evictable_bytes: 20,
        oldest_ms: None,
        dead: 0,
        expired: 0,
        bytes_max: Some(100),
        next_position: 2,
        keys: 0,
        consumers: Vec::new(),
    };
    Survey {
        now_ms: NOW_MS,
        members: (1..=3).map(member).collect(),
        electors: (1..=3).map(elector).collect(),
        clocks: vec![(1, 0), (2, -2_000)],
        keepers: (1..=3).map(keeper).collect(),
        earlier_commit_index: 50,
        queues: vec![queue("mail", 0)],
        kept: vec![kept],
        ..Survey::default()
    }
}

fn queue(name: &str, waiting: u64) -> Queue {
    let mut queue = QueueInfo::default();
    queue.name = name.to_owned();
    queue.waiting = waiting;
    Queue::from(&queue)
}

#[track_caller]
fn check(change: impl FnOnce(&mut Survey), expected: &[&str]) {
    let mut survey = healthy();
    change(&mut survey);
    let describe = |found: Finding| format!("{:?}: {}", found.severity, found.problem);
    let found = Vec::from_iter(findings_of(&survey).into_iter().map(describe));
    assert_eq!(found, expected);
}

#[test]
fn a_healthy_mesh_has_no_findings() {
    check(|_| {}, &[]);
    check(|mesh| *mesh = Survey::default(), &[]);
}

#[test]
fn electors_and_keepers() {
    check(
        |mesh| mesh.electors.truncate(2),
        &["Warning: Elector 3 of 3 is missing."],
    );
    check(
        |mesh| mesh.electors[0].state = "silent",
        &[
            "Critical: No elector leads, so locks and ordered messages fail.",
            "Warning: Elector 1 of 3 does not answer.",
        ],
    );
    check(
        |mesh| mesh.electors[1].reason = Some("its disk is full".to_owned()),
        &["Warning: Elector 2 of 3 has a problem: its disk is full."],
    );
    check(
        |mesh| drop(mesh.keepers.remove(0)),
        &[
            "Critical: No keeper leads, so kept messages are neither stored nor delivered.",
            "Warning: Keeper 1 of 3 is missing.",
        ],
    );
    check(
        |mesh| mesh.keepers[1].commit_index = 49,
        &["Warning: Keeper 2 of 3 is behind the leader."],
    );
    check(
        |mesh| mesh.keepers[1].missing = 1,
        &["Warning: Keeper 2 of 3 has no intact copy of 1 message."],
    );
    check(
        |mesh| mesh.keepers[1].room_bytes = 19,
        &["Warning: The store of keeper 2 is more than 80 % full."],
    );
    check(
        |mesh| mesh.keepers[1].room_bytes = 0,
        &["Critical: The store of keeper 2 is full."],
    );
    check(
        |mesh| mesh.clocks.push((3, -180_000)),
        &["Warning: The clock of elector 3 is 3 minutes behind this machine's."],
    );
}

#[test]
fn nodes_that_should_not_be_there() {
    let other = |standing, store: &str, works: bool| OtherKeeper {
        node: node(9),
        state: if works { "leads" } else { "waits" },
        reason: (!works).then(String::new),
        standing,
        store: Some(store.to_owned()),
    };
    check(
        |mesh| mesh.electors[1].waiting.push(node(9)),
        &["Warning: Seat 2 is claimed by 0202020202, 0909090909. The store is at 0202020202."],
    );
    check(
        |mesh| {
            mesh.electors[1].waiting.push(node(9));
            mesh.keepers[1].others.push(other("retired", "aa", false));
        },
        &["Warning: The keeper of seat 2 at node 0909090909 is retired, and serves nothing."],
    );
    check(
        |mesh| {
            mesh.keepers[0].others.push(other("member", "bb", true));
            mesh.keepers[0].commit_index = 0;
        },
        &[
            "Critical: Two stores have met, so nodes that start cannot use kept messages: store aa at 0101010101, 0202020202, 0303030303; store bb at 0909090909.",
        ],
    );
    check(
        |mesh| {
            let mut spare = healthy().electors.remove(2);
            spare.seat = 5;
            spare.seats = 5;
            spare.state = "waits";
            mesh.electors.push(spare);
        },
        &["Warning: Node 0303030303 claims seat 5, and the electors' last seat is 3."],
    );
    check(
        |mesh| mesh.stale_settings = vec![(1, 1)],
        &[
            "Warning: Node 0101010101 was started as elector 1/1, and is now 1/3. If its machine is reinstalled with that setting, it founds a second store.",
        ],
    );
    check(
        |mesh| mesh.keepers[0].evicted_id_age_ms = Some(2 * HOUR_MS),
        &[
            "Warning: The store has no room for all ids, and has forgotten one after 2 hours instead of 24 hours. A message that is sent again with such an id is stored twice.",
        ],
    );
}

#[test]
fn members() {
    check(
        |mesh| mesh.members[1].link = "unreachable",
        &["Critical: This node cannot reach 0202020202 at 10.0.0.2:7400."],
    );
    check(
        |mesh| mesh.members[1].state = "suspect",
        &["Warning: No answer comes from 0202020202 at 10.0.0.2:7400."],
    );
    check(
        |mesh| {
            let role = "feed".to_owned();
            mesh.members[0].waits_for = Some(StuckHolder {
                role,
                node: node(9),
            });
        },
        &[
            "Critical: The holder 0909090909 does not read feed, so the messages of 0101010101 at 10.0.0.1:7400 wait or fail.",
        ],
    );
    check(
        |mesh| mesh.members[1].https_expires_unix_ms = Some(NOW_MS + 72 * HOUR_MS),
        &["Warning: The HTTPS certificate of 0202020202 at 10.0.0.2:7400 expires in 3 days."],
    );
    check(
        |mesh| {
            for member in &mut mesh.members {
                member.credential = Some(credential(NOW_MS + 3 * HOUR_MS));
            }
        },
        &["Critical: The credential shop expires in 3 hours."],
    );
    check(
        |mesh| {
            mesh.members.truncate(2);
            mesh.members[1].secrets.push("bb".to_owned());
            mesh.members[1].version = Some("0.2.1".to_owned());
        },
        &[
            "Warning: A rotation of the secret is unfinished: aa on 0101010101 at 10.0.0.1:7400; aa,bb on 0202020202 at 10.0.0.2:7400.",
            "Warning: The nodes run different versions: 0.2.0 on 0101010101 at 10.0.0.1:7400; 0.2.1 on 0202020202 at 10.0.0.2:7400.",
        ],
    );
    check(
        |mesh| {
            let mut command = member(4);
            command.identity.service = "rolecast-work".to_owned();
            command.version = Some("0.2.1".to_owned());
            mesh.members.push(command);
        },
        &[],
    );
}

#[test]
fn queues_and_kept_messages() {
    check(
        |mesh| {
            mesh.queues[0] = queue("orders", 0);
            mesh.queues[0].workers.push(QueueWorker {
                node: node(1),
                running: 0,
                done: 0,
                failed: 0,
                last_failure: None,
            });
        },
        &[
            "Warning: The workers of orders do not get its kept messages, because it has no consumer.",
        ],
    );
    check(
        |mesh| {
            mesh.queues
                .extend((1..=6).map(|n| queue(&format!("rolecast:kept:c{n}:orders"), n)));
        },
        &[
            "Critical: The queue orders as c6 has 6 jobs and no worker.",
            "Critical: The queue orders as c5 has 5 jobs and no worker.",
            "Critical: The queue orders as c4 has 4 jobs and no worker.",
            "Critical: The queue orders as c3 has 3 jobs and no worker. There are 2 more like this.",
        ],
    );
    check(
        |mesh| {
            mesh.queues[0] = Queue {
                partial: true,
                oldest_ms: 600_000,
                ..queue("mail", 1)
            }
        },
        &[
            "Warning: The oldest job in mail has waited for 10 minutes.",
            "Warning: The dispatcher of mail does not answer, so jobs may not start.",
        ],
    );
    check(
        |mesh| mesh.kept[0].bytes = 101,
        &["Warning: The role orders has used more than 80 % of its limit."],
    );
    check(
        |mesh| mesh.kept[0].bytes = 120,
        &["Critical: The role orders is at its limit, and refuses new kept messages."],
    );
    check(
        |mesh| mesh.kept[0].dead = 2,
        &["Warning: The role orders has 2 dead letters."],
    );
}

#[test]
fn a_full_keeper_forbids_a_restart_while_the_others_carry_the_store() {
    let mut survey = healthy();
    survey.keepers[2].room_bytes = 1;
    assert_eq!(obstacle_in(&survey), None);
    survey.keepers[2].room_bytes = 0;
    let obstacle = obstacle_in(&survey).unwrap();
    assert_eq!(obstacle, "The store of keeper 3 is full.");
    survey.keepers[1].room_bytes = 0;
    assert_eq!(obstacle_in(&survey), None);
}

#[test]
fn an_expired_certificate_forbids_a_restart() {
    let mut survey = healthy();
    survey.members[1].certificate_expires_unix_ms = Some(NOW_MS + 1);
    assert_eq!(obstacle_in(&survey), None);
    survey.members[1].certificate_expires_unix_ms = Some(NOW_MS);
    assert!(obstacle_in(&survey).unwrap().contains("has expired"));
}

#[test]
fn the_seats_that_count_for_a_restart_are_those_of_the_group() {
    let mut growing = healthy();
    growing.electors[0].seats = 5;
    growing.keepers[0].seats = 5;
    assert_eq!(obstacle_in(&growing), None);
    growing.electors.iter_mut().for_each(|own| own.seats = 5);
    let missing = Some("Elector 4 of 5 is missing.");
    assert_eq!(obstacle_in(&growing).as_deref(), missing);

    let mut shrinking = healthy();
    shrinking.electors[0].group = vec![1, 2, 3, 4, 5];
    assert_eq!(obstacle_in(&shrinking).as_deref(), missing);
}

#[test]
fn a_cut_link_between_two_seats_forbids_a_restart() {
    let mut survey = healthy();
    survey.members[0].unreachable.push(node(9).0);
    assert_eq!(obstacle_in(&survey), None);
    survey.members[1].unreachable.push(node(3).0);
    let obstacle = obstacle_in(&survey).unwrap();
    assert_eq!(obstacle, "Elector 2 has no direct link to elector 3.");
}

#[test]
fn seats_that_are_all_gone_are_missed() {
    let lost_seats = Seats {
        elector: true,
        keeper: true,
    };
    check(|mesh| mesh.lost_seats = lost_seats, &[]);
    let gone = || Survey {
        lost_seats,
        ..Survey::default()
    };
    check(
        |mesh| *mesh = gone(),
        &[
            "Critical: All electors are gone, so locks and ordered messages fail.",
            "Critical: All keepers are gone, so kept messages are neither stored nor delivered.",
        ],
    );
    assert!(obstacle_in(&gone()).is_some());
}

#[test]
fn only_a_missing_seat_is_to_be_started() {
    let mut survey = healthy();
    survey.electors.truncate(2);
    survey.electors[1].state = "waits";
    survey.keepers[1].reason = Some("its disk is full".to_owned());
    let starts = findings_of(&survey)
        .into_iter()
        .map(|found| found.remedy[..13].to_owned());
    assert_eq!(
        Vec::from_iter(starts),
        ["Its node runs", "Start its nod", "Its node runs"]
    );
}

#[test]
fn the_nodes_own_machine() {
    check(
        |mesh| mesh.machine.is_alone = true,
        &["Critical: This node reaches no other node."],
    );
    check(
        |mesh| mesh.machine.lost_address = Some([10, 0, 0, 1].into()),
        &["Critical: This node advertises the address 10.0.0.1, which its machine has lost."],
    );
    check(
        |mesh| mesh.machine.refusals.push("a: it is short".to_owned()),
        &[
            "Warning: This node has refused a changed file (a: it is short), and goes on with what it had.",
        ],
    );
    check(|mesh| mesh.members[1].link = "via", &[]);
    check(
        |mesh| {
            mesh.members[1].link = "via";
            mesh.machine.has_dialled = true;
        },
        &["Warning: This node reaches 0202020202 at 10.0.0.2:7400 only through other nodes."],
    );
    let program = |name, state| json!({ "program": name, "state": state, "last_exit": { "reason": "code 1" } });
    check(
        |mesh| mesh.machine.programs = vec![program("web", "ready"), program("api", "failing")],
        &["Critical: The program api keeps failing: code 1."],
    );
    check(
        |mesh| mesh.expired_credentials.push(credential(NOW_MS)),
        &["Critical: The credential shop has expired, and its client is shut out."],
    );
}

#[test]
fn jobs_fail_if_few_of_them_succeed() {
    let failing = ["Warning: The jobs of mail keep failing. The last error is “451”."];
    let counts = |done, failed| Attempts { done, failed };
    for (earlier, present, retrying, expected) in [
        (None, counts(0, 5), 1, &failing[..]),
        (None, counts(0, 4), 1, &[]),
        (None, counts(0, 500), 0, &[]),
        (None, counts(500, 9), 1, &[]),
        (Some(counts(498, 0)), counts(500, 9), 0, &failing),
        (Some(counts(400, 0)), counts(500, 9), 0, &[]),
        (Some(counts(0, 500)), counts(0, 500), 0, &[]),
    ] {
        let change = |mesh: &mut Survey| {
            let queue = &mut mesh.queues[0];
            queue.done = present.done;
            queue.failed = present.failed;
            queue.all_retrying = retrying;
            queue.last_failure = Some("451\n".to_owned());
            queue.workers.push(QueueWorker {
                node: node(1),
                running: 0,
                done: 0,
                failed: 0,
                last_failure: None,
            });
            mesh.earlier_attempts
                .extend(earlier.map(|counts| ("mail".to_owned(), counts)));
        };
        check(change, expected);
    }
}

#[test]
fn a_refusal_names_the_keepers_that_lack_the_room() {
    let refusing = |seat| {
        format!("Critical: The store of keeper {seat} is full, so kept messages are refused.")
    };
    check(
        |mesh| {
            mesh.keepers[0].refused_bytes = Some(20);
            mesh.keepers[2].room_bytes = 19;
            assert_eq!(obstacle_in(mesh), None, "restarts raise `store-max`");
        },
        &[&refusing(3)],
    );
    check(
        |mesh| mesh.keepers[0].refused_bytes = Some(20),
        &[&refusing(1)],
    );
}

#[test]
fn slow_and_hanging_disks() {
    check(
        |mesh| {
            mesh.keepers[1].sync_ms = 2_000;
            mesh.keepers[1].commit_index = 49;
        },
        &["Warning: The disk of keeper 2 takes 2.0 s for a sync."],
    );
    check(
        |mesh| {
            mesh.keepers[1].sync_ms = 2_000;
            mesh.keepers[2].disk_wait_ms = Some(9_000);
            mesh.keepers[2].reason = Some("its disk does not answer".to_owned());
            assert!(obstacle_in(mesh).is_some());
        },
        &[
            "Critical: The disk of keeper 2 takes 2.0 s for a sync, so kept messages are slow, and sends may time out.",
            "Warning: Keeper 3 of 3 has waited 9 seconds for its disk.",
        ],
    );
}

#[test]
fn addresses_profiles_and_packet_loss() {
    let advertise = |mesh: &mut Survey, addr: &str| mesh.members[1].identity.addr = addr.to_owned();
    check(|mesh| advertise(mesh, "192.0.2.1:7400"), &[]);
    check(
        |mesh| {
            advertise(mesh, "192.0.2.1:7400");
            mesh.undialable.push(node(2).0);
        },
        &["Warning: Node 0202020202 at 10.0.0.2 advertises 192.0.2.1:7400, where nothing answers."],
    );
    check(
        |mesh| advertise(mesh, "10.0.0.1:7400"),
        &[
            "Warning: Node 0202020202 at 10.0.0.2 advertises 10.0.0.1:7400, which is another node's address.",
        ],
    );
    check(
        |mesh| advertise(mesh, "127.0.0.1:7400"),
        &[
            "Warning: Node 0202020202 at 10.0.0.2 advertises 127.0.0.1:7400, which only its own machine reaches.",
        ],
    );
    check(
        |mesh| {
            mesh.members[1].profile = None;
            mesh.members[2].profile = Some("wan");
        },
        &[
            "Warning: The nodes have different profiles, so some may be declared failed while they run: lan on 0101010101 at 10.0.0.1:7400; wan on 0303030303 at 10.0.0.3:7400.",
        ],
    );
    check(
        |mesh| mesh.members[0].short_of_memory = Some("jobs".to_owned()),
        &[
            "Warning: The memory of 0101010101 at 10.0.0.1:7400 is nearly full of jobs that wait for a worker, so it refuses or delays more of them.",
        ],
    );
    check(
        |mesh| mesh.members[0].loses_packets_to = Some(node(3)),
        &[
            "Warning: More than a tenth of the packets from 0101010101 at 10.0.0.1:7400 to 0303030303 at 10.0.0.3:7400 are lost, so calls are slow or time out.",
        ],
    );
}

#[test]
fn a_program_waits_in_vain_if_no_other_one_is_starting() {
    let programs = |other| {
        let program = |name, state| json!({ "program": name, "state": state });
        move |mesh: &mut Survey| {
            mesh.machine.programs = vec![program("db", other), program("web", "waiting")];
        }
    };
    check(programs("starting"), &[]);
    check(
        programs("stopped"),
        &[
            "Critical: The program web does not start, because a program in its `after` is not ready.",
        ],
    );
}

#[test]
fn a_program_whose_state_cannot_be_written() {
    let program = json!({ "program": "web", "state": "ready", "disk_problem": "it is full" });
    check(
        |mesh| mesh.machine.programs = vec![program],
        &["Warning: The program web has a problem with its disk: it is full."],
    );
}

#[test]
fn kept_jobs_do_not_hide_a_backlog_in_memory() {
    for retrying in [0, 1] {
        let mut kept = KeptQueueInfo::default();
        kept.waiting = 1;
        kept.retrying = retrying;
        let mut info = QueueInfo::default();
        info.name = "mail".to_owned();
        info.waiting = 1;
        info.oldest = Duration::from_secs(600);
        info.kept = Some(kept);
        let mut queue = Queue::from(&info);
        queue.workers.push(QueueWorker {
            node: node(1),
            running: 1,
            done: 0,
            failed: 0,
            last_failure: None,
        });
        check(
            |mesh| mesh.queues[0] = queue,
            &["Warning: The oldest job in mail has waited for 10 minutes."],
        );
    }
}

#[test]
fn kept_jobs_are_late_from_when_they_are_due_unless_they_are_paused() {
    let waiting = |overdue_ms, is_paused| {
        let mut kept = KeptQueueInfo::default();
        kept.waiting = 2;
        kept.scheduled = 1;
        kept.oldest = Duration::from_millis(168 * HOUR_MS);
        kept.overdue = Duration::from_millis(overdue_ms);
        kept.is_paused = is_paused;
        let mut info = QueueInfo::default();
        info.name = "mail".to_owned();
        info.kept = Some(kept);
        let mut queue = Queue::from(&info);
        queue.workers.push(QueueWorker {
            node: node(1),
            running: 1,
            done: 0,
            failed: 0,
            last_failure: None,
        });
        |mesh: &mut Survey| mesh.queues[0] = queue
    };
    check(waiting(1_000, false), &[]);
    check(
        waiting(3 * HOUR_MS, false),
        &["Warning: The oldest job in mail has waited for 3 hours."],
    );
    check(
        waiting(3 * HOUR_MS, true),
        &["Warning: The queue mail is paused, and holds back 2 kept jobs."],
    );
}

#[test]
fn roles_that_have_only_a_consumer_count_towards_the_limit() {
    let idle_role = |_| KeptRole {
        messages: 0,
        waiting: 0,
        consumers: vec![Consumer {
            name: "default".to_owned(),
            waiting: 0,
            dead: 0,
            expired: 0,
            oldest_ms: None,
            r#where: Vec::new(),
            attempts: None,
            in_order: false,
            discarded: 0,
            paused: false,
            lease_ms: None,
            keep_results_ms: None,
        }],
        ..healthy().kept.remove(0)
    };
    check(
        |mesh| mesh.kept = (0..9_500).map(idle_role).collect(),
        &["Warning: There are 9500 roles with kept messages or consumers, and the limit is 10000."],
    );
}

#[test]
fn limits() {
    check(
        |mesh| mesh.machine.has_refused_clients = true,
        &[
            "Critical: This node has refused HTTP clients in the last minute, because too many connections or calls were open.",
        ],
    );
    check(|mesh| mesh.electors[0].claims = 58_000, &[]);
    check(
        |mesh| {
            mesh.electors[0].claims = 60_000;
            mesh.held_roles = 262_144;
            mesh.kept[0].keys = 100_000;
        },
        &[
            "Critical: The limit of 262144 roles and patterns that nodes hold is reached, so further ones are refused.",
            "Critical: The limit of 100000 keys of orders is reached, so further ones are refused.",
            "Warning: There are 60000 claims of locks, and the limit is 65536.",
        ],
    );
}

#[test]
fn a_certificate_with_a_short_life_is_healthy_until_its_renewal_is_overdue() {
    let left = |hours: u64| {
        move |mesh: &mut Survey| {
            let expires_ms = NOW_MS + hours * HOUR_MS;
            mesh.members[1].https_expires_unix_ms = Some(expires_ms);
            mesh.members[1].https_overdue_unix_ms = Some(expires_ms - 6 * HOUR_MS);
        }
    };
    let what = "The HTTPS certificate of 0202020202 at 10.0.0.2:7400";
    check(left(7), &[]);
    check(left(5), &[&format!("Warning: {what} expires in 5 hours.")]);
    check(left(2), &[&format!("Critical: {what} expires in 2 hours.")]);
}

#[test]
fn a_refused_node_blames_neither_the_network_nor_the_electors() {
    let refusal = (([10, 0, 0, 9], 7400).into(), DialError::AnotherMesh);
    check(|mesh| mesh.refused_dials.push(refusal.clone()), &[]);
    let mut survey = healthy();
    survey.refused_dials.push(refusal);
    survey.members.truncate(1);
    survey.electors.truncate(1);
    survey.keepers.truncate(1);
    assert!(findings_of(&survey).iter().any(|own| own.kind == "refused"));

    survey.members[0].link = "self";
    survey.machine.is_alone = true;
    survey.electors[0].state = "waits";
    let found = findings_of(&survey);
    assert_eq!(
        found[0].problem,
        "The node at 10.0.0.9:7400 answers, but has another secret or CA than this node."
    );
    assert!(found.len() > 3, "{found:?}");
    for Finding { remedy, .. } in found {
        assert!(
            !remedy.contains("UDP") && !remedy.contains("recover"),
            "{remedy}"
        );
    }
}

#[test]
fn listeners_are_expected_to_want_the_jobs_that_wait() {
    let mut survey = healthy();
    survey.queues[0] = queue("mail", 1);
    survey.listened_roles = work::unserved_names(&survey);
    let problems = findings_of(&survey).into_iter().map(|found| found.problem);
    assert_eq!(
        Vec::from_iter(problems),
        ["The queue mail has 1 job and no worker. It has listeners, which get no jobs."]
    );
}

#[test]
fn a_credential_is_renewed_with_its_rights() {
    let mut survey = healthy();
    survey.expired_credentials.push(credential(NOW_MS));
    let remedy = findings_of(&survey).remove(0).remedy;
    let command = "`rolecast credential new --name=shop --send='orders:*' --hold=prices`";
    assert!(remedy.contains(command), "{remedy}");
}
