//! Tests downloads against a mock Hub and storage server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::*;

const COMMIT: &str = "12fd25f77366fa6b3b4b768ec3050bf629380bac";
const NEXT_COMMIT: &str = "34fd25f77366fa6b3b4b768ec3050bf629380bac";
const NAME: &str = "org/tiny";

/// The requests that resolve a branch: one, and its redirect.
const REVISION_CHECK: [&str; 2] = ["HEAD config.json"; 2];

/// Repository contents and injected failures.
#[derive(Default)]
struct MockRepo {
    files: BTreeMap<String, Vec<u8>>,
    /// Byte counts after which successive weight downloads disconnect, last entry first.
    disconnect_after: Mutex<Vec<usize>>,
    /// Status and `x-error-code` returned for every request.
    error_response: Option<(StatusCode, &'static str)>,
    /// Statuses of the next responses, last entry first. `None` lets a request through.
    failures: Mutex<Vec<Option<StatusCode>>>,
    /// Replaces [`COMMIT`] as the head of every branch.
    pushed: Mutex<Option<&'static str>>,
    ignore_range: bool,
    /// Serves weights that do not match their digest.
    corrupt: bool,
    advertised_size: Option<u64>,
    /// `METHOD FILE` of each request to the hub and `FILE RANGE` of each to the store.
    requests: Mutex<Vec<String>>,
    store_url: String,
}

/// A mock Hub API server and the storage server that it redirects to.
struct MockHub {
    repo: Arc<MockRepo>,
    endpoint: String,
    cache: tempfile::TempDir,
    _servers: JoinSet<io::Result<()>>,
}

fn weights() -> Vec<u8> {
    (0..300_000u32).map(|i| (i * 31 % 251) as u8).collect()
}

/// Returns a repository with a single weight file.
fn mock_repo() -> MockRepo {
    let texts = [
        ("config.json", "{}"),
        ("tokenizer_config.json", "{\"a\":1}"),
        ("tokenizer.json", "{\"b\":2}"),
    ];
    let mut files: BTreeMap<_, _> = texts
        .iter()
        .map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()))
        .collect();
    files.insert(WEIGHTS_FILE.to_owned(), weights());
    MockRepo {
        files,
        ..MockRepo::default()
    }
}

fn hex(digest: &[u8]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn hub(State(repo): State<Arc<MockRepo>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let file = path.rsplit('/').next().unwrap_or_default();
    repo.requests
        .lock()
        .unwrap()
        .push(format!("{} {file}", request.method()));

    assert_eq!(request.headers()[header::AUTHORIZATION], "Bearer hf_secret");
    if let Some((status, code)) = repo.error_response {
        return (status, [("x-error-code", code)]).into_response();
    }

    if let Some(status) = repo.failures.lock().unwrap().pop().flatten() {
        return (status, [("retry-after", "0")]).into_response();
    }
    let commit = repo.pushed.lock().unwrap().unwrap_or(COMMIT);

    // Like the real Hub, small files redirect within the same origin.
    if let Some(rest) = path.strip_prefix("/cached/") {
        let content = repo.files[rest].clone();
        let digest = [format!("blob {}\0", content.len()).as_bytes(), &content].concat();
        let digest = hex(aws_lc_rs::digest::digest(
            &aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY,
            &digest,
        )
        .as_ref());
        let tag = format!("W/\"{digest}\"");
        let size = content.len().to_string();

        let headers = [
            ("etag", tag.as_str()),
            ("x-repo-commit", commit),
            ("content-length", &size),
        ];
        return (headers, content).into_response();
    }

    let revision = path
        .strip_prefix("/org/tiny/resolve/")
        .and_then(|rest| rest.split('/').next());
    assert!(
        matches!(
            revision,
            Some("main" | COMMIT | NEXT_COMMIT | "refs%2Fpr%2F1")
        ),
        "{path}"
    );

    let Some(content) = repo.files.get(file) else {
        return (
            StatusCode::NOT_FOUND,
            [("x-error-code", "EntryNotFound"), ("x-repo-commit", commit)],
        )
            .into_response();
    };

    if !file.ends_with(".safetensors") {
        return (
            StatusCode::TEMPORARY_REDIRECT,
            [("location", format!("/cached/{file}"))],
        )
            .into_response();
    }

    let digest = hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, content).as_ref());
    let size = repo
        .advertised_size
        .unwrap_or(content.len() as u64)
        .to_string();
    let headers = [
        ("location", format!("{}/{file}?signature=s", repo.store_url)),
        ("x-linked-etag", format!("\"{digest}\"")),
        ("x-linked-size", size),
        ("x-repo-commit", commit.to_owned()),
    ];
    (StatusCode::FOUND, headers).into_response()
}

