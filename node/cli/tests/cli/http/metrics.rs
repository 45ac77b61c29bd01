//! The metrics of the process, and the histograms of jobs.

use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rolecast_test_support::eventually;
use serde_json::Value;

use super::Served;
use crate::place::Place;

/// How long the jobs are left waiting and running.
const HELD_FOR: Duration = Duration::from_millis(110);

impl Served {
    /// A figure of the queue `mail`, such as `wait_seconds_count`. `labels` are those after `queue`.
    fn job_figure(&self, name: &str, labels: &str) -> Option<f64> {
        let metrics = self.get("metrics", &[]).body;
        let name = format!("rolecast_job_{name}{{");
        let labels = format!(",queue=\"mail\",{labels}}} ");
        let mut lines = metrics.lines().filter(|line| line.starts_with(&name));
        lines.find_map(|line| line.split_once(&labels)?.1.parse().ok())
    }

    /// Takes a job of the queue `mail`, and ends it in this way.
    fn work(&self, time: Duration, end: &str) {
        let job = self.post("v1/queues/mail/take?wait=50", "");
        let job = &serde_json::from_str::<Value>(&job).unwrap()["job"];
        std::thread::sleep(time);
        self.post(&format!("v1/jobs/{job}/{end}"), "");
    }
}

#[test]
fn the_usual_metrics_describe_the_process() {
    let now_s = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let place = Place::new();
    let before = now_s().as_secs_f64();
    let served = Served::with_few_files(&place, &[]);
    let started = served.figure("process_start_time_seconds");
    assert!((before..now_s().as_secs_f64()).contains(&started));
    assert!((1e-4..60.0).contains(&served.figure("process_cpu_seconds_total")));
    assert_eq!(served.figure("process_max_fds"), 256.0);
    assert!(served.figure("process_threads") >= 2.0);
    let resident = served.figure("process_resident_memory_bytes");
    let mapped = served.figure("process_virtual_memory_bytes");
    assert!(1e6 < resident && resident < mapped, "{resident}, {mapped}");
    assert!(mapped < served.figure("process_virtual_memory_max_bytes"));
    assert!(served.figure("process_open_fds") < 60.0);
    let _idle = [(); 60].map(|()| TcpStream::connect(served.address()).unwrap());
    eventually("they count", || served.figure("process_open_fds") > 60.0);
}

#[test]
fn a_job_has_one_wait_and_a_run_for_each_attempt() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1", "--store", "store"]);
    eventually("a keeper leads", || {
        served.get("v1/kept/keepers", &[]).body.contains("leads")
    });
    for (is_kept, keep) in [(false, ""), (true, "&keep=1h")] {
        let began = Instant::now();
        let path = format!("v1/queues/mail/jobs?back_off=1ms..1ms{keep}");
        let _client = served.begin(&path, &["-d", "a letter"]);
        eventually("it waits", || {
            served.get("v1/queues/mail", &[]).status == 200
        });
        std::thread::sleep(HELD_FOR);
        served.work(Duration::ZERO, "back");
        served.work(HELD_FOR, "failed");
        served.work(HELD_FOR, "done");
        let labels = format!("kept=\"{is_kept}\"");
        for (name, count) in [("wait", 1.0), ("run", 2.0)] {
            let figure = |suffix: &str, bucket: &str| {
                served.job_figure(
                    &format!("{name}_seconds_{suffix}"),
                    &(labels.clone() + bucket),
                )
            };
            let case = format!("{name}, {labels}");
            eventually(&case, || figure("count", "") == Some(count));
            assert_eq!(figure("bucket", ",le=\"0.1\""), Some(0.0), "{case}");
            assert_eq!(figure("bucket", ",le=\"+Inf\""), Some(count), "{case}");
            let sum_s = figure("sum", "").unwrap();
            assert!(sum_s < began.elapsed().as_secs_f64(), "{case}: {sum_s}");
        }
    }
}
