//! Tests requests from other web sites, malformed and oversized requests, and clients that hold resources.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};
use wire::record::{BatchBuilder, Codec};

use super::cases;
use super::client::{Http, connect_with_small_buffers};
use super::{column, start, start_open};
use crate::broker::{Broker, Folder, await_some};
use crate::client::Client;

#[test]
fn requests_of_other_sites_are_rejected() {
    let folder = Folder::new("http-origin");
    let (_broker, http) = start(&folder, "--listen 127.0.0.1:0 --console-host console.example.org", "");
    let (own, port) = (format!("http://{}", http.address), http.address.port());
    let rebound = http.with_header("Host", &format!("evil.example:{port}"));
    for case in cases::all(&http, 1) {
        case.send(&rebound).expect_problem(403, "--console-host evil.example");
        case.send(&http.with_header("Origin", "http://evil.example")).expect_problem(403, "other sites");
        if case.method == "POST" {
            case.send(&http.with_header("Content-Type", "text/plain")).expect_problem(415, "application/json");
        }
    }
    assert_eq!(["/", "/console/index.html", "/metrics"].map(|path| rebound.get(path).status), [403; 3]);

    let topic = json!({ "name": "t" });
    let forged = [
        ("Host", "127.0.0.1.evil.example"),
        ("Host", "localhost.evil.example"),
        ("Host", "evil.example:x"),
        ("Host", "\u{e9}vil.example"),
        ("Origin", "null"),
        ("Origin", "http://127.0.0.1:1"),
        ("Origin", &format!("{own}.evil.example")),
        ("Sec-Fetch-Site", "cross-site"),
        ("Sec-Fetch-Site", "same-site"),
    ];
    for (name, value) in forged {
        assert_eq!(http.with_header(name, value).post("topics", topic.clone()).status, 403, "{name}: {value}");
    }
    for form in ["application/x-www-form-urlencoded", "multipart/form-data; boundary=x", "text/plain;application/json"]
    {
        http.with_header("Content-Type", form).post("topics", topic.clone()).expect(415);
    }
    http.without_header("Content-Type").post("topics", topic).expect(415);
    http.without_header("Content-Type").post("nodes/0/drain", Value::Null).expect(415);
    let preflight =
        http.with_header("Origin", "http://evil.example").send("OPTIONS", "topics", Value::Null).expect(403);
    assert!(preflight.headers.keys().all(|name| !name.starts_with("access-control")), "{:?}", preflight.headers);

    // Beyond loopback and without TLS, a browser sends neither of those headers with a GET.
    let browser = http.with_header("User-Agent", "Mozilla/5.0").with_header("Accept-Language", "en");
    browser.get("topics").expect_problem(403, "other sites");
    browser.with_header("Referer", "http://evil.example/").get("topics").expect(403);
    browser.with_header("Referer", &format!("{own}/")).get("topics").expect(200);
    browser.get("openapi.json").expect(200);

    let accepted = [("Origin", &*own), ("Sec-Fetch-Site", "same-origin"), ("Host", "localhost:1"), ("Host", "[::1]:1")];
    for (name, value) in accepted.into_iter().chain([("Host", "Console.example.org")]) {
        assert_eq!(http.with_header(name, value).all_pages("topics?limit=9"), json!([]), "{name}: {value}");
    }
    for reply in ["/", "topics", "topics/%3Cscript%3E"].map(|path| http.get(path)) {
        assert!(reply.headers["content-security-policy"].contains("frame-ancestors 'none'"), "{reply}");
        assert_eq!(reply.headers["x-content-type-options"], "nosniff");
    }
}

