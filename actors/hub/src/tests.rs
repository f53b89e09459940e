//! A server in the test plays the hub and the place where its large files lie.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;

use axum::body::Body;
use axum::body::Bytes;
use axum::extract::Request;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::Method;
use axum::http::StatusCode;
use axum::http::header;
use axum::response::IntoResponse;
use axum::response::Response;
use futures::StreamExt;
use futures::stream;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::*;

const COMMIT: &str = "12fd25f77366fa6b3b4b768ec3050bf629380bac";
const NAME: &str = "org/tiny";

/// What the hub has and how it fails.
#[derive(Default)]
struct Shelf {
    files: BTreeMap<String, Vec<u8>>,
    /// Bytes after which each next download of weights breaks off.
    breaks: Mutex<Vec<usize>>,
    /// Answers every request so: status and `x-error-code`.
    refuses: Option<(StatusCode, &'static str)>,
    /// Sends weights from their beginning whatever is asked.
    rangeless: bool,
    /// Sends other weights than it says.
    wrong: bool,
    /// Says that weights have this many bytes.
    claims: Option<u64>,
    /// `METHOD FILE` of each request to the hub and `FILE RANGE` of each to the store.
    asked: Mutex<Vec<String>>,
    /// Where large files lie.
    store: String,
}

/// The hub on one port, its store on another.
struct Served {
    shelf: Arc<Shelf>,
    endpoint: String,
    cache: tempfile::TempDir,
    _servers: JoinSet<io::Result<()>>,
}

fn weights() -> Vec<u8> {
    (0..300_000u32).map(|i| (i * 31 % 251) as u8).collect()
}

/// What a model of one weight file has.
fn shelf() -> Shelf {
    let texts = [("config.json", "{}"), ("tokenizer_config.json", "{\"a\":1}"), ("tokenizer.json", "{\"b\":2}")];
    let mut files: BTreeMap<_, _> =
        texts.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect();
    files.insert(WEIGHTS.to_owned(), weights());
    Shelf { files, ..Shelf::default() }
}

fn hex(digest: &[u8]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn hub(State(shelf): State<Arc<Shelf>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let file = path.rsplit('/').next().unwrap_or_default();
    shelf.asked.lock().unwrap().push(format!("{} {file}", request.method()));
    assert_eq!(request.headers()[header::AUTHORIZATION], "Bearer hf_secret");
    if let Some((status, code)) = shelf.refuses {
        return (status, [("x-error-code", code)]).into_response();
    }
    // Small files are sent on to another path of the same address, as the real hub does.
    if let Some(rest) = path.strip_prefix("/cached/") {
        let content = shelf.files[rest].clone();
        let digest = [format!("blob {}\0", content.len()).as_bytes(), &content].concat();
        let digest = hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY, &digest).as_ref());
        let tag = format!("W/\"{digest}\"");
        let size = content.len().to_string();
        let told = [("etag", tag.as_str()), ("x-repo-commit", COMMIT), ("content-length", &size)];
        return (told, content).into_response();
    }
    let revision = path.strip_prefix("/org/tiny/resolve/").and_then(|rest| rest.split('/').next());
    assert!(matches!(revision, Some("main" | COMMIT | "refs%2Fpr%2F1")), "{path}");
    let Some(content) = shelf.files.get(file) else {
        return (StatusCode::NOT_FOUND, [("x-error-code", "EntryNotFound"), ("x-repo-commit", COMMIT)]).into_response();
    };
    if !file.ends_with(".safetensors") {
        return (StatusCode::TEMPORARY_REDIRECT, [("location", format!("/cached/{file}"))]).into_response();
    }
    let digest = hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, content).as_ref());
    let size = shelf.claims.unwrap_or(content.len() as u64).to_string();
    let told = [
        ("location", format!("{}/{file}?signature=s", shelf.store)),
        ("x-linked-etag", format!("\"{digest}\"")),
        ("x-linked-size", size),
        ("x-repo-commit", COMMIT.to_owned()),
    ];
    (StatusCode::FOUND, told).into_response()
}

