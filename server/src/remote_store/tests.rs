#![expect(clippy::disallowed_methods, reason = "the tests run an HTTP server")]

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

const SERVICES: [Service; 3] = [Service::S3, Service::Azure, Service::Google];
const SECRET: &str = "hunter2";

fn config(service: Service, endpoint: &str) -> RemoteConfig {
    let location = Location::Bucket { service, bucket: "b".into(), prefix: String::new() };
    RemoteConfig { location, endpoint: Some(endpoint.into()), region: None, ca: None, verify: None }
}

fn azure_with_token() -> MicrosoftAzureBuilder {
    MicrosoftAzureBuilder::new().with_account("a").with_config(AzureConfigKey::SasKey, format!("sig={SECRET}"))
}

/// Sends `request` to a server that answers each request line with a status and a body.
fn ask(
    service: Service,
    request: StoreRequest,
    respond: impl Fn(&str) -> (u16, String) + Send + 'static,
) -> Result<StoreResponse, StoreError> {
    ask_with_headers(service, request, "", respond)
}

/// Each line of `headers` must end in CR LF.
fn ask_with_headers(
    service: Service,
    request: StoreRequest,
    headers: &'static str,
    respond: impl Fn(&str) -> (u16, String) + Send + 'static,
) -> Result<StoreResponse, StoreError> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok).map(BufReader::new) {
            let head = Vec::from_iter((&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
            let mut content = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut content).unwrap();
            let (status, body) = respond(&head[0]);
            let length = body.len();
            let response =
                format!("HTTP/1.1 {status} X\r\n{headers}connection: close\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    let config = config(service, &endpoint);
    // The test depends on neither the proxy nor the CAs of the machine.
    let options =
        ClientOptions::new().with_allow_http(true).with_proxy_url(&endpoint).with_allow_invalid_certificates(true);
    let client = match service {
        Service::S3 => {
            below(config.s3_builder("b").with_skip_signature(true).with_client_options(options).build().unwrap(), "")
        }
        Service::Azure => {
            let builder = config.azure_builder(azure_with_token()).unwrap();
            below(builder.with_container_name("b").with_client_options(options).build().unwrap(), "")
        }
        Service::Google => {
            let builder = config.google_builder(GoogleCloudStorageBuilder::new().with_bearer_token(SECRET)).unwrap();
            below(builder.with_bucket_name("b").with_client_options(options).build().unwrap(), "")
        }
    };
    let has_secret_urls = service == Service::Azure;
    let backend = Backend { config, client: Mutex::new(Some(client)), buffers: BufferPool::default(), has_secret_urls };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(Arc::new(backend).serve(request))
}

fn get() -> StoreRequest {
    StoreRequest::Get { name: "d/x".into(), range: 0..1 }
}

fn list(after: &str) -> StoreRequest {
    StoreRequest::List { directory: "d".into(), after: after.into(), page: None }
}

/// Returns each kind of request for each service.
fn all_requests() -> impl Iterator<Item = (Service, StoreRequest)> {
    SERVICES.into_iter().flat_map(|service| {
        let put = StoreRequest::Put { name: "d/x".into(), bytes: Bytes::from_static(b"x") };
        [put, get(), list(""), StoreRequest::Delete { name: "d/x".into() }].map(|request| (service, request))
    })
}

fn failure(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code></Error>"))
}

fn listing(service: Service, names: &[String]) -> (u16, String) {
    let entries = String::from_iter(names.iter().map(|name| match service {
        Service::Azure => format!(
            "<Blob><Name>{name}</Name><Properties><Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
             <Content-Length>1</Content-Length><Content-Type>x</Content-Type></Properties></Blob>"
        ),
        _ => format!(
            "<Contents><Key>{name}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        ),
    }));
    match service {
        Service::Azure => (200, format!("<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>")),
        _ => (200, format!("<ListBucketResult>{entries}</ListBucketResult>")),
    }
}

#[test]
fn an_empty_page_passes_its_token_on() {
    for service in SERVICES {
        let respond = move |line: &str| match service {
            _ if line.contains("=second") => listing(service, &["d".into(), "d/2".into()]),
            Service::Azure => {
                (200, "<EnumerationResults><Blobs/><NextMarker>second</NextMarker></EnumerationResults>".into())
            }
            _ => (
                200,
                "<ListBucketResult><NextContinuationToken>second</NextContinuationToken></ListBucketResult>".into(),
            ),
        };
        let first = ask(service, list("d/1"), respond).unwrap();
        assert!(first.names.is_empty());
        let request = StoreRequest::List { directory: "d".into(), after: "d/1".into(), page: first.next_page };
        let second = ask(service, request, respond).unwrap();
        assert_eq!((second.names, second.next_page), (vec!["d/2".to_owned()], None), "{service:?}");
    }
}

#[test]
fn an_empty_object_is_read_as_no_bytes() {
    let headers = "etag: x\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n";
    for service in SERVICES {
        for response in [failure(416, "InvalidRange"), (200, String::new())] {
            assert!(ask_with_headers(service, get(), headers, move |_| response.clone()).unwrap().bytes.is_empty());
        }
        let ignored_range = ask_with_headers(service, get(), headers, |_| (200, "xx".to_owned()));
        assert_eq!(ignored_range.unwrap_err().kind, StoreErrorKind::Unavailable);
    }
}

#[test]
fn a_denial_shows_its_code_and_nothing_else_of_the_response() {
    let cases = [
        (Service::S3, 400, "ExpiredToken"),
        (Service::S3, 400, "KMS.DisabledException"),
        (Service::Azure, 409, "BlobArchived"),
        (Service::Azure, 403, "AuthorizationPermissionMismatch"),
        (Service::Google, 403, "AccessDenied"),
    ];
    for (service, status, code) in cases {
        let body = format!("<Error><Code>{code}</Code><Token-0>{SECRET}</Token-0></Error>");
        let StoreError { kind, message } = ask(service, get(), move |_| (status, body.clone())).unwrap_err();
        assert!(kind == StoreErrorKind::Denied && message.contains(code) && !message.contains(SECRET), "{message}");
    }
}

#[test]
fn a_missing_bucket_is_neither_empty_nor_a_missing_object() {
    for (service, request) in all_requests() {
        let code = if service == Service::Azure { "ContainerNotFound" } else { "NoSuchBucket" };
        let error = ask(service, request.clone(), move |_| failure(404, code)).unwrap_err();
        assert!(error.kind == StoreErrorKind::Unavailable && error.message.contains("b does not exist"), "{error:?}");
        assert_eq!(ask(service, request, |_| (404, String::new())).unwrap_err().kind, StoreErrorKind::Unavailable);
    }
}

#[test]
fn a_missing_object_is_shown_by_its_code_or_by_a_listing() {
    for service in SERVICES {
        let code = if service == Service::Azure { "BlobNotFound" } else { "NoSuchKey" };
        assert_eq!(ask(service, get(), move |_| failure(404, code)).unwrap_err().kind, StoreErrorKind::NotFound);
        let respond =
            move |line: &str| if line.contains("list") { listing(service, &[]) } else { (404, String::new()) };
        assert_eq!(ask(service, get(), respond).unwrap_err().kind, StoreErrorKind::NotFound);
    }
    ask(Service::Google, StoreRequest::Delete { name: "d/x".into() }, |_| failure(404, "NoSuchKey")).unwrap();
}

#[test]
fn a_failure_is_not_retried_and_shows_no_token() {
    for (service, request) in all_requests() {
        for (status, kind) in [(403, StoreErrorKind::Denied), (502, StoreErrorKind::Unavailable)] {
            let count = Arc::new(AtomicUsize::new(0));
            let counted = count.clone();
            let quote = move |line: &str| {
                counted.fetch_add(1, Ordering::Relaxed);
                (status, line.to_owned())
            };
            let error = ask(service, request.clone(), quote).unwrap_err();
            assert!(error.kind == kind && !error.message.contains(SECRET), "{service:?} {request:?}: {error:?}");
            assert_eq!(count.load(Ordering::Relaxed), 1);
        }
    }
}

#[test]
fn an_overlong_response_is_an_error() {
    let headers = "content-range: bytes 0-0/9\r\netag: x\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n";
    for service in SERVICES {
        let listed = ask(service, list(""), |_| (200, " ".repeat(responses::MAX_BODY_BYTES + 1)));
        let read = ask_with_headers(service, get(), headers, |_| (206, "xx".to_owned()));
        for error in [listed.unwrap_err(), read.unwrap_err()] {
            assert!(error.message.contains("is longer than"), "{service:?}: {error:?}");
        }
    }
}

#[test]
fn the_response_to_a_batch_must_answer_its_deletion() {
    let delete = |id: usize, status: u16| {
        let body = format!("--b\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status} X\r\n\r\n\r\n--b--");
        let headers = "content-type: multipart/mixed; boundary=b\r\n";
        let request = StoreRequest::Delete { name: "d/x".into() };
        ask_with_headers(Service::Azure, request, headers, move |_| (202, body.clone()))
    };
    delete(0, 202).unwrap();
    for status in [202, 404] {
        assert!(delete(1, status).unwrap_err().message.contains("not requested"));
    }
}

#[test]
fn the_program_az_is_never_run() {
    let config = config(Service::Azure, "https://host");
    assert!(config.azure_builder(azure_with_token().with_credential_type("azure_cli")).is_err());
    let builder = config.azure_builder(azure_with_token().with_use_azure_cli(true)).unwrap();
    assert_eq!(builder.get_config_value(&AzureConfigKey::UseAzureCli).as_deref(), Some("false"));
}

#[test]
fn location_is_parsed_without_repeating_credentials() {
    assert_eq!(Location::parse("file:///mnt/a"), Ok(Location::Directory("/mnt/a".into())));
    for (scheme, service) in ["s3", "az", "gs"].into_iter().zip(SERVICES) {
        let expected = Location::Bucket { service, bucket: "b".into(), prefix: "p/q".into() };
        assert_eq!(Location::parse(&format!("{scheme}://b/p/q/")), Ok(expected));
    }
    for url in ["/mnt/a", "file://a", "s3://", "gs:///p", "s3://key:hunter2@b/p", "az://b?sig=hunter2", "ftp://b"] {
        assert!(!Location::parse(url).expect_err(url).contains(SECRET));
    }
}
