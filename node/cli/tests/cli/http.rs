//! A node that serves HTTP, with curl as any program might use it.

mod addressing;
mod batches;
mod findings;
mod holders;
mod https;
mod job_lists;
mod kept;
mod metrics;
mod names;
mod pub_sub;
mod schedules;
mod sending;
mod slow;
mod stalled_output;
mod tickets;
mod tokens;
mod users;
mod views;
mod visitors;
mod websocket;

use std::process::Command;

use rolecast_test_support::{Process, eventually};
use serde_json::Value;

use crate::place::{Place, spawn};

/// A node and where it serves HTTP.
struct Served {
    node: Process,
    url: String,
}

/// What curl got.
#[derive(Debug)]
struct Got {
    status: u16,
    headers: String,
    body: String,
}

impl Served {
    fn start(place: &Place, args: &[&str]) -> Self {
        let node = ["node", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
        let node = place.start(&[&node[..], args].concat());
        let url = node.event("started")["http"].as_str().unwrap().to_owned();
        Served { node, url }
    }

    /// A node that may open 256 files.
    fn with_few_files(place: &Place, args: &[&str]) -> Self {
        let mut command = Command::new("sh");
        command.args([
            "-c",
            "ulimit -n 256; exec \"$@\"",
            "sh",
            env!("CARGO_BIN_EXE_rolecast"),
        ]);
        command.args("node --json --listen 127.0.0.1:0 --http 127.0.0.1:0".split(' '));
        command.args(["--secret-file", "mesh.secret"]).args(args);
        command
            .current_dir(place.path(""))
            .env("ROLECAST_ATTACH", "");
        let node = spawn(command);
        let url = node.event("started")["http"].as_str().unwrap().to_owned();
        Served { node, url }
    }

    /// Where it listens for HTTP.
    fn address(&self) -> &str {
        self.url.split('/').nth(2).unwrap()
    }

    fn curl(&self, path: &str, args: &[&str]) -> Command {
        let mut command = Command::new("curl");
        command.args(["-sS", "-N", "--max-time", "60"]).args(args);
        command.arg(format!("{}{path}", self.url));
        command
    }

    /// Begins a request, whose answer [`output`] waits for.
    fn begin(&self, path: &str, args: &[&str]) -> Process {
        Process::start(self.curl(path, args))
    }

    /// Asks for something, and waits for all of the answer.
    #[track_caller]
    fn get(&self, path: &str, args: &[&str]) -> Got {
        Got::of(self.begin(path, &[&["-i"], args].concat()))
    }

    /// What a metric without labels of its own says.
    fn figure(&self, name: &str) -> f64 {
        self.figures([name])[0]
    }

    /// The values of several metrics in one scrape.
    fn figures<const N: usize>(&self, names: [&str; N]) -> [f64; N] {
        let metrics = self.get("metrics", &[]).body;
        names.map(|name| {
            let start = format!("{name}{{");
            let mut lines = metrics.lines();
            let line = lines
                .find(|line| line.starts_with(&start))
                .expect("it is there");
            line.rsplit(' ').next().unwrap().parse().unwrap()
        })
    }

    /// Sends a body, and expects that all is well.
    #[track_caller]
    fn post(&self, path: &str, body: &str) -> String {
        let got = self.get(path, &["--data-binary", body]);
        assert!((200..300).contains(&got.status), "{path}: {got:?}");
        got.body
    }

    /// Holds a role, behind the last event of a former reader if there is one.
    fn read(&self, role: &str, last_id: Option<&str>) -> Reader {
        let reader = self.stream(&format!("v1/roles/{role}/messages"), last_id);
        reader.next("holding");
        reader
    }

    fn stream(&self, path: &str, last_id: Option<&str>) -> Reader {
        let header = format!("Last-Event-ID: {}", last_id.unwrap_or_default());
        let mut args = vec!["-H", "Accept: text/event-stream"];
        if last_id.is_some() {
            args.extend(["-H", &header]);
        }
        Reader(spawn(self.curl(path, &args)))
    }

    #[track_caller]
    fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.get(path, &[]).body).unwrap()
    }

    /// Where its node listens for other nodes.
    fn addr(&self) -> String {
        self.json("v1/node")["addr"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    fn await_readers(&self, readers: u8) {
        eventually("the other readers are gone", || {
            self.figure("rolecast_http_readers") == f64::from(readers)
        });
    }
}

impl Got {
    /// Waits for a `curl -i`.
    #[track_caller]
    fn of(curl: Process) -> Self {
        let text = output(curl);
        // Before a long body, the server says that it may come.
        let text = text.trim_start_matches("HTTP/1.1 100 Continue\r\n\r\n");
        let (headers, body) = text
            .split_once("\r\n\r\n")
            .unwrap_or_else(|| panic!("{text:?}"));
        Got {
            status: headers.split(' ').nth(1).unwrap().parse().unwrap(),
            headers: headers.to_ascii_lowercase(),
            body: body.to_owned(),
        }
    }

    #[track_caller]
    fn is_problem(&self, status: u16, kind: &str, may_have_arrived: bool) {
        let problem: Value =
            serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("{self:?}"));
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(problem["status"], status);
        assert_eq!(problem["type"], format!("urn:rolecast:{kind}"));
        assert_eq!(problem["may_have_arrived"], may_have_arrived);
        assert!(
            self.headers
                .contains("content-type: application/problem+json")
        );
    }
}