#[test]
fn malformed_and_oversized_requests_are_rejected() {
    let folder = Folder::new("http-malformed");
    let (broker, http) = start_open(&folder);
    http.with_header("Cookie", &"x".repeat(100 << 10)).get("topics").expect(431);
    for (path, limit) in [("topics", 1 << 20), ("session", 64 << 10)] {
        let announced = http.with_header("Content-Length", &(limit + 1).to_string());
        announced.send_bytes("POST", path, b"").expect_problem(413, &limit.to_string());
        let chunk = format!("{:x}\r\n{}", limit + 1, " ".repeat(limit + 1));
        http.with_header("Transfer-Encoding", "chunked").send_bytes("POST", path, chunk.as_bytes()).expect(413);
    }
    let nested = "[".repeat(100_000);
    for body in [&b"{"[..], b"[]", b"\xff", br#"{"name":"t","unknown":1}"#, nested.as_bytes()] {
        let reply = http.with_header("Content-Length", &body.len().to_string()).send_bytes("POST", "topics", body);
        reply.expect_problem(400, "The body is invalid");
    }
    http.create_topic("t", 1);
    for query in
        ["limit=0", "limit=501", "limit=-1", "unknown=1", "from=x", "partitions=x", "in=x", "newest=true&from=0"]
    {
        http.get(&format!("topics/t/records?{query}")).expect_problem(400, "invalid-request");
    }
    http.get(&format!("topics/t/records?contains={}", "x".repeat(257))).expect_problem(400, "256 bytes");
    for path in ["topics/%ff", "nodes/x", "nodes/4294967296", "operations/-1", "explain?node=0&topic=t"] {
        http.get(path).expect_problem(400, "invalid-request");
    }
    http.get("topics/t/records?from=-18446744073709551615s1000ms").expect_problem(400, "from is invalid");
    http.get("elsewhere").expect_problem(404, "openapi.json");
    assert_eq!(http.send("PUT", "topics", Value::Null).expect(405).headers["allow"], "GET, POST");

    http.get("/console/index.html").expect(200);
    let absolute = folder.path("server.properties").display().to_string();
    for path in ["../Cargo.toml", "..%2fCargo.toml", "%2e%2e/Cargo.toml", "../console/index.html", &absolute, "%00"] {
        http.get(&format!("/console/{path}")).expect_problem(404, "no such file");
    }
    assert!(broker.stop().status.success());
}

#[test]
fn forged_cursors_are_rejected_or_harmless() {
    let folder = Folder::new("http-cursors");
    let (broker, http) = start_open(&folder);
    ["t", "other"].into_iter().for_each(|topic| http.create_topic(topic, 1));
    http.produce("t", vec![json!({ "value": "v" }); 3]);
    let encode = |cursor: Value| BASE64_URL_SAFE_NO_PAD.encode(cursor.to_string());
    for path in ["topics", "groups", "nodes", "events", "clients", "topics/t/partitions", "topics/t/records"] {
        for cursor in ["!".to_owned(), "AAAA".to_owned(), encode(json!({ "a": [] }))] {
            http.get(&format!("{path}?cursor={cursor}")).expect_problem(400, "The cursor is invalid");
        }
    }
    let id = http.get("topics/t").json()["id"].clone();
    let cursor = |ranges: &str| format!("{}..{ranges}", id.as_str().expect("an id"));
    let read = |topic, ranges| http.get(&format!("topics/{topic}/records?cursor={}", cursor(ranges)));
    assert_eq!(column(&read("t", "0-1-2").expect(200).json()["items"], "offset"), json!([1, 2]));
    read("other", "0-1-2").expect_problem(409, "another topic");
    let too_many = ["0-0-1"; 1_025].join(".");
    for ranges in ["0--1-3", "0-3--2", "-1-0-1", "0-8000000000000000-1", "0-7fffffffffffffff-1", &too_many] {
        let resumed = http.with_header("Last-Event-ID", &cursor(ranges));
        resumed.get("topics/t/records/stream").expect_problem(400, "The cursor is invalid");
        read("t", ranges).expect_problem(400, "The cursor is invalid");
    }
    for ranges in ["1-0-1", "7fffffff-0-1"] {
        read("t", ranges).expect_problem(404, "partition");
    }
    // A page ends even if its cursor has ranges that overlap, or that reach beyond the log.
    for ranges in ["0-0-3.0-0-3", "0-0-"] {
        assert_eq!(column(&read("t", ranges).expect(200).json()["items"], "offset"), json!([0, 1, 2]));
    }
    assert_eq!(read("t", "0-7ffffffffffffffe-1").expect(200).json()["items"], json!([]));
    read("t", "0-0-4&newest=true").expect_problem(504, "could not be read in time");
    assert!(broker.stop().status.success());
}