async fn store(State(shelf): State<Arc<Shelf>>, method: Method, headers: HeaderMap, request: Request) -> Response {
    assert_eq!((method, headers.get(header::AUTHORIZATION)), (Method::GET, None), "the token stays at the hub");
    let file = request.uri().path().trim_start_matches('/');
    let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok()).unwrap_or("-");
    shelf.asked.lock().unwrap().push(format!("{file} {range}"));
    let from = range.strip_prefix("bytes=").and_then(|range| range.strip_suffix('-')?.parse().ok());
    let from: usize = from.filter(|_| !shelf.rangeless).unwrap_or(0);
    let mut rest = shelf.files[file][from..].to_vec();
    if shelf.wrong {
        rest[0] ^= 1;
    }
    let size = rest.len();
    let end = shelf.breaks.lock().unwrap().pop();
    let sent = stream::iter([Ok(Bytes::from(rest[..end.unwrap_or(size)].to_vec()))]);
    // The bytes are on their way when the connection breaks.
    let broken = stream::iter(end).then(|_| async {
        tokio::task::yield_now().await;
        Err(io::Error::other("pulled the plug"))
    });
    let status = if from > 0 { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let headers =
        [("content-length", size.to_string()), ("content-range", format!("bytes {from}-{}/{size}", from + size))];
    (status, headers, Body::from_stream(sent.chain(broken))).into_response()
}

impl Served {
    async fn new(mut shelf: Shelf) -> Self {
        let (front, back) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let endpoint = format!("http://{}", front.local_addr().unwrap());
        shelf.store = format!("http://{}", back.local_addr().unwrap());
        let shelf = Arc::new(shelf);
        let mut servers = JoinSet::new();
        let (hub, store) = (axum::Router::new().fallback(hub), axum::Router::new().fallback(store));
        servers.spawn(axum::serve(front, hub.with_state(shelf.clone())).into_future());
        servers.spawn(axum::serve(back, store.with_state(shelf.clone())).into_future());
        Self { shelf, endpoint, cache: tempfile::tempdir().unwrap(), _servers: servers }
    }

    fn options(&self) -> HubOptions {
        let second = Duration::from_secs(20);
        HubOptions {
            endpoint: self.endpoint.clone(),
            cache: self.cache.path().to_owned(),
            token: Some(Token("hf_secret".to_owned())),
            offline: false,
            answer: second,
            silence: second,
            pause: Duration::from_millis(1),
        }
    }

    async fn get(&self, part: Part) -> Result<PathBuf, HubError> {
        Hub::new(self.options()).folder(&NAME.parse().unwrap(), part, &mut |_| {}).await
    }

    /// What was asked since the last time.
    fn asked(&self) -> Vec<String> {
        std::mem::take(&mut self.shelf.asked.lock().unwrap())
    }

    fn blobs(&self) -> usize {
        fs::read_dir(self.cache.path().join("models--org--tiny/blobs")).map_or(0, Iterator::count)
    }
}

#[tokio::test]
async fn a_model_comes_once_into_the_layout_of_the_hubs_own_tools() {
    let served = Served::new(shelf()).await;
    let mut shares = Vec::new();
    let hub = Hub::new(served.options());
    let folder = hub.folder(&NAME.parse().unwrap(), Part::Whole, &mut |share| shares.push(share)).await.unwrap();
    let model = served.cache.path().join("models--org--tiny");
    assert_eq!(folder, model.join("snapshots").join(COMMIT));
    assert_eq!(fs::read(folder.join(WEIGHTS)).unwrap(), weights());
    assert!(fs::read_link(folder.join(WEIGHTS)).unwrap().starts_with("../../blobs"));
    assert_eq!(fs::read_to_string(model.join("refs/main")).unwrap(), COMMIT);
    assert!(model.join(".no_exist").join(COMMIT).join("generation_config.json").exists());
    assert_eq!(served.blobs(), 4);
    assert!(shares.is_sorted() && shares.last() == Some(&1.0), "{shares:?}");
    served.asked();
    served.get(Part::Whole).await.unwrap();
    assert_eq!(served.asked(), [""; 0], "what is cached needs no hub");
}