/// A program that reads events.
struct Reader(Process);

impl Reader {
    /// The next event of this name: its id and its data.
    #[track_caller]
    fn next(&self, name: &str) -> (String, Value) {
        let mut id = String::new();
        let mut is_named = false;
        loop {
            let line = self.0.line();
            match line.split_once(": ") {
                Some(("id", text)) => id = text.to_owned(),
                Some(("event", text)) => is_named = text == name,
                Some(("data", text)) if is_named => {
                    return (id, serde_json::from_str(text).unwrap());
                }
                _ => {}
            }
        }
    }
}

#[test]
fn programs_hold_roles_and_send_to_them() {
    let place = Place::new();
    let served = Served::start(&place, &["--site", "ams"]);
    let nobody = served.get("v1/roles/chat/messages", &["-d", "hello"]);
    nobody.is_problem(503, "no-holder", false);

    let one = served.read("chat", None);
    let other = served.read("chat", None);
    served.post("v1/roles/chat/messages", "hello\nall");
    let (_, message) = one.next("message");
    assert_eq!(
        (&message["payload"], &message["kind"]),
        (&"hello\nall".into(), &"multicast".into())
    );
    assert_eq!(other.next("message").1["payload"], "hello\nall");

    // A request goes to one of them, and its answer comes back as it is.
    let asking = served.begin("v1/roles/chat/requests?timeout=20", &["-d", "6 x 7"]);
    let (id, request) = one.next("message");
    assert_eq!(request["kind"], "request");
    served.post(&format!("v1/requests/{}/reply", request["request"]), "42");
    assert_eq!(output(asking), "42");
    let twice = served.get(
        &format!("v1/requests/{}/reply", request["request"]),
        &["-d", "43"],
    );
    twice.is_problem(404, "gone", false);

    // Who was cut off goes on behind its last event.
    drop(one);
    served.post("v1/roles/chat/messages", "while you were away");
    let back = served.read("chat", Some(&id));
    assert_eq!(back.next("message").1["payload"], "while you were away");
    let stranger = Reader(spawn(
        served.curl("v1/roles/chat/messages", &["-H", "Last-Event-ID: 1-2-3"]),
    ));
    assert_eq!(stranger.next("skipped").1["events"], Value::Null);

    // An anycast that arrives while there is no reader waits for the next reader, which may be a different one.
    drop((other, back, stranger));
    served.await_readers(0);
    let sending = served.begin(
        "v1/roles/chat/messages?to=one",
        &["-f", "-d", "is anybody there?"],
    );
    let new = served.read("chat", None);
    assert_eq!(new.next("message").1["payload"], "is anybody there?");
    output(sending);

    // A request whose sender has gone is forgotten.
    let mut asking = served.begin("v1/roles/chat/requests", &["-d", "never mind"]);
    let (_, request) = new.next("message");
    asking.kill();
    let reply = format!("v1/requests/{}/reply", request["request"]);
    eventually("the request is forgotten", || {
        served.figure("rolecast_http_requests_waiting") == 0.0
    });
    served
        .get(&reply, &["-d", "too late"])
        .is_problem(404, "gone", false);

    let members: Value = serde_json::from_str(&served.get("v1/members", &[]).body).unwrap();
    assert_eq!(members["members"][0]["site"], "ams");
    assert_eq!(members["members"][0]["roles"], serde_json::json!(["chat"]));
    drop(served.node);
}

