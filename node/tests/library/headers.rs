//! Headers on every kind of message, and filters on them.

use rolecast::{
    HEADER_BYTES_MAX, HEADERS_MAX, HeaderError, Headers, Limits, MeshSecret, NodeBuilder, NotSent,
    RegisterError, ReplyError, SendError, SlowReceivers,
};
use rolecast_test_support::within;

use crate::mesh::{mesh, mesh_of, message, narrow_mesh, payloads, register_on};

/// As many headers and bytes as a message may have.
fn largest() -> Headers {
    let mut headers = Headers::new();
    let value = "é".repeat((HEADER_BYTES_MAX / HEADERS_MAX - 4) / 2);
    for number in 0..HEADERS_MAX {
        headers.insert(&format!("h-{number:02}"), &value).unwrap();
    }
    headers
}

#[tokio::test]
async fn multicasts_of_every_size_keep_their_own_headers() {
    within(async {
        let nodes = mesh(2).await;
        let mut inboxes = register_on(&nodes, &[0, 1], "news").await;
        let mut small = Headers::new();
        small.insert("Region", " eu: \"west\" ").unwrap();
        let kinds = [Headers::new(), small, Headers::new(), largest()];
        let sizes = [0, 10, 20_000, 3, 100_000].into_iter().cycle();
        let sent = Vec::from_iter(kinds.iter().cycle().zip(sizes).take(40));
        for (index, &(headers, bytes)) in sent.iter().enumerate() {
            let channel = nodes[0].channel(if index % 7 == 3 && bytes < 100 {
                "ne*"
            } else {
                "news"
            });
            let channel = channel.pattern();
            channel
                .multicast(vec![1; bytes])
                .headers(headers)
                .await
                .unwrap();
        }
        for inbox in &mut inboxes {
            for &(headers, bytes) in &sent {
                let got = message(inbox).await;
                assert_eq!((got.headers(), got.payload().len()), (headers, bytes));
            }
        }
    })
    .await;
}

#[tokio::test]
async fn calls_and_replies_carry_headers_beside_the_largest_payload() {
    within(async {
        let limits = Limits {
            payload_bytes_max: 1 << 20,
            ..Limits::default()
        };
        let small = |builder: NodeBuilder| builder.limits(limits.clone());
        let nodes = mesh_of(&MeshSecret::generate(), 2, small).await;
        let mut inbox = register_on(&nodes, &[1], "db").await.remove(0);
        let payload = vec![0; 1 << 20];
        for node in &nodes {
            let db = node.channel("db");
            let headers = largest();
            db.anycast("!").header("kind", "anycast").await.unwrap();
            assert_eq!(message(&mut inbox).await.header("KIND"), Some("anycast"));
            let asking = async {
                let one = db.request(payload.clone()).headers(&headers).await.unwrap();
                let all = db
                    .request_all(payload.clone())
                    .headers(&headers)
                    .await
                    .unwrap();
                (one, all.collect().await)
            };
            let echoing = async {
                for _ in 0..2 {
                    let request = message(&mut inbox).await;
                    let headers = request.headers().clone();
                    request
                        .reply(payload.clone())
                        .headers(&headers)
                        .await
                        .unwrap();
                }
            };
            let ((one, all), ()) = tokio::join!(asking, echoing);
            assert_eq!((one.headers(), all[0].headers()), (&headers, &headers));
        }
    })
    .await;
}

#[tokio::test]
async fn a_bad_header_is_refused_as_not_sent() {
    within(async {
        let node = &mesh(1).await[0];
        let mut inbox = node.register("news").await.unwrap();
        let news = node.channel("news");
        let refused = [
            news.multicast("x")
                .headers(&largest())
                .header("more", "")
                .await
                .err(),
            news.multicast(vec![0; 100_000])
                .header("a b", "")
                .await
                .err(),
            news.multicast_reader(&b"x"[..]).header("", "").await.err(),
            news.request("x")
                .header("a", "1\r\nb: 2")
                .header("good", "")
                .await
                .err(),
            news.anycast("x")
                .header("a", "x".repeat(HEADER_BYTES_MAX))
                .await
                .err(),
            news.request_all("x").header("é", "").await.err(),
            news.clone()
                .total_order()
                .multicast("x")
                .header("a:", "")
                .await
                .err(),
            node.channel("n*")
                .pattern()
                .multicast("x")
                .header("a", "\0")
                .await
                .err(),
        ];
        for error in refused {
            assert!(
                matches!(error, Some(SendError::NotSent(NotSent::Header(_)))),
                "{error:?}"
            );
        }
        let filter = node.register("other").matching("a b", "c").await;
        assert!(matches!(
            filter,
            Err(RegisterError::Filter(HeaderError::Name { .. }))
        ));

        let replying = async {
            let request = message(&mut inbox).await;
            assert_eq!(request.payload(), "first");
            request.reply("x").header("a b", "").await
        };
        let (asked, replied) = tokio::join!(news.request("first").into_future(), replying);
        assert!(matches!(asked, Err(SendError::Refused { .. })), "{asked:?}");
        assert!(matches!(replied, Err(ReplyError::Header(_))), "{replied:?}");
    })
    .await;
}

#[tokio::test]
async fn what_a_filter_leaves_out_counts_as_taken_without_reading() {
    within(async {
        let nodes = narrow_mesh().await;
        let europe = nodes[1].register("orders").matching("region", "eu*");
        let mut europe = europe.matching("paid", "yes").await.unwrap();
        for node in &nodes {
            let orders = node.channel("orders");
            orders.wait_for_holders(1).await.unwrap();
            let send = |text: Vec<u8>, region| orders.multicast(text).header("region", region);
            // Many windows of them, and a large one.
            for bytes in [5_000; 200].into_iter().chain([500_000]) {
                send(vec![0; bytes], "us")
                    .header("paid", "yes")
                    .await
                    .unwrap();
            }
            let wanted = send("1".into(), "eu-west")
                .header("paid", "yes")
                .await
                .unwrap();
            send("no".into(), "eu-west").await.unwrap();
            send("2".into(), "eu").header("paid", "yes").await.unwrap();
            let last = orders.multicast("no headers").await.unwrap();
            let first = message(&mut europe).await;
            assert_eq!(
                (first.seq(), first.header("region")),
                (Some(wanted.seq()), Some("eu-west"))
            );
            assert_eq!(payloads(&mut europe, 1).await, ["2"]);
            assert_eq!(last.acked().await.unwrap().acknowledged, 1);

            orders.anycast("work is not filtered").await.unwrap();
            assert_eq!(payloads(&mut europe, 1).await, ["work is not filtered"]);
        }
    })
    .await;
}

#[tokio::test]
async fn the_last_message_of_a_key_keeps_its_headers_for_a_slow_holder() {
    within(async {
        let nodes = narrow_mesh().await;
        let mut slow = register_on(&nodes, &[1], "weather").await.remove(0);
        let weather = nodes[0]
            .channel("weather")
            .slow_receivers(SlowReceivers::KeepLast);
        for number in 0..2_000 {
            let reading = weather.multicast(format!("{number:1000}")).key("Oslo");
            reading.header("n", number.to_string()).await.unwrap();
        }
        let mut got = Vec::new();
        while got.last().is_none_or(|last| last != "1999") {
            if let Some(message) = slow.next().await.unwrap().into_message() {
                let number = str::from_utf8(message.payload()).unwrap().trim();
                assert_eq!(message.header("n"), Some(number));
                got.push(number.to_owned());
            }
        }
        assert!(got.len() < 2_000, "it lagged");
    })
    .await;
}
