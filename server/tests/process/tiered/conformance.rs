//! Conformance tests for every object store: the simulated one, a directory, and S3 on a mock server. Each case runs on
//! a new store, through the engine's client or directly.
#![allow(clippy::unwrap_used, reason = "a failed operation fails the case")]

use std::ops::Range;
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corelog::remote_store::{Location, RemoteConfig, RemoteStore};
use engine_runtime::io::linux::{self, CoreSpec, IoOptions};
use engine_runtime::io::sim::store::{Paging, SimStore, StoreMode};
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::io::store::{
    MAX_LISTED_NAMES, ObjectStore, StoreError, StoreErrorKind, StoreRequest, StoreResponse,
};
use engine_runtime::io::{Io, LocalFuture};
use engine_storage::remote::client::StoreClient;

use super::s3_mock::{PREFIX, S3Mock, isolate};
use crate::broker::Folder;

/// Set in the child process that runs a case on S3.
const IS_ISOLATED: &str = "CONFORMANCE_IS_ISOLATED";

/// The other side of a store, through which a case prepares it.
enum Server {
    Simulated(SimStore),
    Directory(Folder),
    S3(S3Mock),
}

struct Store {
    io: Io,
    server: Arc<Server>,
    store: Arc<dyn ObjectStore>,
    client: Rc<StoreClient>,
}

type Case = fn(Store) -> LocalFuture<'static, ()>;

/// A directory has neither error codes nor storage classes, and only full pages.
macro_rules! cases {
    (all: [$($name:ident),* $(,)?], buckets: [$($of_bucket:ident),* $(,)?] $(,)?) => {
        cases!(on_sim: $($name)* $($of_bucket)*);
        cases!(on_directory: $($name)*);
        cases!(on_s3: $($name)* $($of_bucket)*);
    };
    ($backend:ident: $($name:ident)*) => {
        mod $backend {
            $(#[test] fn $name() { super::$backend(stringify!($name), |store| Box::pin(super::$name(store))); })*
        }
    };
}

cases! {
    all: [
        a_read_is_cut_at_the_end_of_the_object,
        an_empty_object_is_corrupt_and_no_outage,
        a_missing_object_is_not_found_but_can_be_deleted,
        a_listing_is_sorted_and_has_only_its_directory,
        a_long_listing_is_complete,
    ],
    buckets: [
        empty_and_short_pages_do_not_end_a_listing,
        a_request_reads_only_one_page,
        a_denial_shows_its_code,
        an_archived_object_is_neither_lost_nor_an_outage,
    ],
}

fn client_of(io: &Io, store: &Arc<dyn ObjectStore>) -> Rc<StoreClient> {
    StoreClient::new(io, Some(store.clone()), Default::default(), 64 << 20, |_| ())
}

fn on_sim(_: &str, case: Case) {
    let world = World::new(1, Faults::none());
    world.block_on(world.add_node(), async move |io: Io| {
        let simulated = SimStore::default();
        let store: Arc<dyn ObjectStore> = Arc::new(simulated.clone());
        case(Store { client: client_of(&io, &store), io, server: Arc::new(Server::Simulated(simulated)), store }).await;
    });
}

fn on_directory(name: &str, case: Case) {
    let folder = Folder::new(&format!("store-{name}"));
    std::fs::create_dir(folder.path("store")).unwrap();
    on_linux(Location::Directory(folder.path("store")), None, Server::Directory(folder), case);
}

/// The client takes its credentials and its proxy from the environment, so the case runs in a child process.
fn on_s3(name: &str, case: Case) {
    if std::env::var_os(IS_ISOLATED).is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        isolate(&mut child).env(IS_ISOLATED, "1").args(["--exact", &format!("tiered::conformance::on_s3::{name}")]);
        let output = child.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
        return;
    }
    let mock = S3Mock::start();
    let location = Location::parse(&format!("s3://bucket/{PREFIX}")).unwrap();
    on_linux(location, Some(mock.url.clone()), Server::S3(mock), case);
}

fn on_linux(location: Location, endpoint: Option<String>, server: Server, case: Case) {
    let config = RemoteConfig { location, endpoint, region: None, ca: None, verify: None };
    let store = RemoteStore::start(&config, &[]).unwrap();
    let server = Arc::new(server);
    let core = CoreSpec::new("core".to_owned(), None, Duration::ZERO);
    let main =
        move |io: Io| case(Store { client: client_of(&io, &store), io, server: server.clone(), store: store.clone() });
    linux::run(IoOptions::default(), vec![core], main).unwrap();
}