/// The broker has 64 MiB of memory, of which HTTP requests get 8 MiB.
#[test]
#[ignore = "long"]
fn data_that_expands_beyond_the_memory_is_an_error() {
    let folder = Folder::new("http-expansion");
    let (broker, http) = start_open(&folder);
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_partitioned_topic(2).expect("a response"), 0);
    let (mut compressed, mut many_headers) = (BatchBuilder::new().codec(Codec::Zstd), BatchBuilder::new());
    (0..16).for_each(|_| compressed.append(-1, None, Some(&vec![0; 1 << 20]), &[]));
    many_headers.append(-1, None, Some(b"v"), &vec![(&b""[..], None); 400_000]);
    for (partition, batch) in [(0, compressed), (1, many_headers)] {
        client.partition = partition;
        assert_eq!(client.produce_batch(batch.finish()).expect("a response").0, 0);
        let (_, next) = client.produce(b"small").expect("a response");
        for rest in ["?", "?newest=true&", "/stream?from=earliest&"] {
            http.get(&format!("topics/t/records{rest}partitions={partition}")).expect_problem(503, "raise --memory");
        }
        let after = http.all_pages(&format!("topics/t/records?partitions={partition}&from={next}"));
        assert_eq!(column(&after, "value"), json!(["small"]));
    }
    let tiny = json!({ "records": vec![json!({ "value": null }); 60_000] });
    http.post("topics/t/records", tiny).expect_problem(503, "raise --memory");
    // The failed requests have returned their memory.
    http.produce("t", [json!({ "value": "x".repeat(512 << 10) })]);
    assert!(broker.resident_bytes() < 64 << 20, "{} bytes are resident", broker.resident_bytes());
    assert!(broker.stop().status.success());
}

#[test]
fn idle_and_slow_connections_do_not_block_other_clients() {
    let folder = Folder::new("http-idle");
    let (broker, http) = start_open(&folder);
    let beginnings = [
        "",
        "GET /live HTTP/1.1\r\nHo",
        "POST /api/v1/topics HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: 1000\r\n\r\n{",
    ];
    let open = |beginning: &&str| {
        let mut socket = TcpStream::connect(http.address).expect("the broker is listening");
        // The broker may have closed the connection already.
        drop(socket.write_all(beginning.as_bytes()));
        socket
    };
    let _idle = Vec::from_iter(beginnings.iter().cycle().take(300).map(open));
    assert_eq!(["/live", "/ready", "/metrics", "topics"].map(|path| http.get(path).status), [200; 4]);
    assert!(broker.stop().status.success());
}

/// If a scrape waited for the slow readers, it would begin only after the broker had cut the first one off.
#[test]
fn slow_readers_of_the_metrics_do_not_block_a_scrape() {
    let folder = Folder::new("http-slow-scrapes");
    let (_broker, http) = start_open(&folder);
    let begin_scrape = |_| {
        let mut socket = connect_with_small_buffers(http.address).expect("the broker is listening");
        socket.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").expect("the connection is open");
        socket.peek(&mut [0]).expect("the response begins");
        socket
    };
    let mut slow = Vec::from_iter((0..8).map(begin_scrape));
    http.get("/metrics").expect(200);
    let mut response = String::new();
    slow[0].read_to_string(&mut response).expect("the connection is open");
    let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
    assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}\n{} bytes", body.len());
}

/// Sends the head of a POST, and waits until the broker is reading its body.
fn begin_post(http: &Http, path: &str, length: usize) -> TcpStream {
    let mut socket = TcpStream::connect(http.address).expect("the broker is listening");
    let headers = format!("Content-Type: application/json\r\nContent-Length: {length}\r\nExpect: 100-continue");
    write!(socket, "POST /api/v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n").expect("the connection is open");
    let mut status = [0; 12];
    socket.read_exact(&mut status).expect("the broker responds");
    assert_eq!(&status, b"HTTP/1.1 100");
    socket
}

