//! Counts with Valgrind the instructions that the engine spends on a message, at either end, that two whole nodes spend on a multicast, a request and a job, and that a node spends for its clients.
//!
//! Instructions do not depend on how busy a machine is, so they show what a change costs where times cannot.
//! The counts that are kept lie in `tests/instructions.txt`; a count that is more than [`TOLERANCE`] away from them fails, also if it is lower, so that what is kept stays true.
//! The file also has the engine's counts of the release, which `--update` leaves alone: a count that is more than [`GROWTH_MAX`] above them fails, so that small steps cannot add up unnoticed.
//! Choosing the holders is counted with and without patterns in the mesh, and has to cost the same. A publish among many filters may cost at most [`FILTERS_RATIO_MAX`] times as much as among few.
//!
//! ```sh
//! cargo run --release -p rolecast-instructions              # compares
//! cargo run --release -p rolecast-instructions -- --update  # keeps what it counts
//! ```

mod client;
mod gateway;
mod nodes;
mod pair;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use gateway::{Traffic, subscribe_idly};
use nodes::Operation;
use pair::Pair;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        [] => report(compare()),
        ["--update"] => report(update()),
        [WORK, load] => work(load),
        [NODES, name] => run_nodes(name),
        [GATEWAY, name, count] => run_gateway(name, count.parse().unwrap_or(0)),
        [CHOOSE, patterns] => {
            Pair::meet(patterns.parse().unwrap_or(0)).choose_holders(CHOICES);
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("usage: instructions [--update]");
            ExitCode::from(2)
        }
    }
}

/// What is counted: how many messages travel together, and how often.
struct Load {
    name: &'static str,
    together: u32,
    rounds: u32,
}

/// What an end does is done below a function of this name.
struct End {
    name: &'static str,
    function: &'static str,
}

/// The stored counts of one load at one end.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Kept {
    present: f64,
    /// Whole nodes have none.
    released: Option<f64>,
}

impl Kept {
    /// What is wrong with a count, if anything is.
    fn fault(self, count: f64) -> Option<&'static str> {
        if (self.released).is_some_and(|released| count > released * (1.0 + GROWTH_MAX)) {
            return Some("TOO FAR ABOVE THE RELEASE: make the engine cheaper");
        }
        let has_strayed = (count / self.present - 1.0).abs() > TOLERANCE;
        has_strayed.then_some("STRAYED: if that is intended, run this with --update")
    }
}

fn compare() -> Result<(), String> {
    let rows = measure()?;
    judge(&rows)?;
    let among = |listeners| {
        let name = Traffic::Filtered(listeners).name();
        let row = rows.iter().find(|row| row.what.ends_with(&name));
        row.expect("both numbers of filters are counted").count
    };
    if among(1_000) > FILTERS_RATIO_MAX * among(10) {
        return Err("filters slow down the messages that they do not accept".to_owned());
    }
    let choose = |patterns| count("choose_holders", [CHOOSE, patterns]);
    let ratio = choose("1000")? as f64 / choose("0")? as f64;
    println!(
        "choosing the holders among 1,000 patterns costs {ratio:.3} times as much as among none"
    );
    if ratio > 1.0 + TOLERANCE {
        Err("patterns slow the senders down".to_owned())
    } else {
        Ok(())
    }
}

fn update() -> Result<(), String> {
    let mut rows = measure()?;
    let mut text = HEADING.to_owned();
    for Row { what, count, kept } in &mut rows {
        kept.present = *count;
        let released = kept.released.map(|count| format!(" {count:.1}"));
        let released = released.unwrap_or_default();
        writeln!(text, "{what}: {count:.1}{released}").expect("a string takes everything");
    }
    judge(&rows)?;
    std::fs::write(path(), text).map_err(|error| format!("{}: {error}", path().display()))
}

/// A count beside the stored ones.
struct Row {
    what: String,
    count: f64,
    kept: Kept,
}

