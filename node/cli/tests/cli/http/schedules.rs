//! Schedules, and the rights to them.

use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::{Got, Served};
use crate::place::Place;

const TOKENS: &str = "[shop]\ntoken = 'shop-0123456789abcdef'\nsend = ['mail']\nhold = ['mail']\n\
                      [bank]\ntoken = 'bank-0123456789abcdef'\nsend = ['wages']";

fn ask(served: &Served, who: &str, request: &str, more: &[&str]) -> Got {
    let (method, path) = request.split_once(' ').unwrap();
    let token = format!("Authorization: Bearer {who}-0123456789abcdef");
    let args = [&["-X", method, "-H", &token], more].concat();
    served.get(&format!("v1/{path}"), &args)
}

#[track_caller]
fn parsed(got: &Got) -> Value {
    assert!(got.status < 300, "{got:?}");
    serde_json::from_str(&got.body).unwrap()
}

#[test]
fn a_token_manages_the_schedules_of_the_queues_to_which_it_may_send() {
    let place = Place::new();
    place.write("tokens", TOKENS);
    let args = [
        "--elector",
        "1/1",
        "--store",
        "store",
        "--http-tokens",
        "tokens",
    ];
    let served = Served::start(&place, &args);
    let shop = |request: &str| ask(&served, "shop", request, &[]);
    eventually("this node reaches the keepers", || {
        shop("GET schedules").status == 200
    });
    parsed(&ask(
        &served,
        "bank",
        "POST schedules/b?queue=wages&cron=@monthly",
        &[],
    ));

    // An instrumented client sends another trace each time.
    for (digit, is_changed) in [('1', true), ('2', false)] {
        let trace =
            format!("traceparent: 00-{digit}af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let more = [
            "-d",
            "hello",
            "-H",
            &trace,
            "-H",
            "Rolecast-Header-Tenant: a",
        ];
        let set = "POST schedules/a?queue=mail&cron=0+3+1+1+*&zone=asia/tokyo";
        let schedule = parsed(&ask(&served, "shop", set, &more));
        assert_eq!(schedule["changed"], is_changed);
        assert_eq!(schedule["headers"], json!({ "tenant": "a" }));
        assert!(
            schedule["next"][2]
                .as_str()
                .unwrap()
                .ends_with("-01-01T03:00:00+09:00")
        );
    }
    parsed(&shop("POST schedules/c?queue=mail&every=365d"));
    for (query, name, next) in [("limit=1", "a", json!("a")), ("after=a", "c", Value::Null)] {
        let page = parsed(&shop(&format!("GET schedules?{query}")));
        assert_eq!(
            (&page["schedules"][0]["name"], &page["next"]),
            (&json!(name), &next)
        );
    }
    for request in [
        "GET schedules/b",
        "POST schedules/b?queue=mail&every=1h",
        "POST schedules/new?queue=wages&every=1h",
        "POST schedules/b/pause",
        "POST schedules/b/run",
        "DELETE schedules/b",
    ] {
        shop(request).is_problem(403, "not-allowed", false);
    }
    shop("POST schedules/a?queue=mail&cron=0+0+30+2+*").is_problem(400, "malformed", false);

    assert_eq!(parsed(&shop("POST schedules/a/pause"))["next"], json!([]));
    let ticket = &parsed(&shop("POST schedules/a/run"))["ticket"];
    assert!(ticket.as_str().unwrap().starts_with("mail@1-"));
    shop("POST schedules/a/run").is_problem(409, "overlap", false);
    let job = parsed(&shop("POST queues/mail/take?wait=25"));
    assert_eq!(
        (&job["payload"], &job["headers"]["schedule"]),
        (&json!("hello"), &json!("a"))
    );
    assert_eq!(shop("DELETE schedules/a").status, 204);
    shop("POST schedules/a/resume").is_problem(404, "no-schedule", false);
}