async fn store(
    State(repo): State<Arc<MockRepo>>,
    method: Method,
    headers: HeaderMap,
    request: Request,
) -> Response {
    assert_eq!(
        (method, headers.get(header::AUTHORIZATION)),
        (Method::GET, None),
        "the token must not reach the storage server"
    );

    let file = request.uri().path().trim_start_matches('/');
    let range = headers
        .get(header::RANGE)
        .and_then(|range| range.to_str().ok())
        .unwrap_or("-");
    repo.requests
        .lock()
        .unwrap()
        .push(format!("{file} {range}"));

    let from = range
        .strip_prefix("bytes=")
        .and_then(|range| range.strip_suffix('-')?.parse().ok());
    let from: usize = from.filter(|_| !repo.ignore_range).unwrap_or(0);
    let mut rest = repo.files[file][from..].to_vec();
    if repo.corrupt {
        rest[0] ^= 1;
    }

    let size = rest.len();
    let end = repo.disconnect_after.lock().unwrap().pop();
    let sent = stream::iter([Ok(Bytes::from(rest[..end.unwrap_or(size)].to_vec()))]);
    // Yield so that the data is flushed before the disconnect.
    let disconnect = stream::iter(end).then(|_| async {
        tokio::task::yield_now().await;
        Err(io::Error::other("injected disconnect"))
    });

    let status = if from > 0 {
        StatusCode::PARTIAL_CONTENT
    } else {
        StatusCode::OK
    };
    let headers = [
        ("content-length", size.to_string()),
        (
            "content-range",
            format!("bytes {from}-{}/{size}", from + size),
        ),
    ];
    (status, headers, Body::from_stream(sent.chain(disconnect))).into_response()
}

impl MockHub {
    async fn new(mut repo: MockRepo) -> Self {
        let hub_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let store_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", hub_listener.local_addr().unwrap());
        repo.store_url = format!("http://{}", store_listener.local_addr().unwrap());
        let repo = Arc::new(repo);
        let mut servers = JoinSet::new();
        let hub = axum::Router::new().fallback(hub);
        let store = axum::Router::new().fallback(store);
        servers.spawn(axum::serve(hub_listener, hub.with_state(repo.clone())).into_future());
        servers.spawn(axum::serve(store_listener, store.with_state(repo.clone())).into_future());
        Self {
            repo,
            endpoint,
            cache: tempfile::tempdir().unwrap(),
            _servers: servers,
        }
    }

    fn options(&self) -> HubOptions {
        let timeout = Duration::from_secs(20);
        HubOptions {
            endpoint: self.endpoint.clone(),
            cache: self.cache.path().to_owned(),
            token: Some(AccessToken("hf_secret".to_owned())),
            offline: false,
            metadata_timeout: timeout,
            read_timeout: timeout,
            initial_backoff: Duration::from_millis(1),
        }
    }

    async fn get(&self, scope: DownloadScope) -> Result<PathBuf, HubError> {
        Hub::new(self.options())
            .snapshot_download(&NAME.parse().unwrap(), scope, &mut |_| {})
            .await
    }

    fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.repo.requests.lock().unwrap())
    }

    fn blob_count(&self) -> usize {
        fs::read_dir(self.cache.path().join("models--org--tiny/blobs")).map_or(0, Iterator::count)
    }
}