#[test]
fn unfinished_requests_do_not_displace_a_new_probe() {
    let folder = Folder::new("http-unfinished");
    let (_broker, http) = start_open(&folder);
    let mut unfinished = Vec::from_iter((0..40).map(|_| begin_post(&http, "session", 100)));
    let mut probe = TcpStream::connect(http.address).expect("the broker is listening");
    unfinished.extend((0..10).map(|_| begin_post(&http, "session", 100)));
    probe.write_all(b"GET /live HTTP/1.1\r\n\r\n").expect("the connection is open");
    let mut response = String::new();
    probe.read_to_string(&mut response).expect("the connection is open");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn a_caller_has_at_most_two_large_bodies_in_memory() {
    let folder = Folder::new("http-uploads");
    let (_broker, http) = start_open(&folder);
    http.create_topic("t", 1);
    let _stalled = [(); 2].map(|()| begin_post(&http, "topics", 1 << 20));
    let announced = http.with_header("Content-Length", &(1 << 20).to_string());
    announced.send_bytes("POST", "topics", b"").expect_problem(429, "Too many requests of this kind");
    http.produce("t", [json!({ "value": "small" })]);
    http.with_source([127, 0, 0, 2]).produce("t", [json!({ "value": "x".repeat(512 << 10) })]);
}

#[test]
fn streams_are_limited_and_a_disconnect_releases_them() {
    let folder = Folder::new("http-stream-limit");
    let (_broker, http) = start_open(&folder);
    let mut streams = Vec::new();
    let rejected = loop {
        assert!(streams.len() < 100, "the number of streams has no limit");
        match http.get("events/stream") {
            reply if reply.is_stream() => streams.push(reply),
            reply => break reply,
        }
    };
    rejected.expect_problem(429, "Too many requests of this kind");
    // The limit applies neither to other requests nor to other callers.
    http.get("topics").expect(200);
    http.with_source([127, 0, 0, 2]).get("events/stream").expect(200);
    let limit = streams.drain(..).count();
    await_some("as many streams as before", || {
        streams.extend(Some(http.get("events/stream")).filter(|reply| reply.is_stream()));
        (streams.len() == limit).then_some(())
    });
}

/// Keeps one thread of a broker stopped, as a debugger does, until it is dropped. A signal would stop all threads.
struct StoppedThread(libc::pid_t);

#[expect(unsafe_code, reason = "the standard library has no ptrace")]
impl StoppedThread {
    /// Returns `None` unless the thread is in a system call. Elsewhere, it could hold a lock that other threads need.
    fn try_new(broker: &Broker, name: &str) -> Option<StoppedThread> {
        let mut threads = fs::read_dir(format!("/proc/{}/task", broker.id())).expect("the process runs").flatten();
        let thread = threads.find(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name));
        let id: libc::pid_t = thread.and_then(|it| it.file_name().to_str()?.parse().ok()).expect("the thread exists");
        // SAFETY: these calls get no pointer, and affect only a thread of a child process.
        let is_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, id, 0usize, 0usize) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, id, 0usize, 0usize) == 0
                && libc::waitpid(id, std::ptr::null_mut(), libc::__WALL) == id
        };
        assert!(is_stopped, "cannot stop a thread with ptrace: {}", std::io::Error::last_os_error());
        let stopped = StoppedThread(id);
        let call = fs::read_to_string(format!("/proc/{}/task/{id}/syscall", broker.id())).expect("the thread exists");
        (!call.starts_with('-')).then_some(stopped)
    }
}

#[expect(unsafe_code, reason = "the standard library has no ptrace")]
impl Drop for StoppedThread {
    fn drop(&mut self) {
        // SAFETY: the call gets no pointer, and affects only the thread that `try_new` has stopped.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0usize, 0usize) };
    }
}

#[test]
fn metrics_and_probes_respond_while_a_shard_hangs() {
    let folder = Folder::new("http-stalled-shard");
    let (broker, http) = start_open(&folder);
    http.create_topic("t", 1);
    let shard = await_some("the shard to be idle", || StoppedThread::try_new(&broker, "shard-0"));
    // More requests than may run at a time wait for the shard.
    std::thread::scope(|scope| {
        let waiting = Vec::from_iter((0..12).map(|_| scope.spawn(|| http.get("topics").status)));
        await_some("the liveness probe to fail", || {
            assert!(http.get("/metrics").expect(200).body.contains("corelog_requests_total"));
            assert!(matches!(http.get("/ready").status, 200 | 503));
            std::thread::sleep(std::time::Duration::from_millis(200));
            (http.get("/live").status == 503).then_some(())
        });
        for request in waiting {
            let status = request.join().expect("the API responds");
            assert!(matches!(status, 429 | 503 | 504), "{status}");
        }
    });
    http.get("/").expect(200);
    drop(shard);
    http.await_status("/live", 200);
    http.await_status("topics/t", 200);
}

/// Each partition's entry in a map has its own copy of the topic's name, which a broker's response has only once.
#[test]
fn long_topic_names_count_against_the_memory() {
    let folder = Folder::new("http-long-names");
    let (_broker, http) = start_open(&folder);
    let long = "x".repeat(249);
    http.create_topic(&long, 3_500);
    http.get(&format!("topics/{long}/records?newest=true")).expect_problem(503, "raise --memory");
    http.get(&format!("topics/{long}/partitions")).expect(200);
}