#[tokio::test]
async fn an_engine_elsewhere_gets_no_weights_and_a_revision_keeps_its_name() {
    let served = Served::new(shelf()).await;
    let folder = served.get(Part::Texts).await.unwrap();
    assert!(folder.join("tokenizer.json").exists() && !folder.join(WEIGHTS).exists());
    assert!(served.asked().iter().all(|asked| !asked.contains("safetensors")));
    let hub = Hub::new(served.options());
    let again = hub.folder(&format!("{NAME}@refs/pr/1").parse().unwrap(), Part::Texts, &mut |_| {}).await.unwrap();
    assert_eq!(again, folder, "the same commit");
    assert!(served.cache.path().join("models--org--tiny/refs/refs/pr/1").exists());
}

#[tokio::test]
async fn a_download_that_breaks_off_goes_on_where_it_was() {
    let served = Served::new(Shelf { breaks: Mutex::new(vec![50_000, 0, 100_000]), ..shelf() }).await;
    let folder = served.get(Part::Whole).await.unwrap();
    assert_eq!(fs::read(folder.join(WEIGHTS)).unwrap(), weights());
    let asked: Vec<String> = served.asked().into_iter().filter(|asked| asked.starts_with(WEIGHTS)).collect();
    let from = ["-", "bytes=100000-", "bytes=100000-", "bytes=150000-"];
    assert_eq!(asked, from.map(|range| format!("{WEIGHTS} {range}")));
}

#[tokio::test]
async fn one_that_keeps_breaking_is_given_up_and_the_next_start_goes_on() {
    let served = Served::new(Shelf { breaks: Mutex::new([vec![0; 5], vec![7_000]].concat()), ..shelf() }).await;
    let error = served.get(Part::Whole).await.unwrap_err();
    assert!(matches!(error, HubError::Away { .. }), "{error}");
    served.shelf.breaks.lock().unwrap().clear();
    served.asked();
    served.get(Part::Whole).await.unwrap();
    assert!(served.asked().contains(&format!("{WEIGHTS} bytes=7000-")));
}

#[tokio::test]
async fn a_server_without_ranges_sends_everything_again() {
    let served = Served::new(Shelf { breaks: Mutex::new(vec![100_000]), rangeless: true, ..shelf() }).await;
    let folder = served.get(Part::Whole).await.unwrap();
    assert_eq!(fs::read(folder.join(WEIGHTS)).unwrap(), weights());
}

#[tokio::test]
async fn wrong_bytes_are_not_kept() {
    let served = Served::new(Shelf { wrong: true, ..shelf() }).await;
    let error = served.get(Part::Whole).await.unwrap_err();
    assert!(matches!(&error, HubError::Checksum { file, .. } if file == WEIGHTS), "{error}");
    assert_eq!(served.blobs(), 3, "the small files alone");
}

#[tokio::test]
async fn a_wrong_part_that_somebody_left_is_replaced() {
    let served = Served::new(shelf()).await;
    served.get(Part::Texts).await.unwrap();
    let digest = hex(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &weights()).as_ref());
    let blobs = served.cache.path().join("models--org--tiny/blobs");
    fs::write(blobs.join(format!("{digest}.incomplete")), [0; 1_000]).unwrap();
    let folder = served.get(Part::Whole).await.unwrap();
    assert_eq!(fs::read(folder.join(WEIGHTS)).unwrap(), weights());
}