#[test]
fn probes_and_metrics_show_that_the_electors_are_gone() {
    let place = Place::new();
    let (_seed_node, seed) = place.start_mesh();
    let mut electors = ["1", "2", "3"].map(|seat| {
        let own = ["--elector", &format!("{seat}/3"), "--state-dir", seat];
        Served::start(&place, &[&["--seed", &seed], &own[..]].concat())
    });
    let [survivor, others @ ..] = &mut electors;
    let has = |part: &str| survivor.get("metrics", &[]).body.contains(part);
    eventually("one leads", || {
        has("rolecast_electors_leader{") && survivor.figure("rolecast_electors_leader") == 1.0
    });
    eventually("it is ready", || survivor.get("readyz", &[]).status == 200);
    for other in others {
        other.node.signal(nix::sys::signal::Signal::SIGTERM);
        other.node.wait();
    }
    eventually("it is not ready", || {
        survivor.get("readyz", &[]).body.contains("no majority")
    });
    assert!(has("seat=\"3\"} 0") && survivor.figure("rolecast_electors_leader") == 0.0);
}

#[test]
fn other_nodes_are_reached_and_large_payloads_come_whole() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let served = Served::start(&place, &["--seed", &seed]);
    let listener = place.start_listener(&seed, &["db:master", "--reply", "it is 17"]);
    eventually("the role is known", || {
        served
            .get("v1/roles/db:master", &[])
            .body
            .contains("\"holders\":[\"")
    });
    let reply = served.get("v1/roles/db:master/requests", &["-d", "read 17"]);
    assert_eq!(reply.body, "it is 17");
    assert!(reply.headers.contains("rolecast-node: "), "{reply:?}");
    assert_eq!(served.get("readyz", &[]).status, 200);

    place.write("large", &"x".repeat(3 << 20));
    let file = format!("@{}", place.path("large").display());
    served.post("v1/roles/db:master/messages", &file);
    assert_eq!(listener.event("large")["bytes"], 3 << 20);
    let reader = served.read("films", None);
    served.post("v1/roles/films/messages", &file);
    assert_eq!(
        reader.next("large").1["payload"].as_str().unwrap().len(),
        3 << 20
    );
    place.write("larger", &"x".repeat(17 << 20));
    let file = format!("@{}", place.path("larger").display());
    let path = "v1/roles/films/messages";
    let sending = served.begin(path, &["--data-binary", &file]);
    let (_, film) = reader.next("large");
    let fetch = film["payload_at"].as_str().unwrap().trim_start_matches('/');
    assert_eq!(output(served.begin(fetch, &[])).len(), 17 << 20);
    assert!(output(sending).contains("\"holders\":1"));
    served.get(fetch, &[]).is_problem(404, "gone", false);
    let refused = served.get("v1/roles/db:master/requests", &["--data-binary", &file]);
    refused.is_problem(413, "too-large", false);
}

#[test]
fn programs_work_on_jobs() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let submit = |attempts: u32| {
        let path = format!("v1/queues/resize/jobs?attempts={attempts}");
        served.begin(&path, &["-d", "a photo"])
    };
    let take = |parameters: &str| -> Value {
        let taken = served.get(
            &format!("v1/queues/resize/take?{parameters}"),
            &["-X", "POST"],
        );
        assert_eq!(taken.status, 200, "{taken:?}");
        let job: Value = serde_json::from_str(&taken.body).unwrap();
        assert!(
            taken
                .headers
                .contains(&format!("rolecast-job: {}", job["job"]))
        );
        job
    };
    let none = served.get("v1/queues/resize/take?wait=100ms", &["-X", "POST"]);
    assert_eq!((none.status, none.body.as_str()), (204, ""));

    // Who went away before the job came does not get it.
    let path = "v1/queues/resize/take?wait=20";
    let gone = served.begin(path, &["-X", "POST", "--max-time", "0.2"]);
    assert!(output(gone).is_empty());
    let client = submit(1);
    let job = take("wait=20");
    assert_eq!(
        (&job["payload"], &job["attempt"]),
        (&"a photo".into(), &1.into())
    );
    served.post(&format!("v1/jobs/{}/alive", job["job"]), "");
    served.post(&format!("v1/jobs/{}/done", job["job"]), "small");
    assert_eq!(output(client), "small");
    let twice = served.get(&format!("v1/jobs/{}/done", job["job"]), &["-d", "smaller"]);
    twice.is_problem(404, "gone", false);

    // What is given back counts as no attempt.
    let client = submit(2);
    served.post(&format!("v1/jobs/{}/back", take("wait=20")["job"]), "");
    // A worker of which nothing is heard has failed.
    assert_eq!(take("wait=20&alive=300ms")["attempt"], 1);
    let job = take("wait=20");
    assert_eq!(job["attempt"], 2);
    served.post(
        &format!("v1/jobs/{}/failed", job["job"]),
        "that is no photo",
    );
    let failure = output(client);
    assert!(
        failure.contains("that is no photo") && failure.contains("2 times"),
        "{failure}"
    );
    let metrics = served.get("metrics", &[]).body;
    assert!(metrics.contains("queue=\"resize\"} 1"), "{metrics}");
}