#[tokio::test]
async fn downloads_once_into_standard_cache_layout() {
    let server = MockHub::new(mock_repo()).await;
    let mut progress = Vec::new();
    let hub = Hub::new(server.options());
    let snapshot = hub
        .snapshot_download(
            &NAME.parse().unwrap(),
            DownloadScope::Full,
            &mut |fraction| progress.push(fraction),
        )
        .await
        .unwrap();

    let model = server.cache.path().join("models--org--tiny");
    assert_eq!(snapshot, model.join("snapshots").join(COMMIT));
    assert_eq!(fs::read(snapshot.join(WEIGHTS_FILE)).unwrap(), weights());
    assert!(
        fs::read_link(snapshot.join(WEIGHTS_FILE))
            .unwrap()
            .starts_with("../../blobs")
    );
    assert_eq!(fs::read_to_string(model.join("refs/main")).unwrap(), COMMIT);
    assert!(
        model
            .join(".no_exist")
            .join(COMMIT)
            .join("generation_config.json")
            .exists()
    );
    assert_eq!(server.blob_count(), 4);
    assert!(
        progress.is_sorted() && progress.last() == Some(&1.0),
        "{progress:?}"
    );

    server.take_requests();
    server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(
        server.take_requests(),
        REVISION_CHECK,
        "a cached model needs no download"
    );
}

#[tokio::test]
async fn metadata_scope_skips_weights_and_records_revision() {
    let server = MockHub::new(mock_repo()).await;
    let snapshot = server.get(DownloadScope::Metadata).await.unwrap();
    assert!(snapshot.join("tokenizer.json").exists() && !snapshot.join(WEIGHTS_FILE).exists());
    assert!(
        server
            .take_requests()
            .iter()
            .all(|request| !request.contains("safetensors"))
    );

    let hub = Hub::new(server.options());
    let again = hub
        .snapshot_download(
            &format!("{NAME}@refs/pr/1").parse().unwrap(),
            DownloadScope::Metadata,
            &mut |_| {},
        )
        .await
        .unwrap();

    assert_eq!(again, snapshot, "both revisions resolve to the same commit");
    assert!(
        server
            .cache
            .path()
            .join("models--org--tiny/refs/refs/pr/1")
            .exists()
    );
}

#[tokio::test]
async fn interrupted_download_resumes() {
    let server = MockHub::new(MockRepo {
        disconnect_after: Mutex::new(vec![50_000, 0, 100_000]),
        ..mock_repo()
    })
    .await;
    let snapshot = server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(fs::read(snapshot.join(WEIGHTS_FILE)).unwrap(), weights());
    let requests: Vec<String> = server
        .take_requests()
        .into_iter()
        .filter(|request| request.starts_with(WEIGHTS_FILE))
        .collect();
    let from = ["-", "bytes=100000-", "bytes=100000-", "bytes=150000-"];
    assert_eq!(
        requests,
        from.map(|range| format!("{WEIGHTS_FILE} {range}"))
    );
}

#[tokio::test]
async fn download_fails_after_max_attempts_and_resumes_later() {
    let server = MockHub::new(MockRepo {
        disconnect_after: Mutex::new([vec![0; 5], vec![7_000]].concat()),
        ..mock_repo()
    })
    .await;
    let error = server.get(DownloadScope::Full).await.unwrap_err();
    assert!(matches!(error, HubError::Unreachable { .. }), "{error}");
    server.repo.disconnect_after.lock().unwrap().clear();
    server.take_requests();
    server.get(DownloadScope::Full).await.unwrap();
    assert!(
        server
            .take_requests()
            .contains(&format!("{WEIGHTS_FILE} bytes=7000-"))
    );
}

#[tokio::test]
async fn download_restarts_without_range_support() {
    let server = MockHub::new(MockRepo {
        disconnect_after: Mutex::new(vec![100_000]),
        ignore_range: true,
        ..mock_repo()
    })
    .await;
    let snapshot = server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(fs::read(snapshot.join(WEIGHTS_FILE)).unwrap(), weights());
}

#[tokio::test]
async fn corrupt_download_is_discarded() {
    let server = MockHub::new(MockRepo {
        corrupt: true,
        ..mock_repo()
    })
    .await;
    let error = server.get(DownloadScope::Full).await.unwrap_err();
    assert!(
        matches!(&error, HubError::Checksum { file, .. } if file == WEIGHTS_FILE),
        "{error}"
    );
    assert_eq!(server.blob_count(), 3, "only metadata files remain");
}

