//! What the live page needs: short lists of a large mesh, and observing without holding.

use rolecast_test_support::eventually;
use serde_json::json;

use super::Served;
use crate::place::Place;

#[test]
fn lists_of_roles_can_be_shortened() {
    let place = Place::new();
    let roles = ["a:1", "a:2", "a:3", "b:1"].map(|role| ["--role", role]);
    let served = Served::start(&place, &roles.concat());
    let member = &served.json("v1/members?roles_max=2")["members"][0];
    assert_eq!(member["roles"], json!(["a:1", "a:2"]));
    assert_eq!(member["role_count"], 4);
    assert!(served.json("v1/members")["members"][0]["role_count"].is_null());
    let found = served.json("v1/roles?containing=:1&limit=1&internal=false");
    assert_eq!(found["roles"].as_array().unwrap().len(), 1);
    assert_eq!(found["roles"][0]["role"], "a:1");
    assert_eq!(found["total"], 2);
}

#[test]
fn an_observer_sees_one_roles_multicasts_and_takes_no_request() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let observer = served.stream("v1/roles/chat/messages?observe=true", None);
    assert_eq!(observer.next("holding").1["role"], "chat");
    let asked = served.get("v1/roles/chat/requests", &["-d", "who?"]);
    asked.is_problem(503, "no-holder", false);
    for role in ["chatter", "chat"] {
        let sent = served.get(&format!("v1/roles/{role}/messages"), &["-d", "unheard"]);
        sent.is_problem(503, "no-holder", false);
    }
    served.post("v1/roles/chatter/messages?if_nobody=drop", "other");
    served.post("v1/roles/chat/messages?if_nobody=drop", "own");
    assert_eq!(observer.next("message").1["payload"], "own");
}

#[test]
fn queues_and_kept_roles_come_in_pages_on_request() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1", "--store", "store"]);
    for queue in ["b", "d", "f"] {
        served.post(&format!("v1/queues/{queue}/jobs?keep=1h&wait=0"), "");
    }
    let workers = ["a", "c", "e"]
        .map(|queue| served.begin(&format!("v1/queues/{queue}/take?wait=50"), &["-d", ""]));
    let pages = |list: &str, field: &str, limit: &str| {
        let mut pages = Vec::new();
        let mut after = String::new();
        loop {
            let page = served.json(&format!("v1/{list}?{limit}{after}"));
            let items = page[list].as_array().unwrap().iter();
            pages.push(String::from_iter(
                items.map(|item| item[field].as_str().unwrap()),
            ));
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return pages,
            }
        }
    };
    eventually("all queues are there", || {
        pages("queues", "queue", "") == ["abcdef"]
    });
    assert_eq!(pages("queues", "queue", "limit=4"), ["abcd", "ef"]);
    assert_eq!(pages("queues", "queue", "limit=1").concat(), "abcdef");
    assert_eq!(pages("kept", "role", ""), ["bdf"]);
    assert_eq!(pages("kept", "role", "limit=2"), ["bd", "f"]);
    assert_eq!(pages("kept", "role", "limit=3"), ["bdf"]);
    for path in ["v1/queues?limit=0", "v1/kept?after=a%20b"] {
        served.get(path, &[]).is_problem(400, "malformed", false);
    }
    drop(workers);
}