#[test]
fn it_speaks_https_with_a_certificate_of_its_own() {
    let place = Place::new();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()]);
    let made = made.unwrap();
    place.write("http.pem", &made.cert.pem());
    place.write("http.key", &made.signing_key.serialize_pem());
    let certificate = ["--http-cert", "http.pem", "--http-key", "http.key"];
    let served = Served::with_few_files(&place, &certificate);
    assert!(
        served.url.starts_with("https://127.0.0.1:"),
        "{}",
        served.url
    );
    let authority = place.path("http.pem");
    let trusted = served.get("v1/members", &["--cacert", authority.to_str().unwrap()]);
    assert_eq!(trusted.status, 200);
    let connect = || std::net::TcpStream::connect(served.address()).unwrap();
    let mut idle = Vec::from([(); 127].map(|()| connect()));
    // The previous request may give its slot back only after the idle connections have tried for it.
    let mut responses = (0..50).map(|_| {
        idle.push(connect());
        served.get("v1/members", &["--cacert", authority.to_str().unwrap()])
    });
    let refused = responses.find(|response| response.status != 200);
    refused.unwrap().is_problem(503, "busy", false);
    let nowhere = ["node", "--http", "nowhere", "--secret-file", "mesh.secret"];
    place
        .run(&nowhere)
        .assert_error(2, &["nowhere", "--http", "HOST:PORT"]);
    let half = [
        "node",
        "--http",
        "7480",
        "--http-cert",
        "http.pem",
        "--secret-file",
        "mesh.secret",
    ];
    place.run(&half).assert_error(2, &["--http-key"]);
}

#[test]
fn web_pages_and_strangers_are_refused() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for header in [
        "Host: evil.example",
        "Origin: http://evil.example",
        "Origin: null",
        "Sec-Fetch-Site: cross-site",
    ] {
        served
            .get("v1/members", &["-H", header])
            .is_problem(403, "foreign-page", false);
    }
    let link = |path, dest, host| {
        let fields = [
            "Sec-Fetch-Site: cross-site",
            "Sec-Fetch-Mode: navigate",
            dest,
            host,
        ];
        served
            .get(path, &fields.map(|field| ["-H", field]).concat())
            .status
    };
    let document = "Sec-Fetch-Dest: document";
    assert_eq!(link("", document, "Host: localhost"), 200);
    assert_eq!(link("", document, "Host: evil.example"), 403);
    assert_eq!(link("", "Sec-Fetch-Dest: iframe", "Host: localhost"), 403);
    assert_eq!(
        link("v1/roles/chat/messages", document, "Host: localhost"),
        403
    );
    let wrong = served.get("v1/roles/chat/messages?too=one", &["-d", "hello"]);
    wrong.is_problem(400, "malformed", false);
    assert!(wrong.body.contains("it takes to, timeout"), "{wrong:?}");
    served
        .get("v1/roles/a%20b", &[])
        .is_problem(400, "malformed", false);
    let method = served.get("v1/members", &["-X", "DELETE"]);
    method.is_problem(405, "method", false);
    assert!(method.headers.contains("allow: get, head"));
    let long = format!("X: {}", "x".repeat(70 << 10));
    assert_eq!(served.get("v1/members", &["-H", &long]).status, 431);

    let open = [
        "node",
        "--listen",
        "127.0.0.1:0",
        "--http",
        "0.0.0.0:0",
        "--secret-file",
        "mesh.secret",
    ];
    place.run(&open).assert_error(2, &["--http-token-file"]);
    place.write("token", "0123456789abcdef\n");
    let args = [
        &open[1..3],
        &["--http", "0.0.0.0:0", "--http-token-file", "token"],
    ]
    .concat();
    let node = place.start(&[&["node"], &args[..]].concat());
    let url = node.event("started")["http"]
        .as_str()
        .unwrap()
        .replace("0.0.0.0", "127.0.0.1");
    let served = Served { node, url };
    served
        .get("v1/members", &[])
        .is_problem(401, "unauthorized", false);
    let token = "Authorization: Bearer 0123456789abcdef";
    assert_eq!(served.get("v1/members", &["-H", token]).status, 200);
    assert_eq!(served.get("healthz", &[]).status, 200);
}