fn measure() -> Result<Vec<Row>, String> {
    let text = std::fs::read_to_string(path());
    let stored = parse(&text.map_err(|error| format!("{}: {error}", path().display()))?);
    let row = |(what, count): (String, f64)| match stored.get(&what) {
        Some(&kept) => Ok(Row { what, count, kept }),
        None => Err(format!(
            "{what}: nothing is kept to compare {count:.1} with"
        )),
    };
    count_all()?.into_iter().map(row).collect()
}

fn judge(rows: &[Row]) -> Result<(), String> {
    println!(
        "{:<44} {:>10} {:>9} {:>9}",
        "", "count", "to kept", "to release"
    );
    for Row { what, count, kept } in rows {
        let percent = |of: f64| format!("{:+.2} %", 100.0 * (count / of - 1.0));
        println!(
            "{what:<44} {count:>10.1} {:>9} {:>9}  {}",
            percent(kept.present),
            kept.released.map(percent).unwrap_or_default(),
            kept.fault(*count).unwrap_or("ok")
        );
    }
    if rows.iter().any(|row| row.kept.fault(row.count).is_some()) {
        Err(format!("the counts do not agree with {}", path().display()))
    } else {
        Ok(())
    }
}

/// Runs below Callgrind, which counts what happens below one function.
fn work(load: &str) -> ExitCode {
    let Some(load) = LOADS.iter().find(|known| known.name == load) else {
        return fail("there is no such load");
    };
    let mut pair = Pair::meet(0);
    for _ in 0..load.rounds {
        pair.exchange(load.together);
    }
    ExitCode::SUCCESS
}

/// Runs below Cachegrind, which counts the whole process.
fn run_nodes(name: &str) -> ExitCode {
    let mut all = Operation::ALL.into_iter();
    let Some(operation) = all.find(|known| known.name() == name) else {
        return fail("there is no such operation");
    };
    report(operation.run().map_err(|error| error.to_string()))
}

/// Runs below Callgrind or DHAT.
fn run_gateway(name: &str, count: u32) -> ExitCode {
    let result = match Traffic::ALL.into_iter().find(|known| known.name() == name) {
        Some(traffic) => traffic.run(count),
        None if name == IDLE => subscribe_idly(count),
        None => return fail("there is no such traffic"),
    };
    report(result.map_err(|error| error.to_string()))
}

/// The instructions for a message, of each load at each end.
fn count_all() -> Result<Vec<(String, f64)>, String> {
    let mut counted = Vec::new();
    for load in &LOADS {
        for end in &ENDS {
            // That the two meet is counted too: it is little beside so many messages.
            let count = count(end.function, [WORK, load.name])?;
            let messages = u64::from(load.together) * u64::from(load.rounds);
            counted.push((
                format!("{}, {}", end.name, load.name),
                count as f64 / messages as f64,
            ));
        }
    }
    for operation in Operation::ALL {
        let tool = [
            "--tool=cachegrind",
            "--cache-sim=no",
            "--cachegrind-out-file=/dev/null",
        ];
        let count = run_valgrind(&tool, &[NODES, operation.name()], "refs:")?;
        counted.push((
            format!("nodes, {}", operation.name()),
            count as f64 / f64::from(operation.count()),
        ));
    }
    for traffic in Traffic::ALL {
        let tool = [
            "--tool=callgrind",
            "--callgrind-out-file=/dev/null",
            "--toggle-collect=*in_the_clients*",
            "--collect-atstart=yes",
        ];
        let count = count_at_gateway(&tool, &traffic.name(), 8_000, "Collected :")?;
        counted.push((format!("gateway, {}", traffic.name()), count));
    }
    let tool = ["--tool=dhat", "--dhat-out-file=/dev/null"];
    let bytes = count_at_gateway(&tool, IDLE, 1_000, "At t-gmax:")?;
    counted.push((format!("gateway, {IDLE}"), bytes));
    Ok(counted)
}

/// What each of so many messages or subscriptions adds to a run that has as many already.
fn count_at_gateway(tool: &[&str], name: &str, count: u32, label: &str) -> Result<f64, String> {
    let run = |count: u32| run_valgrind(tool, &[GATEWAY, name, &count.to_string()], label);
    Ok((run(2 * count)? as f64 - run(count)? as f64) / f64::from(count))
}

