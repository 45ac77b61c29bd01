//! `exhaust`: every partition of a small mesh.

use std::io::{self, IsTerminal as _, Write};
use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use rolecast_simulator::exhaust::{Exhaust, LinkCuts};

use rolecast_simulator::{Scenario, pool, replay, run};

use crate::output::{self, Progress};
use crate::{code, refuse};

#[derive(Args)]
pub(crate) struct ExhaustArgs {
    /// How many nodes the mesh has, from 2 to 4, and with --links from 3 to 5; four take some minutes, and so do five.
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Instead of every partition, cut links in every way that leaves the mesh in one piece: no node may be declared down, and everything has to arrive and be answered meanwhile.
    #[arg(long)]
    links: bool,
    /// Of 5 nodes, run every cut and not one of each kind that is the same but for the names of the nodes; takes an hour or two.
    #[arg(long, requires = "links")]
    all: bool,
    /// Leave the links cut, and do not run also the cuts that are mended after half a minute.
    #[arg(long, requires = "links")]
    for_good: bool,
    /// Leave the links cut, and let the node crash and come back that has the most of them left, and then the one that has the fewest.
    #[arg(long, requires = "links")]
    restart: bool,
    /// Run only a part of these scenarios, spread over all of them: 1/10 is the first of ten parts, 10/10 the last.
    #[arg(long, value_name = "K/N", default_value = "1/1", value_parser = parse_part, requires = "links")]
    part: Part,
    /// What the nodes' names and all that they draw follow from.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// How many threads run scenarios; one for each core if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    /// Print one JSON object with the count and the failures.
    #[arg(long)]
    json: bool,
}

/// One of several equal parts, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    number: usize,
    of: usize,
}

fn parse_part(text: &str) -> Result<Part, String> {
    let part = text.split_once('/').and_then(|(number, of)| {
        let number = number.parse().ok()?;
        let of = of.parse().ok()?;
        (1..=of).contains(&number).then_some(Part { number, of })
    });
    part.ok_or_else(|| "a part is a number and how many there are, as in 1/10".to_owned())
}

/// The most failures that are printed: one bug usually fails hundreds of these scenarios.
const SHOWN_MAX: usize = 10;

pub(crate) fn exhaust(args: &ExhaustArgs) -> io::Result<ExitCode> {
    let nodes = args.nodes;
    if args.links {
        let Some(all) = LinkCuts::of(nodes) else {
            return Ok(refuse(format_args!(
                "links are cut in meshes of 3, 4 or 5 nodes, not of {nodes}"
            )));
        };
        let all = if nodes == 5 && !args.all {
            all.one_of_each_kind()
        } else {
            all
        };
        let all = match (args.restart, args.for_good) {
            (true, _) => all.with_a_restart(),
            (false, true) => all.for_good(),
            (false, false) => all,
        };
        let all = all.part(args.part.number, args.part.of);
        let counts = serde_json::json!({
            "cuts": all.cuts(), "cuts_run": all.run(), "lasts": all.lasts(),
        });
        let sentence = format!(
            "{} cuts that leave the mesh in one piece, {} of them run, {}",
            all.cuts(),
            all.run(),
            match (args.restart, args.for_good) {
                (true, _) => "for good, while nodes restart",
                (false, true) => "for good",
                (false, false) => "for good and to be mended",
            },
        );
        return run_all(
            args,
            all.count(),
            |index| all.scenario(index),
            counts,
            &sentence,
        );
    }
    let Some(all) = Exhaust::of(nodes) else {
        return Ok(refuse(format_args!(
            "every partition of {nodes} nodes is too much: a mesh of 2, 3 or 4 nodes can be exhausted"
        )));
    };
    let counts = serde_json::json!({
        "partitions": all.masks(), "heal_times": all.heals(), "crash_points": all.crashes(),
    });
    let sentence = format!(
        "{} partitions, {} times of healing, {} points at which the sender dies or not",
        all.masks(),
        all.heals(),
        all.crashes(),
    );
    run_all(
        args,
        all.count(),
        |index| all.scenario(index),
        counts,
        &sentence,
    )
}

fn run_all(
    args: &ExhaustArgs,
    count: usize,
    scenario: impl Fn(usize) -> Scenario + Sync,
    counts: serde_json::Value,
    sentence: &str,
) -> io::Result<ExitCode> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = args.jobs.map_or(cores, usize::from);
    let start = Instant::now();
    let mut progress = Progress::new(io::stderr().is_terminal(), count as u64, "scenarios");
    let mut failures = Vec::new();
    let scenario = |index| Scenario {
        seed: args.seed,
        ..scenario(index)
    };
    pool::in_order(
        jobs,
        count,
        |_| false,
        |index| run(&scenario(index)).violation,
        |index, violation| {
            progress.note(violation.is_some());
            failures.extend(violation.map(|violation| (index, violation)));
        },
    );
    progress.clear();
    let shown: Vec<(String, String)> = failures
        .iter()
        .take(SHOWN_MAX)
        .map(|(index, violation)| {
            let replay = replay::command(&scenario(*index));
            (violation.to_string(), replay)
        })
        .collect();
    let seconds = start.elapsed().as_secs_f64();
    let mut out = anstream::stdout().lock();
    if args.json {
        let shown = shown.iter().map(
            |(violation, replay)| serde_json::json!({ "violation": violation, "replay": replay }),
        );
        let mut object = serde_json::json!({
            "nodes": args.nodes,
            "seed": args.seed,
            "scenarios": count,
            "failed": failures.len(),
            "failures": shown.collect::<Vec<_>>(),
            "wall_s": seconds,
        });
        if let (Some(object), serde_json::Value::Object(counts)) = (object.as_object_mut(), counts)
        {
            object.extend(counts);
        }
        writeln!(out, "{object}")?;
    } else {
        for (violation, replay) in &shown {
            output::failure(&mut out, violation, replay)?;
        }
        writeln!(out, "{count} scenarios in {seconds:.1} s: {sentence}")?;
        output::verdict(&mut out, count as u64, failures.len(), "scenarios")?;
    }
    Ok(code(count > 0 && failures.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_one_of_some() {
        assert_eq!(parse_part("2/7"), Ok(Part { number: 2, of: 7 }));
        for wrong in ["0/7", "8/7", "7", "1/0", "/", "-1/2", "1/2/3", ""] {
            assert!(parse_part(wrong).is_err(), "{wrong:?}");
        }
    }
}