#[tokio::test]
async fn corrupt_partial_file_is_replaced() {
    let server = MockHub::new(mock_repo()).await;
    server.get(DownloadScope::Metadata).await.unwrap();
    let digest = hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &weights()).as_ref());
    let blobs_dir = server.cache.path().join("models--org--tiny/blobs");
    fs::write(blobs_dir.join(format!("{digest}.incomplete")), [0; 1_000]).unwrap();
    let snapshot = server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(fs::read(snapshot.join(WEIGHTS_FILE)).unwrap(), weights());
}

#[tokio::test]
async fn downloads_shards_listed_in_index() {
    let mut repo = mock_repo();
    let index = r#"{"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors", "c": "m-1.safetensors"}}"#;
    repo.files.remove(WEIGHTS_FILE);
    repo.files.insert(INDEX_FILE.to_owned(), index.into());
    repo.files.insert("m-1.safetensors".to_owned(), vec![1; 10]);
    repo.files.insert("m-2.safetensors".to_owned(), vec![2; 10]);
    let server = MockHub::new(repo).await;
    let snapshot = server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(fs::read(snapshot.join("m-2.safetensors")).unwrap(), [2; 10]);
    server.take_requests();
    server.get(DownloadScope::Full).await.unwrap();
    assert_eq!(server.take_requests(), REVISION_CHECK);
}

