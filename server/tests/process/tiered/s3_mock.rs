//! An S3 server on the loopback address, with one bucket in memory. It does not check signatures.
#![allow(clippy::unwrap_used, reason = "the server fails only if a request is malformed")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};

use engine_runtime::io::sim::store::Paging;

/// The prefix of the store in the bucket.
pub(super) const PREFIX: &str = "some/prefix";

#[derive(Default)]
pub(super) struct Bucket {
    /// By key, which includes the prefix.
    pub objects: BTreeMap<String, Vec<u8>>,
    pub archived: BTreeSet<String>,
    /// The error code with which every request is denied.
    pub denial: Option<&'static str>,
    pub paging: Paging,
}

pub(super) struct S3Mock {
    pub url: String,
    bucket: Arc<Mutex<Bucket>>,
}

/// A status, further header lines, and a body.
type Response = (u16, String, Vec<u8>);

fn failure(status: u16, code: &str) -> Response {
    (status, String::new(), format!("<Error><Code>{code}</Code></Error>").into_bytes())
}

/// Gives `command` made-up credentials, so that its client looks for no others, and no proxy.
pub(super) fn isolate(command: &mut Command) -> &mut Command {
    command.env_clear().env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "hunter2")
}

impl S3Mock {
    pub(super) fn start() -> S3Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = S3Mock { url: format!("http://{}", listener.local_addr().unwrap()), bucket: Arc::default() };
        let bucket = mock.bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let bucket = bucket.clone();
                std::thread::spawn(move || serve(BufReader::new(stream), &bucket));
            }
        });
        mock
    }

    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }
}

/// Answers the requests of one connection until it ends.
fn serve(mut stream: BufReader<TcpStream>, bucket: &Mutex<Bucket>) -> Option<()> {
    loop {
        let head = Vec::from_iter((&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let (method, target) = head.first()?.strip_suffix(" HTTP/1.1")?.split_once(' ')?;
        let mut content = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut content).ok()?;
        let denial = bucket.lock().unwrap().denial;
        let (status, headers, body) = match (denial, target.split_once('?')) {
            (Some(code), _) => failure(403, code),
            (None, Some((_, query))) => list(bucket, &serde_urlencoded::from_str(query).unwrap()),
            (None, None) => {
                let key = target.strip_prefix("/bucket/").unwrap();
                bucket.lock().unwrap().serve_object(method, key, header("range: bytes="), content)
            }
        };
        let head = format!(
            "HTTP/1.1 {status} X\r\n{headers}etag: x\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
             content-length: {}\r\n\r\n",
            body.len()
        );
        let body = if method == "HEAD" { &[] } else { &body[..] };
        stream.get_mut().write_all(&[head.as_bytes(), body].concat()).ok()?;
    }
}

fn list(bucket: &Mutex<Bucket>, query: &BTreeMap<String, String>) -> Response {
    let prefix = &query["prefix"];
    let paging = bucket.lock().unwrap().paging.of(prefix);
    std::thread::sleep(paging.delay);
    let bucket = bucket.lock().unwrap();
    let keys = bucket.objects.keys().filter(|key| key.starts_with(prefix));
    let after = query.get("start-after").map_or("", String::as_str);
    let page = paging.page(keys, after, query.get("continuation-token").map(String::as_str));
    let details = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
    let mut xml =
        String::from_iter(page.names.iter().map(|key| format!("<Contents><Key>{key}</Key>{details}</Contents>")));
    xml.extend(
        page.next_page.map(|token| {
            format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>")
        }),
    );
    (200, String::new(), format!("<ListBucketResult>{xml}</ListBucketResult>").into_bytes())
}

impl Bucket {
    fn serve_object(&mut self, method: &str, key: &str, range: Option<&str>, content: Vec<u8>) -> Response {
        if method == "PUT" {
            self.objects.insert(key.to_owned(), content);
            return (200, String::new(), Vec::new());
        }
        if method == "DELETE" {
            self.objects.remove(key);
            return (204, String::new(), Vec::new());
        }
        let Some(object) = self.objects.get(key) else { return failure(404, "NoSuchKey") };
        if method == "GET" && self.archived.contains(key) {
            return failure(403, "InvalidObjectState");
        }
        let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
            return (200, String::new(), object.clone());
        };
        let first: usize = first.parse().unwrap();
        if first >= object.len() {
            return failure(416, "InvalidRange");
        }
        let last = last.parse::<usize>().unwrap().min(object.len() - 1);
        (206, format!("content-range: bytes {first}-{last}/{}\r\n", object.len()), object[first..=last].to_vec())
    }
}