#[tokio::test]
async fn several_weight_files_are_those_of_the_index() {
    let mut shelf = shelf();
    let index = r#"{"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors", "c": "m-1.safetensors"}}"#;
    shelf.files.remove(WEIGHTS);
    shelf.files.insert(INDEX.to_owned(), index.into());
    shelf.files.insert("m-1.safetensors".to_owned(), vec![1; 10]);
    shelf.files.insert("m-2.safetensors".to_owned(), vec![2; 10]);
    let served = Served::new(shelf).await;
    let folder = served.get(Part::Whole).await.unwrap();
    assert_eq!(fs::read(folder.join("m-2.safetensors")).unwrap(), [2; 10]);
    served.asked();
    served.get(Part::Whole).await.unwrap();
    assert_eq!(served.asked(), [""; 0]);
}

#[tokio::test]
async fn two_nodes_that_start_together_fetch_once() {
    let served = Served::new(shelf()).await;
    let (one, two) = tokio::join!(served.get(Part::Whole), served.get(Part::Whole));
    assert_eq!(one.unwrap(), two.unwrap());
    assert_eq!(served.asked().iter().filter(|asked| asked.starts_with(WEIGHTS)).count(), 1);
}

#[tokio::test]
async fn refusals_say_what_to_do() {
    for (status, code, says) in [
        (StatusCode::FORBIDDEN, "GatedRepo", "accept its terms"),
        (StatusCode::UNAUTHORIZED, "RepoNotFound", "no such file or folder here, and no such model"),
        (StatusCode::FORBIDDEN, "", "no such model"),
        (StatusCode::NOT_FOUND, "RevisionNotFound", "no revision \"main\""),
        (StatusCode::SERVICE_UNAVAILABLE, "", "503"),
        (StatusCode::IM_A_TEAPOT, "", "418"),
    ] {
        let served = Served::new(Shelf { refuses: Some((status, code)), ..shelf() }).await;
        let error = served.get(Part::Whole).await.unwrap_err().to_string();
        assert!(error.starts_with(NAME) && error.contains(says) && !error.contains("hf_secret"), "{error}");
    }
}

#[tokio::test]
async fn a_model_of_another_kind_is_refused_by_what_it_lacks() {
    for (file, says) in
        [(WEIGHTS, "GGUF"), ("tokenizer.json", "tokenizers in this form"), ("config.json", "config.json")]
    {
        let mut shelf = shelf();
        shelf.files.remove(file);
        let error = Served::new(shelf).await.get(Part::Whole).await.unwrap_err();
        assert!(error.to_string().contains(file) && error.to_string().contains(says), "{error}");
    }
}

#[tokio::test]
async fn a_disk_that_is_too_small_is_told_before_the_download() {
    let served = Served::new(Shelf { claims: Some(1 << 60), ..shelf() }).await;
    let error = served.get(Part::Whole).await.unwrap_err();
    assert!(matches!(error, HubError::Room { .. }) && error.to_string().contains("make room"), "{error}");
    assert!(served.asked().iter().all(|asked| !asked.starts_with(WEIGHTS)));
}

#[tokio::test]
async fn without_the_hub_the_cache_has_to_do() {
    let served = Served::new(shelf()).await;
    let away =
        |offline| Hub::new(HubOptions { endpoint: "http://127.0.0.1:1".to_owned(), offline, ..served.options() });
    let model: HubModel = NAME.parse().unwrap();
    for offline in [false, true] {
        let error = away(offline).folder(&model, Part::Whole, &mut |_| {}).await.unwrap_err().to_string();
        assert!(error.contains("cannot be reached") && error.contains("the cache"), "{error}");
    }
    // Another tool fetched it and never asked for a file that the model does not have.
    let folder = served.get(Part::Whole).await.unwrap();
    fs::remove_dir_all(served.cache.path().join("models--org--tiny/.no_exist")).unwrap();
    for offline in [false, true] {
        assert_eq!(away(offline).folder(&model, Part::Whole, &mut |_| {}).await.unwrap(), folder);
    }
}