impl Store {
    async fn put(&self, name: &str, bytes: &'static [u8]) -> Result<StoreResponse, StoreError> {
        self.store.run(&self.io, StoreRequest::Put { name: name.into(), bytes: Bytes::from_static(bytes) }).await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        Ok(self.store.run(&self.io, StoreRequest::Get { name: name.into(), range }).await?.bytes)
    }

    /// Creates `count` empty objects in the directory `d`, and returns their names.
    fn fill(&self, count: usize) -> Vec<String> {
        let names = Vec::from_iter((0..count).map(|number| format!("d/{number:05}")));
        for name in &names {
            match &*self.server {
                Server::Simulated(store) => {
                    store.with_objects(self.io.now(), |all| all.insert(name.clone(), Bytes::new()));
                }
                Server::Directory(folder) => {
                    std::fs::create_dir_all(folder.path("store").join("d")).unwrap();
                    std::fs::write(folder.path("store").join(name), "").unwrap();
                }
                Server::S3(mock) => drop(mock.bucket().objects.insert(format!("{PREFIX}/{name}"), Vec::new())),
            }
        }
        names
    }

    fn set_paging(&self, paging: Paging) {
        match &*self.server {
            Server::Simulated(store) => store.set_paging(paging),
            Server::S3(mock) => mock.bucket().paging = paging,
            Server::Directory(_) => unreachable!("a directory has only full pages"),
        }
    }

    fn deny(&self, code: &'static str) {
        match &*self.server {
            Server::Simulated(store) => {
                store.set_denial_code(code);
                store.set_mode(StoreMode::Failing(StoreErrorKind::Denied));
            }
            Server::S3(mock) => mock.bucket().denial = Some(code),
            Server::Directory(_) => unreachable!("a directory has no error codes"),
        }
    }

    fn archive(&self, name: &str) {
        match &*self.server {
            Server::Simulated(store) => store.set_archived([name.to_owned()]),
            Server::S3(mock) => mock.bucket().archived = [format!("{PREFIX}/{name}")].into(),
            Server::Directory(_) => unreachable!("a directory has no storage classes"),
        }
    }
}

async fn a_read_is_cut_at_the_end_of_the_object(store: Store) {
    store.put("d/x", b"abcd").await.unwrap();
    for (range, expected) in [(0..4, "abcd"), (1..3, "bc"), (2..99, "cd"), (4..9, ""), (7..9, ""), (1..1, "")] {
        assert_eq!(store.get("d/x", range.clone()).await.unwrap(), expected, "{range:?}");
    }
}

async fn an_empty_object_is_corrupt_and_no_outage(store: Store) {
    store.put("d/x", b"").await.unwrap();
    assert_eq!(store.client.list_all("d").await.unwrap(), ["d/x"]);
    let error = store.client.get_sealed("d/x", 100, |_| Ok(())).await.unwrap_err();
    assert_eq!(error.kind, StoreErrorKind::Corrupt, "{error}");
}

async fn a_missing_object_is_not_found_but_can_be_deleted(store: Store) {
    store.put("d/x", b"x").await.unwrap();
    for _ in 0..2 {
        store.client.delete("d/x".into()).await.unwrap();
        for range in [0..1, 0..0] {
            assert_eq!(store.get("d/x", range).await.unwrap_err().kind, StoreErrorKind::NotFound);
        }
    }
    assert!(store.client.list_all("d").await.unwrap().is_empty());
}

async fn a_listing_is_sorted_and_has_only_its_directory(store: Store) {
    for name in ["d/b", "d/a0", "d/a/1", "d/a-1", "c/a", "d-1/a", "da/a"] {
        store.put(name, b"x").await.unwrap();
    }
    assert_eq!(store.client.list_all("d").await.unwrap(), ["d/a-1", "d/a/1", "d/a0", "d/b"]);
    assert_eq!(store.client.list("d", "d/a/1").await.unwrap().0, ["d/a0", "d/b"]);
    assert_eq!(store.client.list("d", "d/a/z").await.unwrap().0, ["d/a0", "d/b"]);
    assert_eq!(store.client.list("e", "").await.unwrap(), (Vec::new(), false));
}

async fn a_long_listing_is_complete(store: Store) {
    let names = store.fill(2 * MAX_LISTED_NAMES);
    assert_eq!(store.client.list("d", "").await.unwrap(), (names[..MAX_LISTED_NAMES].to_vec(), true));
    assert_eq!(store.client.list_all("d").await.unwrap(), names);
}