#[tokio::test]
async fn missing_shard_fails_every_download() {
    let mut repo = mock_repo();
    let index = r#"{"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors"}}"#;
    repo.files.insert(INDEX_FILE.to_owned(), index.into());
    repo.files.insert("m-1.safetensors".to_owned(), vec![1; 10]);
    let server = MockHub::new(repo).await;
    for _ in 0..2 {
        let error = server.get(DownloadScope::Full).await.unwrap_err();
        assert!(
            error.to_string().contains("has no m-2.safetensors"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn downloads_the_preferred_tokenizer_and_its_companions() {
    let names = [
        "tekken.json",
        "tokenizer.model",
        "chat_template.json",
        "tool_use.jinja",
    ];
    let server = MockHub::new(MockRepo {
        files: names.map(|name| (name.to_owned(), name.into())).into(),
        ..MockRepo::default()
    })
    .await;

    let snapshot = server.get(DownloadScope::Metadata).await.unwrap();
    for file in [
        "tekken.json",
        "chat_template.json",
        "additional_chat_templates/tool_use.jinja",
    ] {
        assert!(snapshot.join(file).exists(), "{file}");
    }
    assert!(!snapshot.join("tokenizer.model").exists());

    server.take_requests();
    server.get(DownloadScope::Metadata).await.unwrap();
    assert_eq!(server.take_requests(), ["HEAD config.json"]);
}

#[tokio::test]
async fn concurrent_downloads_fetch_weights_once() {
    let server = MockHub::new(mock_repo()).await;
    let (one, two) = tokio::join!(
        server.get(DownloadScope::Full),
        server.get(DownloadScope::Full)
    );
    assert_eq!(one.unwrap(), two.unwrap());
    assert_eq!(
        server
            .take_requests()
            .iter()
            .filter(|request| request.starts_with(WEIGHTS_FILE))
            .count(),
        1
    );
}

#[tokio::test]
async fn http_errors_have_actionable_messages() {
    for (status, code, expected) in [
        (StatusCode::FORBIDDEN, "GatedRepo", "accept its terms"),
        (
            StatusCode::UNAUTHORIZED,
            "RepoNotFound",
            "no such local path, and no such model",
        ),
        (StatusCode::FORBIDDEN, "", "no such model"),
        (
            StatusCode::NOT_FOUND,
            "RevisionNotFound",
            "no revision \"main\"",
        ),
        (StatusCode::SERVICE_UNAVAILABLE, "", "503"),
        (StatusCode::IM_A_TEAPOT, "", "418"),
    ] {
        let server = MockHub::new(MockRepo {
            error_response: Some((status, code)),
            ..mock_repo()
        })
        .await;

        let error = server
            .get(DownloadScope::Full)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(NAME) && error.contains(expected) && !error.contains("hf_secret"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn missing_required_file_is_reported() {
    for (file, expected) in [(WEIGHTS_FILE, "GGUF"), ("config.json", "config.json")] {
        let mut repo = mock_repo();
        repo.files.remove(file);
        let error = MockHub::new(repo)
            .await
            .get(DownloadScope::Full)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains(file) && error.to_string().contains(expected),
            "{error}"
        );
    }
}

#[tokio::test]
async fn insufficient_disk_space_fails_before_download() {
    let server = MockHub::new(MockRepo {
        advertised_size: Some(1 << 60),
        ..mock_repo()
    })
    .await;
    let error = server.get(DownloadScope::Full).await.unwrap_err();
    assert!(
        matches!(error, HubError::DiskFull { .. }) && error.to_string().contains("free up space"),
        "{error}"
    );
    assert!(
        server
            .take_requests()
            .iter()
            .all(|request| !request.starts_with(WEIGHTS_FILE))
    );
}

#[tokio::test]
async fn unreachable_hub_falls_back_to_cache() {
    let server = MockHub::new(mock_repo()).await;
    let unreachable_hub = |offline| {
        Hub::new(HubOptions {
            endpoint: "http://127.0.0.1:1".to_owned(),
            offline,
            ..server.options()
        })
    };
    let model: HubModel = NAME.parse().unwrap();

    for offline in [false, true] {
        let error = unreachable_hub(offline)
            .snapshot_download(&model, DownloadScope::Full, &mut |_| {})
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("cannot be reached") && error.contains("the cache"),
            "{error}"
        );
    }

    // Simulates a cache written by a tool that never looked up the optional files.
    let snapshot = server.get(DownloadScope::Full).await.unwrap();
    fs::remove_dir_all(server.cache.path().join("models--org--tiny/.no_exist")).unwrap();
    for offline in [false, true] {
        assert_eq!(
            unreachable_hub(offline)
                .snapshot_download(&model, DownloadScope::Full, &mut |_| {})
                .await
                .unwrap(),
            snapshot
        );
    }
}

#[test]
fn credentials_in_urls_are_not_printed() {
    for (url, expected) in [
        ("http://host:4318", "http://host:4318"),
        (
            "https://user:secret@host/v1?token=secret",
            "https://REDACTED@host/v1?REDACTED",
        ),
        ("https://secret@host:port", "https://REDACTED@host:port"),
        ("user:secret@host", "REDACTED@host"),
        (
            "http://host?user=a@b&token=secret",
            "http://REDACTED@?REDACTED",
        ),
    ] {
        assert_eq!(redact_url(url), expected);
    }
}

#[tokio::test]
async fn named_files_come_from_the_current_commit_despite_a_cached_ref() {
    let server = MockHub::new(mock_repo()).await;
    let model: HubModel = NAME.parse().unwrap();
    let cached_ref = RepoCache::new(server.cache.path(), &model).ref_path("main");
    crate::download::write_atomic(&cached_ref, &"0".repeat(40)).unwrap();

    let hub = Hub::new(server.options());
    let snapshot = hub
        .download_files(&model, &[WEIGHTS_FILE, "absent"])
        .await
        .unwrap();

    assert!(snapshot.ends_with(COMMIT));
    assert_eq!(fs::read_dir(snapshot).unwrap().count(), 1);
}

#[tokio::test]
async fn branch_is_resolved_again_and_a_commit_is_not() {
    let server = MockHub::new(mock_repo()).await;
    let hub = Hub::new(server.options());
    let branch: HubModel = NAME.parse().unwrap();
    let old = server.get(DownloadScope::Metadata).await.unwrap();
    assert!(!hub.has_moved(&branch, &old).await);

    *server.repo.pushed.lock().unwrap() = Some(NEXT_COMMIT);
    assert!(hub.has_moved(&branch, &old).await);
    *server.repo.failures.lock().unwrap() = vec![Some(StatusCode::BAD_GATEWAY)];
    let new = server.get(DownloadScope::Metadata).await.unwrap();
    assert!(new.ends_with(NEXT_COMMIT) && new.join("tokenizer.json").exists());
    let cache = RepoCache::new(server.cache.path(), &branch);
    assert_eq!(cache.cached_snapshot("main"), Some(new));

    server.take_requests();
    let pinned = branch.at_snapshot(&old);
    assert_eq!(pinned.to_string(), format!("{NAME}@{COMMIT}"));
    let snapshot = hub
        .snapshot_download(&pinned, DownloadScope::Metadata, &mut |_| {})
        .await;
    assert_eq!(snapshot.unwrap(), old);
    assert!(!hub.has_moved(&pinned, &old).await);
    assert_eq!(server.take_requests(), [""; 0]);
}

#[tokio::test]
async fn failed_download_of_a_new_commit_does_not_return_the_old_one() {
    let server = MockHub::new(mock_repo()).await;
    let old = server.get(DownloadScope::Metadata).await.unwrap();

    *server.repo.pushed.lock().unwrap() = Some(NEXT_COMMIT);
    let outage = vec![Some(StatusCode::BAD_GATEWAY); 100];
    *server.repo.failures.lock().unwrap() = [outage, vec![None; REVISION_CHECK.len()]].concat();
    let error = server.get(DownloadScope::Metadata).await.unwrap_err();

    assert!(!error.is_permanent(), "{error}");
    let cache = RepoCache::new(server.cache.path(), &NAME.parse().unwrap());
    assert_eq!(cache.cached_snapshot("main"), Some(old));
}

#[tokio::test]
async fn every_request_survives_a_passing_error() {
    for status in [408, 429, 500, 503] {
        // Every fourth request fails, so three pass in a row: enough for an attempt and its redirect.
        let pattern = [None, None, None, StatusCode::from_u16(status).ok()];
        let server = MockHub::new(MockRepo {
            failures: Mutex::new(pattern.repeat(100)),
            ..mock_repo()
        })
        .await;

        let snapshot = server.get(DownloadScope::Full).await.unwrap();
        assert_eq!(fs::read(snapshot.join(WEIGHTS_FILE)).unwrap(), weights());
        assert_eq!(server.blob_count(), 4, "{status}");
    }
}

#[tokio::test]
async fn cached_model_is_used_without_access_to_its_repository() {
    let server = MockHub::new(mock_repo()).await;
    let snapshot = server.get(DownloadScope::Metadata).await.unwrap();
    fs::remove_dir_all(server.cache.path().join("models--org--tiny/.no_exist")).unwrap();

    for (code, is_served) in [
        ("GatedRepo", true),
        ("RepoNotFound", true),
        ("RevisionNotFound", false),
    ] {
        let refusing = MockHub::new(MockRepo {
            error_response: Some((StatusCode::UNAUTHORIZED, code)),
            ..mock_repo()
        })
        .await;
        let hub = Hub::new(HubOptions {
            endpoint: refusing.endpoint.clone(),
            ..server.options()
        });

        let found = hub
            .snapshot_download(&NAME.parse().unwrap(), DownloadScope::Metadata, &mut |_| {})
            .await;
        assert_eq!(found.ok(), is_served.then(|| snapshot.clone()), "{code}");
    }
}

#[tokio::test]
async fn cache_that_cannot_be_written_is_used() {
    let server = MockHub::new(mock_repo()).await;
    let snapshot = server.get(DownloadScope::Metadata).await.unwrap();

    // A file in place of a directory also stops root, which ignores permissions.
    for name in ["models--org--tiny/.no_exist", ".locks"] {
        let path = server.cache.path().join(name);
        fs::remove_dir_all(&path).unwrap();
        fs::write(&path, "").unwrap();
    }
    assert_eq!(server.get(DownloadScope::Metadata).await.unwrap(), snapshot);

    fs::remove_file(snapshot.join("tokenizer_config.json")).unwrap();
    assert_eq!(server.get(DownloadScope::Metadata).await.unwrap(), snapshot);
}

#[test]
fn download_by_huggingface_hub_counts_as_progress() {
    let blobs = tempfile::tempdir().unwrap();
    for (name, size) in [
        ("abc.incomplete", 1),
        ("abc.0f3a9c21.incomplete", 20),
        ("abcd.incomplete", 300),
        ("abc", 4_000),
    ] {
        fs::write(blobs.path().join(name), vec![0; size]).unwrap();
    }
    assert_eq!(download::partial_bytes(&blobs.path().join("abc")), 21);
}
