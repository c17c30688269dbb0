//! The requests that each kind of webhook gets, on loopback. `tests/e2e::alerts` has a mail server.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use serde_json::{Value, json};
use stack_alerts::message::Message;
use stack_alerts::{Retry, Sender, check_receiver, destination};
use stack_model::Milliseconds;
use stack_model::alert::{AlertReceiver, AlertSettings, MailSettings, MailTls, ReceiverSecret, WebhookFormat};
use tokio::sync::mpsc;

type Received = (Method, Uri, HeaderMap, String);

async fn server(status: StatusCode) -> (String, mpsc::UnboundedReceiver<Received>) {
    let (listener, (sender, received)) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::unbounded_channel());
    let url = format!("http://:tk_secret@{}/hooks/secret", listener.local_addr().unwrap());
    let respond = async move |method: Method, uri: Uri, headers: HeaderMap, body: String| {
        sender.send((method, uri.clone(), headers, body)).unwrap();
        (status, [(header::LOCATION, "/login"), (header::RETRY_AFTER, "120")], uri.to_string())
    };
    stack_spawn::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    (url, received)
}

fn webhook(format: WebhookFormat, url: &str) -> AlertReceiver {
    AlertReceiver::Webhook { format, url: ReceiverSecret(url.to_owned()) }
}

fn message(count: usize) -> Message {
    let problem = json!({
        "key": "service:shop/web", "kind": "crash_loop", "severity": "critical", "subject": "shop/web", "hint": "look",
        "summary": "shop/web keeps crashing", "details": ["<!channel> @everyone [ä](http://a.test) & more"],
    });
    let notification = json!({"id": 2, "time": 5, "status": "firing", "alert": {"id": 1, "opened_at": 5, "notified": true, "problem": problem}});
    let settings = AlertSettings { cluster_name: Some("größe".to_owned()), ..AlertSettings::default() };
    Message::new("cluster", &settings, vec![serde_json::from_value(notification).unwrap(); count])
}

#[tokio::test]
async fn text_of_containers_stays_text_in_each_format() {
    let (url, mut received) = server(StatusCode::NO_CONTENT).await;
    let mut send = async |format, count| {
        Sender::new(webhook(format, &url)).send(&message(count)).await.unwrap();
        received.recv().await.unwrap()
    };
    let body = |received: Received| serde_json::from_str::<Value>(&received.3).unwrap();
    let generic = body(send(WebhookFormat::Generic, 1).await);
    assert_eq!(generic["title"], "[größe] critical: shop/web keeps crashing");
    assert_eq!(generic["notifications"][0]["alert"]["problem"]["kind"], "crash_loop");
    let text = "[größe] critical: shop/web keeps crashing\n- &lt;!channel&gt; @everyone [ä](http://a.test) &amp; more\nhint: look";
    assert_eq!(body(send(WebhookFormat::Slack, 1).await), json!({"text": text, "mrkdwn": false}));
    let discord = body(send(WebhookFormat::Discord, 1).await);
    assert!(discord["content"].as_str().unwrap().contains(r"\<!channel\> @everyone \[ä\](http://a.test)"), "{discord}");
    assert_eq!(discord["allowed_mentions"], json!({"parse": []}));
    assert!(body(send(WebhookFormat::Discord, 100).await)["content"].as_str().unwrap().chars().count() <= 2000);
    let (_, uri, headers, text) = send(WebhookFormat::Ntfy, 100).await;
    assert_eq!(uri.query(), Some("title=%5Bgr%C3%B6%C3%9Fe%5D+critical%3A+100+alerts&priority=high"));
    assert_eq!(headers[header::AUTHORIZATION], "Basic OnRrX3NlY3JldA==");
    assert!(text.len() <= 4096);
}

#[tokio::test]
async fn only_success_counts_and_no_error_has_the_secret() {
    for status in [StatusCode::FOUND, StatusCode::NOT_FOUND] {
        let (url, mut received) = server(status).await;
        let heartbeat = AlertReceiver::Heartbeat { url: ReceiverSecret(url), interval: Milliseconds(1000) };
        assert!(!format!("{heartbeat:?} {}", destination(&heartbeat)).contains("secret"));
        let error = Sender::new(heartbeat).send(&message(1)).await.unwrap_err();
        assert_eq!(error.to_string(), format!("it responded with status {status}"));
        assert_eq!((received.recv().await.unwrap().0, received.len()), (Method::GET, 0));
    }
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut sender = Sender::new(webhook(WebhookFormat::Slack, &format!("http://{closed}/secret")));
    let error = sender.send(&message(1)).await.unwrap_err().to_string();
    assert!(error.contains("refused") && !error.contains("secret"), "{error}");
}