async fn empty_and_short_pages_do_not_end_a_listing(store: Store) {
    let names = store.fill(MAX_LISTED_NAMES + 5);
    store.set_paging(Paging { empty_pages: 20, max_names: 300, ..Paging::default() });
    assert_eq!(store.client.list_all("d").await.unwrap(), names);
    assert!(store.client.list_all("e").await.unwrap().is_empty());
}

/// The engine's deadline is for one request, so a store must not hide several pages in it.
async fn a_request_reads_only_one_page(store: Store) {
    store.set_paging(Paging { empty_pages: u64::MAX, ..Paging::default() });
    let mut page = None;
    for _ in 0..3 {
        let request = StoreRequest::List { directory: "d".into(), after: String::new(), page: page.clone() };
        let response = store.store.run(&store.io, request).await.unwrap();
        assert!(response.names.is_empty() && response.next_page.is_some() && response.next_page != page);
        page = response.next_page;
    }
}

async fn a_denial_shows_its_code(store: Store) {
    for code in ["AccessDenied", "InvalidAccessKeyId", "RequestTimeTooSkewed"] {
        store.deny(code);
        let errors = [
            store.put("d/x", b"x").await.unwrap_err(),
            store.get("d/x", 0..1).await.unwrap_err(),
            store.client.list("d", "").await.unwrap_err(),
            store.client.delete("d/x".into()).await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.kind == StoreErrorKind::Denied && error.message.contains(code), "{error:?}");
            assert_eq!(error.message.contains("clock"), code == "RequestTimeTooSkewed", "{error}");
        }
    }
}

async fn an_archived_object_is_neither_lost_nor_an_outage(store: Store) {
    for name in ["d/x", "d/y"] {
        store.put(name, b"x").await.unwrap();
    }
    store.archive("d/x");
    let error = store.get("d/x", 0..1).await.unwrap_err();
    assert!(
        error.kind == StoreErrorKind::Denied && error.message.contains("archived (InvalidObjectState)"),
        "{error:?}"
    );
    assert_eq!(store.get("d/y", 0..1).await.unwrap(), "x");
    assert_eq!(store.client.list_all("d").await.unwrap(), ["d/x", "d/y"]);
    store.client.delete("d/x".into()).await.unwrap();
}

/// The names of a page, and the token of the next.
type Page = (Vec<String>, Option<String>);

/// A faulty store, which answers every request with the page that `0` returns for the request's token.
#[derive(Debug)]
struct Scripted(fn(Option<&str>) -> Page);

impl ObjectStore for Scripted {
    fn run(&self, _: &Io, request: StoreRequest) -> LocalFuture<'static, Result<StoreResponse, StoreError>> {
        let StoreRequest::List { page, .. } = request else { unreachable!("the client only lists") };
        let (names, next_page) = self.0(page.as_deref());
        Box::pin(std::future::ready(Ok(StoreResponse { names, next_page, ..StoreResponse::default() })))
    }

    fn needs_read_back(&self) -> bool {
        true
    }
}

fn list_scripted(store: Scripted, after: &'static str) -> Result<(Vec<String>, bool), StoreError> {
    let world = World::new(1, Faults::none());
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    world.block_on(world.add_node(), async move |io: Io| client_of(&io, &store).list("d", after).await)
}

#[test]
fn a_listing_that_ignores_its_start_gives_a_full_page_after_it() {
    let store = Scripted(|_| ((0..MAX_LISTED_NAMES + 20).map(|number| format!("d/{number:04}")).collect(), None));
    let expected = Vec::from_iter((10..10 + MAX_LISTED_NAMES).map(|number| format!("d/{number:04}")));
    assert_eq!(list_scripted(store, "d/0009").unwrap(), (expected, true));
}

#[test]
fn a_wrong_listing_is_an_error() {
    let cases = [
        (Scripted(|_| (vec!["d/2".into(), "d/1".into()], None)), "sorted"),
        (Scripted(|page| (vec!["d/1".into()], page.is_none().then(|| "next".into()))), "sorted"),
        (Scripted(|_| (vec!["d/1".into(), "e/1".into()], None)), "another directory"),
        (Scripted(|_| (Vec::new(), Some("same".into()))), "repeats one page"),
        (Scripted(|page| (Vec::new(), Some(if page == Some("a") { "b" } else { "a" }.into()))), "does not end"),
    ];
    for (store, words) in cases {
        let error = list_scripted(store, "").unwrap_err();
        assert!(error.kind == StoreErrorKind::Unavailable && error.message.contains(words), "{error:?}");
    }
}