/// Counts the instructions below `function`, when this program runs with these arguments.
fn count(function: &str, arguments: [&str; 2]) -> Result<u64, String> {
    let toggle = format!("--toggle-collect=*{function}*");
    let tool = [
        "--tool=callgrind",
        "--callgrind-out-file=/dev/null",
        &toggle,
    ];
    run_valgrind(&tool, &arguments, "Collected :")
}

/// Runs this program below a tool of Valgrind, and returns the number that follows `label` in its report.
fn run_valgrind(tool: &[&str], arguments: &[&str], label: &str) -> Result<u64, String> {
    let exe = std::env::current_exe().map_err(|error| error.to_string())?;
    let output = Command::new("valgrind")
        // Valgrind counts `rep movsb` once for each byte, so a longer copy would seem to cost more than two short ones.
        .env(
            "GLIBC_TUNABLES",
            "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff",
        )
        .args(tool)
        .arg(exe)
        .args(arguments)
        .output()
        .map_err(|error| format!("valgrind cannot be started: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    let collected = said.lines().find_map(|line| line.split_once(label));
    let count = collected.and_then(|(_, rest)| rest.split_whitespace().next());
    let count = count.and_then(|count| count.replace(',', "").parse().ok());
    match count {
        Some(count) if count > 0 && output.status.success() => Ok(count),
        _ => Err(format!("nothing was counted: {said}")),
    }
}

/// The counts that are kept, by what they are of.
fn parse(text: &str) -> BTreeMap<String, Kept> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| {
            let (what, counts) = line.split_once(": ")?;
            let mut counts = counts.split(' ').map(str::parse);
            let present = counts.next()?.ok()?;
            let released = counts.next().transpose().ok()?;
            Some((what.to_owned(), Kept { present, released }))
        })
        .collect()
}

fn path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).with_extension("txt")
}

fn report(result: Result<(), String>) -> ExitCode {
    result.map_or_else(|why| fail(&why), |()| ExitCode::SUCCESS)
}

fn fail(why: &str) -> ExitCode {
    eprintln!("{why}");
    ExitCode::FAILURE
}

/// A full batch, as under load, and one message at a time, as without.
const LOADS: [Load; 2] = [
    Load {
        name: "together",
        together: 960,
        rounds: 200,
    },
    Load {
        name: "one at a time",
        together: 1,
        rounds: 5_000,
    },
];
const ENDS: [End; 2] = [
    End {
        name: "to send",
        function: "at_the_sender",
    },
    End {
        name: "to take",
        function: "at_the_holder",
    },
];
/// Counts of one program differ by less than a third of this from machine to machine.
const TOLERANCE: f64 = 0.03;
/// How far a count may rise above that of the release.
const GROWTH_MAX: f64 = 0.10;
/// How much more a publish may cost among 1,000 filters than among 10.
const FILTERS_RATIO_MAX: f64 = 1.5;
const GATEWAY: &str = "gateway";
const IDLE: &str = "bytes of an idle subscription";
const WORK: &str = "work";
const NODES: &str = "nodes";
const CHOOSE: &str = "choose";
const CHOICES: u32 = 2_000;
const HEADING: &str = "\
# Instructions of the engine for a message of 64 bytes that is spread by digest to one holder: at present, and at 0.1.1.
# Then those of two whole nodes together, with their programs, for 64 bytes and 64 requests or jobs in flight.
# Then those of one node for two of its clients, from the call of one to the event of the other, and its memory for a subscription.
# `cargo run --release -p rolecast-instructions -- --update` writes the first column. The second one stays.
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_held_to_the_present_one_and_to_that_of_the_release() {
        let kept = parse("# a comment\nto send: 108.0 100.0\n")["to send"];
        let verdict = |count| kept.fault(count).and_then(|fault| fault.split(':').next());
        assert_eq!(verdict(109.9), None);
        assert_eq!(verdict(104.0), Some("STRAYED"));
        // It is within 3 % of the present count.
        assert_eq!(verdict(110.1), Some("TOO FAR ABOVE THE RELEASE"));
    }
}