#[test]
fn invalid_receivers_are_rejected() {
    for url in ["", "hooks.test/secret", "ftp://a.test/secret", "https://a.test/secret\nhttps://b.test/"] {
        assert!(!check_receiver(&webhook(WebhookFormat::Generic, url)).unwrap_err().to_string().contains("secret"));
    }
    let valid = MailSettings {
        host: "smtp.test".to_owned(),
        port: 587,
        tls: MailTls::Starttls,
        ca_certificate: None,
        username: Some("stack".to_owned()),
        password: Some(ReceiverSecret("secret".to_owned())),
        from: "Stack <stack@a.test>".to_owned(),
        to: vec!["ops@a.test".to_owned()],
    };
    check_receiver(&AlertReceiver::Mail(valid.clone())).unwrap();
    for invalid in [
        MailSettings { tls: MailTls::None, ..valid.clone() },
        MailSettings { password: None, ..valid.clone() },
        MailSettings { host: "smtp://a.test".to_owned(), ..valid.clone() },
        MailSettings { to: vec!["ops@a.test\r\nBcc: b@b.test".to_owned()], ..valid.clone() },
        MailSettings { to: Vec::new(), ..valid.clone() },
        MailSettings { ca_certificate: Some("no".to_owned()), ..valid },
    ] {
        assert!(check_receiver(&AlertReceiver::Mail(invalid.clone())).is_err(), "{invalid:?}");
    }
}

#[tokio::test]
async fn a_receiver_gets_the_pause_that_it_asks_for() {
    for (status, seconds) in [(StatusCode::TOO_MANY_REQUESTS, 120), (StatusCode::NOT_FOUND, 86_400)] {
        let (url, mut received) = server(status).await;
        let settings =
            AlertSettings { console_url: Some("https://a.test/my_cluster".to_owned()), ..Default::default() };
        let error =
            Sender::new(webhook(WebhookFormat::Discord, &url)).send(&Message::test("", &settings)).await.unwrap_err();
        assert_eq!(error.retry, Retry::After(std::time::Duration::from_secs(seconds)));
        assert!(received.recv().await.unwrap().3.contains("/my_cluster"));
    }
}

/// Answers one recipient with `code`, and sends the commands of each completed transaction.
async fn mail_server(listener: tokio::net::TcpListener, code: u16, delivered: mpsc::UnboundedSender<String>) {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    while let Ok((stream, _)) = listener.accept().await {
        let (reader, mut writer) = stream.into_split();
        let (mut lines, mut commands) = (BufReader::new(reader).lines(), String::new());
        writer.write_all(b"220 ready\r\n").await.unwrap();
        while let Ok(Some(line)) = lines.next_line().await {
            commands.push_str(&line);
            if line == "DATA" {
                writer.write_all(b"354 go on\r\n").await.unwrap();
                while lines.next_line().await.unwrap().unwrap() != "." {}
                delivered.send(commands.clone()).unwrap();
            }
            let _ = writer
                .write_all(format!("{} done\r\n", if line.contains("left@") { code } else { 250 }).as_bytes())
                .await;
        }
    }
}

#[tokio::test]
async fn a_rejected_address_neither_stops_nor_repeats_the_mail_of_the_others() {
    for code in [550, 450] {
        let (listener, (sender, mut delivered)) =
            (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::unbounded_channel());
        let mut client = Sender::new(AlertReceiver::Mail(MailSettings {
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr().unwrap().port(),
            tls: MailTls::None,
            ca_certificate: None,
            username: None,
            password: None,
            from: "stack@a.test".to_owned(),
            to: ["ops@a.test", "left@a.test", "dev@a.test"].map(str::to_owned).into(),
        }));
        stack_spawn::spawn(mail_server(listener, code, sender));
        for _ in 0..2 {
            let error = client.send(&message(1)).await.unwrap_err();
            assert!(error.to_string().starts_with("left@a.test: "), "{error}");
            assert_eq!((error.retry == Retry::Never, delivered.len()), (code == 550, 2));
        }
        assert_eq!(delivered.recv().await.unwrap(), "EHLO a.testMAIL FROM:<stack@a.test>RCPT TO:<ops@a.test>DATA");
    }
}
