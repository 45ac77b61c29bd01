//! A few seeds of each model, and the command's handling of models.

use std::process::Command;

use rolecast_kept::canary::{Canary, plant};
use rolecast_simulator::models::{Model, ModelRun};
use rolecast_simulator::replay;
use rolecast_test_support::effort;
use serde_json::Value;

use crate::planted::assert_found;

/// Runs a model with its stored seeds, and with the seeds below `end`.
fn sweep(model: Model, end: u64) {
    let drawn = (0..end).map(|seed| ModelRun { model, seed });
    for run in model.regressions().into_iter().chain(drawn) {
        if let Some(violation) = run.run().violation {
            let command = replay::model_command(run);
            panic!("seed {}: {violation}\nreplay  {command}", run.seed);
        }
    }
}

#[test]
fn programs_with_many_tasks_get_what_they_are_promised() {
    sweep(Model::Programs, effort(6, 300));
}

#[test]
fn senders_that_leave_their_payloads_unfinished_hold_up_no_other() {
    sweep(Model::Uploads, effort(2, 100));
}

#[test]
fn programs_behind_a_gateway_get_what_they_are_promised() {
    sweep(Model::Gateway, effort(6, 200));
}

#[test]
fn programs_that_use_the_client_protocol_get_what_they_are_promised() {
    sweep(Model::Clients, effort(6, 200));
}

#[test]
fn calls_and_jobs_keep_exact_times_on_a_fast_network() {
    sweep(Model::Calls, effort(3, 300));
    sweep(Model::Jobs, effort(3, 300));
}

#[test]
fn restarts_go_unnoticed_and_failures_delay_no_bystander() {
    // Eleven consecutive seeds have every event once.
    sweep(Model::Disruption, effort(11, 220));
}

#[test]
fn clients_move_unnoticed_and_no_crash_gives_a_lock_two_owners() {
    // Every other seed has a crash.
    sweep(Model::Moves, effort(4, 200));
}

#[test]
fn kept_jobs_keep_their_promises_through_long_failures() {
    sweep(Model::Attempts, effort(6, 200));
}

#[test]
fn a_job_that_is_given_back_keeps_its_place() {
    sweep(Model::Fairness, effort(4, 100));
}

#[test]
fn busy_electors_keep_their_promises() {
    sweep(Model::Owners, effort(10, 200));
}

#[test]
fn slow_receivers_cause_only_the_waits_and_losses_of_their_policy() {
    sweep(Model::Receivers, effort(30, 1_000));
    sweep(Model::ManyNames, effort(3, 100));
    sweep(Model::Ordered, effort(3, 100));
}

#[test]
fn what_the_library_says_of_the_mesh_is_true() {
    sweep(Model::Views, effort(10, 300));
}

#[test]
fn a_unique_role_passes_on_in_time_and_readers_get_one_order() {
    sweep(Model::Leaders, effort(10, 300));
}

#[test]
fn the_model_of_attempts_finds_a_planted_bug() {
    let model = Model::Attempts;
    let fails = |bug, seed| {
        plant(bug);
        ModelRun { model, seed }.run().violation.is_some()
    };
    let bug = Canary::ForgetsRunningAttempts;
    assert_found("attempts", [(bug, format!("{bug:?}"), 20)], |bug, seed| {
        fails(Some(bug), seed) && !fails(None, seed)
    });
}

#[test]
fn the_command_replays_a_model_from_its_line() {
    let first = json_of("run --scenario gateway --seed 1");
    let line = first["replay"].as_str().unwrap().split('\'').nth(1);
    let second = json_of(&format!("replay {}", line.unwrap()));
    assert_eq!(second["scenario"], "gateway");
    assert_eq!(second["seed"], 1);
    assert_eq!(second["hash"], first["hash"]);
}

#[test]
fn the_command_refuses_options_that_a_model_cannot_honour() {
    for option in ["--nodes 3", "--level quic", "--trace", "--words"] {
        let arguments = format!("run --scenario programs --seed 1 {option}");
        let output = command(&arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}

fn json_of(arguments: &str) -> Value {
    let output = command(arguments).arg("--json").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn command(arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rolecast-sim"));
    command.args(arguments.split(' '));
    command
}