/// What a command printed that was started before.
#[track_caller]
fn output(mut request: Process) -> String {
    request.finish().stdout
}

#[test]
fn a_node_that_stops_lets_its_workers_end_their_jobs() {
    let place = Place::new();
    let mut served = Served::start(&place, &[]);
    let submit = |query: &str| {
        let path = format!("v1/queues/pay/jobs?{query}");
        served.begin(&path, &["-d", "an invoice"])
    };
    let take = |query: &str| {
        let job = served.post(&format!("v1/queues/pay/take?wait=20&{query}"), "");
        serde_json::from_str::<Value>(&job).unwrap()["job"].clone()
    };

    let client = submit("back_off=10ms..1s");
    eventually("the job shows without a worker", || {
        served.get("v1/queues/pay", &[]).status == 200
    });
    assert!(served.figure("rolecast_queue_waiting") > 0.0);
    take("time_limit=50ms&rate=6000/m");
    served.post(&format!("v1/jobs/{}/reject", take("")), "no such account");
    let problem = output(client);
    assert!(
        problem.contains("2 times") && problem.contains("no such account"),
        "{problem}"
    );

    let client = submit("");
    let job = take("");
    served.node.signal(nix::sys::signal::Signal::SIGTERM);
    eventually("it drains", || served.get("readyz", &[]).status == 503);
    let refused = served.get("v1/queues/pay/take", &["-d", ""]);
    refused.is_problem(503, "closed", false);
    served.post(&format!("v1/jobs/{job}/done"), "paid");
    assert_eq!(output(client), "paid");
    assert_eq!(served.node.wait(), Some(0));
}

#[test]
fn an_elector_that_waits_for_a_job_before_it_stops_fails_the_restart_check_of_the_others() {
    let place = Place::new();
    let elector = Served::start(&place, &["--elector", "1/1"]);
    let other = Served::start(&place, &["--seed", &elector.addr()]);
    let check = || other.get("readyz?restart=true", &[]);
    eventually("a restart is safe", || check().status == 200);
    let client = other.begin("v1/queues/pay/jobs", &["-d", "an invoice"]);
    let job = elector.post("v1/queues/pay/take?wait=20", "");
    let job = serde_json::from_str::<Value>(&job).unwrap()["job"].clone();
    elector.node.signal(nix::sys::signal::Signal::SIGTERM);
    eventually("it is not", || check().body.contains("is about to stop"));
    elector.post(&format!("v1/jobs/{job}/done"), "paid");
    assert_eq!(output(client), "paid");
}

#[test]
fn waiting_jobs_leave_connections_for_workers() {
    use std::io::{Read as _, Write as _};

    let place = Place::new();
    let served = Served::with_few_files(&place, &[]);
    let address = served.address();
    let submit = || {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        let request = format!(
            "POST /v1/queues/mail/jobs HTTP/1.1\r\nHost: {address}\r\nContent-Length: 2\r\n\r\nhi"
        );
        stream.write_all(request.as_bytes()).unwrap();
        stream
    };
    let _waiting: Vec<_> = (0..96).map(|_| submit()).collect();
    eventually("they wait", || {
        served
            .get("v1/queues/mail", &[])
            .body
            .contains("\"waiting\":96")
    });
    let refused = (0..50).map(|_| {
        let mut stream = submit();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains("urn:rolecast:busy"), "{answer}");
        stream
    });
    let _kept_open: Vec<_> = refused.collect();
    assert_eq!(served.get("healthz", &[]).status, 200);
    assert!(
        served
            .post("v1/queues/mail/take?wait=20", "")
            .contains("hi")
    );
}

#[test]
fn health_checks_pass_while_readers_use_every_connection() {
    use std::io::{Read as _, Write as _};

    let place = Place::new();
    let served = Served::with_few_files(&place, &[]);
    let address = served.address();
    let mut readers = Vec::new();
    loop {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        let request = format!("GET /v1/roles/chat/messages HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        if status != *b"HTTP/1.1 200" {
            break;
        }
        readers.push(stream);
    }
    served.get("v1/members", &[]).is_problem(503, "busy", false);
    assert_eq!(served.get("healthz", &[]).status, 200);
    assert_eq!(served.get("readyz", &[]).status, 200);
    assert_eq!(
        served.figure("rolecast_http_readers") as usize,
        readers.len()
    );
}
