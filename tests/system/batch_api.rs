//! The Files and Batch APIs and `starling batch`, across gateways, tenants and crashes.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use itertools::Itertools;
use reqwest::Method;
use reqwest::multipart::{Form, Part};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, client, fixed_length_request, wait_until,
};

const CHAT: &str = "/v1/chat/completions";
const RED: &str = "key-of-red";
const BLUE: &str = "key-of-blue";

/// One key's view of one gateway.
#[derive(Clone, Copy)]
struct Api<'a>(&'a Node, &'a str);

impl Api<'_> {
    async fn send(self, method: Method, path: &str, body: Option<Value>) -> (u16, String) {
        let request = client()
            .request(method, self.0.url(path))
            .bearer_auth(self.1);
        let request = body
            .iter()
            .fold(request, |request, body| request.json(body));
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    async fn get(self, path: &str) -> Value {
        serde_json::from_str(&self.send(Method::GET, path, None).await.1).unwrap()
    }

    async fn upload(self, content: impl Into<Vec<u8>>, purpose: &'static str) -> Value {
        let file = Part::bytes(content.into()).file_name("in.jsonl");
        let form = Form::new().part("file", file).text("purpose", purpose);
        let request = client().post(self.0.url("/v1/files")).bearer_auth(self.1);
        request
            .multipart(form)
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap()
    }

    async fn create(self, file: &Value, endpoint: &str) -> Value {
        let body =
            json!({"input_file_id": file["id"], "endpoint": endpoint, "completion_window": "24h"});
        serde_json::from_str(&self.send(Method::POST, "/v1/batches", Some(body)).await.1).unwrap()
    }

    async fn wait_for(self, batch: &Value, is_reached: impl Fn(&Value) -> bool) -> Value {
        let path = path_of(batch);
        wait_until("the batch advances", WAIT_TIMEOUT, async || {
            is_reached(&self.get(&path).await)
        })
        .await;
        self.get(&path).await
    }

    async fn results(self, batch: &Value, field: &str) -> Vec<Value> {
        let path = format!("/v1/files/{}/content", batch[field].as_str().unwrap());
        let (_, text) = self.send(Method::GET, &path, None).await;
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

fn path_of(object: &Value) -> String {
    let kind = if object["object"] == "file" {
        "files"
    } else {
        "batches"
    };
    format!("/v1/{kind}/{}", object["id"].as_str().unwrap())
}

fn lines(endpoint: &str, bodies: impl IntoIterator<Item = Value>) -> String {
    let line = |(n, body): (usize, _)| json!({"custom_id": n.to_string(), "method": "POST", "url": endpoint, "body": body});
    bodies.into_iter().enumerate().map(line).join("\r\n")
}

fn chats(node: &Node, count: usize, max_tokens: u32) -> String {
    lines(
        CHAT,
        (0..count).map(|n| fixed_length_request(&node.model, &n.to_string(), max_tokens)),
    )
}

fn sorted_ids(results: &[Value]) -> Vec<usize> {
    let ids = results
        .iter()
        .map(|line| line["custom_id"].as_str().unwrap().parse().unwrap());
    ids.sorted().collect()
}

fn is_completed(batch: &Value) -> bool {
    batch["status"] == "completed"
}

fn has_results(batch: &Value) -> bool {
    batch["request_counts"]["completed"].as_u64() > Some(0)
}

fn write_keys(cluster: &Cluster) -> String {
    let path = cluster.path().join("api.keys");
    let keys = format!("{RED} tenant=red scopes=view budget=1\n{BLUE} tenant=blue scopes=view\n");
    std::fs::write(&path, keys).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_belongs_to_its_tenant_on_every_gateway_and_ignores_its_rate_limit() {
    let cluster = Cluster::new().await;
    let keys = write_keys(&cluster);
    let a = cluster.up("a", &["--api-keys-file", &keys]).await;
    let flags = [
        "--role",
        "gateway",
        "--http",
        "127.0.0.1:0",
        "--api-keys-file",
        &keys,
    ];
    let b = cluster.join("b", &[&a.address], &flags).await;
    b.wait_for_status("/health", 200).await;

    let mut too_long = fixed_length_request(&a.model, "x", 1);
    too_long["n"] = 1_000.into();
    let bodies = [
        fixed_length_request(&a.model, "secret", 5),
        too_long,
        fixed_length_request(&a.model, "b", 7),
    ];
    let content = lines(CHAT, bodies);
    let file = Api(&a, RED).upload(content.clone(), "batch").await;
    let batch = Api(&b, RED).create(&file, CHAT).await;
    let batch = Api(&b, RED).wait_for(&batch, is_completed).await;

    assert_eq!(
        batch["request_counts"],
        json!({"total": 3, "completed": 2, "failed": 1})
    );
    assert_eq!(batch["usage"]["output_tokens"], 12);
    assert_eq!(
        sorted_ids(&Api(&b, RED).results(&batch, "output_file_id").await),
        [0, 2]
    );
    let errors = Api(&a, RED).results(&batch, "error_file_id").await;
    assert_eq!(errors[0]["response"]["body"]["error"]["param"], "n");

    let download = format!("{}/content", path_of(&file));
    assert_eq!(
        Api(&b, RED).send(Method::GET, &download, None).await,
        (200, content)
    );
    let cancel = format!("{}/cancel", path_of(&batch));
    for (method, path) in [
        (Method::GET, path_of(&file)),
        (Method::GET, download),
        (Method::DELETE, path_of(&file)),
        (Method::GET, path_of(&batch)),
        (Method::POST, cancel),
    ] {
        assert_eq!(
            Api(&b, BLUE).send(method, &path, None).await.0,
            404,
            "{path}"
        );
    }
    assert_eq!(
        Api(&b, BLUE).create(&file, CHAT).await["error"]["code"],
        "not_found"
    );

    for (path, num_own) in [
        ("/v1/files", 3),
        ("/v1/batches", 1),
        ("/ui/data/batches", 1),
    ] {
        let count = async |key| {
            Api(&b, key).get(path).await["data"]
                .as_array()
                .unwrap()
                .len()
        };
        assert_eq!(
            (count(RED).await, count(BLUE).await),
            (num_own, 0),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_in_a_shared_store_continues_on_another_gateway() {
    let cluster = Cluster::new().await;
    let store = cluster.path().join("store");
    let router = cluster
        .up("r", &["--role", "router,worker", "--max-num-seqs", "8"])
        .await;
    let flags = [
        "--role",
        "gateway",
        "--http",
        "127.0.0.1:0",
        "--actor-store",
        store.to_str().unwrap(),
    ];
    let a = cluster.join("a", &[&router.address], &flags).await;
    a.wait_for_status("/health", 200).await;

    let file = Api(&a, "").upload(chats(&router, 100, 50), "batch").await;
    let batch = Api(&a, "").create(&file, CHAT).await;
    Api(&a, "").wait_for(&batch, has_results).await;
    a.signal("KILL").await;

    let b = cluster.join("b", &[&router.address], &flags).await;
    let batch = Api(&b, "").wait_for(&batch, is_completed).await;
    let results = Api(&b, "").results(&batch, "output_file_id").await;
    assert_eq!(sorted_ids(&results), Vec::from_iter(0..100));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_batch_has_a_result_for_each_line_although_its_input_was_deleted() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("a", &["--workers", "1", "--max-num-seqs", "2"])
        .await;
    let api = Api(&node, "");
    let file = api.upload(chats(&node, 20_000, 20), "batch").await;
    let batch = api.create(&file, CHAT).await;
    assert_eq!(api.send(Method::DELETE, &path_of(&file), None).await.0, 200);
    api.wait_for(&batch, has_results).await;

    let (status, _) = node
        .chat(&fixed_length_request(&node.model, "interactive", 5))
        .await;
    assert_eq!(status, 200);

    let cancel = format!("{}/cancel", path_of(&batch));
    assert_eq!(api.send(Method::POST, &cancel, None).await.0, 200);
    let batch = api
        .wait_for(&batch, |batch| batch["status"] == "cancelled")
        .await;
    let mut results = api.results(&batch, "error_file_id").await;
    assert!(
        results
            .iter()
            .all(|line| line["error"]["code"] == "batch_cancelled")
    );
    results.extend(api.results(&batch, "output_file_id").await);
    assert_eq!(sorted_ids(&results), Vec::from_iter(0..20_000));

    let folders = cluster.data_dir("a").join("batches/Folders");
    let has_only_results = async || std::fs::read_dir(&folders).unwrap().count() == 2;
    wait_until("the input is removed", WAIT_TIMEOUT, has_only_results).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_uploads_name_their_cause_and_take_no_space() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &["--batch-store-size", "1MiB"]).await;
    let api = Api(&node, "");
    let half = vec![b'\n'; 600 << 10];

    assert_eq!(
        api.upload(half.clone(), "fine-tune").await["error"]["param"],
        "purpose"
    );
    let is_stored = async || api.upload(half.clone(), "batch").await["bytes"] == half.len();
    wait_until(
        "the refused upload's space is free",
        WAIT_TIMEOUT,
        is_stored,
    )
    .await;
    assert_eq!(
        api.upload(half.clone(), "batch").await["error"]["code"],
        "storage_limit_exceeded"
    );

    let files = api.get("/v1/files?purpose=batch").await;
    let batch = api.create(&files["data"][0], CHAT).await;
    let batch = api
        .wait_for(&batch, |batch| batch["status"] == "failed")
        .await;
    assert_eq!(batch["errors"]["data"][0]["code"], "empty_file");
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_without_a_boundary_is_refused_before_it_ends() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let mut socket = TcpStream::connect(&node.http).await.unwrap();
    let head = "POST /v1/files HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100000000\r\n\
        content-type: multipart/form-data; boundary=b\r\n\r\n";
    let request = [head.as_bytes(), &vec![b'x'; 6 << 20]].concat();

    let (mut reader, mut writer) = socket.split();
    let mut status = [0; 12];
    let (_, read) = tokio::join!(writer.write_all(&request), reader.read_exact(&mut status));
    read.unwrap();
    assert_eq!(&status, b"HTTP/1.1 400");
}

#[tokio::test(flavor = "multi_thread")]
async fn command_runs_a_file_of_any_endpoint_and_reports_bad_lines_by_number() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let input = cluster.path().join("in.jsonl");
    let run = async |text: &str| {
        let marked = format!("\u{feff}{text}");
        std::fs::write(
            &input,
            marked
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect_vec(),
        )
        .unwrap();
        let output = cluster
            .run(&["batch", input.to_str().unwrap(), "--url", &node.http])
            .await;
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        (output.status.code(), stdout, stderr)
    };

    for (endpoint, body, object) in [
        (
            "/v1/completions",
            json!({"prompt": "é", "max_tokens": 3, "priority": -5}),
            "text_completion",
        ),
        (
            "/v1/responses",
            json!({"input": "é", "max_output_tokens": 16}),
            "response",
        ),
    ] {
        let mut body: Value = body;
        body["model"] = node.model.clone().into();
        let (code, stdout, stderr) = run(&lines(endpoint, [body])).await;
        let result: Value = serde_json::from_str(&stdout).expect(&stderr);
        assert_eq!(
            (code, &result["response"]["body"]["object"]),
            (Some(0), &json!(object))
        );
    }

    let (code, stdout, stderr) = run(&format!("{}\n\nnot JSON\n", chats(&node, 2, 1))).await;
    assert_eq!((code, stdout.as_str()), (Some(1), ""));
    assert!(
        stderr.contains("line 4: the line is not a JSON object"),
        "{stderr}"
    );

    let (_, _, stderr) = run(&lines("/v1/embedding", [json!({"model": node.model})])).await;
    assert!(stderr.contains("/v1/responses, /v1/embeddings"), "{stderr}");

    std::fs::write(&input, chats(&node, 2, 1)).unwrap();
    for (name, code) in [("missing/out", 2), ("out", 0), ("out", 2)] {
        let [input, output] =
            [&input, &cluster.path().join(name)].map(|it| it.display().to_string());
        let arguments = ["batch", &input, "--output", &output, "--url", &node.http];
        assert_eq!(
            cluster.run(&arguments).await.status.code(),
            Some(code),
            "{name}"
        );
    }
    let saved = std::fs::read_to_string(cluster.path().join("out")).unwrap();
    assert_eq!(saved.lines().count(), 2);

    let newest = &Api(&node, "").get("/v1/batches").await["data"][0];
    let id = newest["id"].as_str().unwrap();
    let arguments = ["batch", "--cancel", id, "--url", &node.http];
    let late = cluster.run(&arguments).await;
    assert_eq!((late.status.code(), late.stdout), (Some(0), saved.into()));

    let files = Api(&node, "").get("/v1/files?purpose=batch").await;
    assert_eq!(
        files["data"],
        json!([]),
        "the command leaves no input behind"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn command_saves_the_errors_of_a_batch_whose_output_file_was_deleted() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let api = Api(&node, "");
    let bodies =
        [1, -1].map(|count| json!({"model": node.model, "prompt": "a", "max_tokens": count}));
    let file = api.upload(lines("/v1/completions", bodies), "batch").await;
    let batch = api.create(&file, "/v1/completions").await;
    let batch = api.wait_for(&batch, is_completed).await;
    let deleted = batch["output_file_id"].as_str().unwrap();
    api.send(Method::DELETE, &format!("/v1/files/{deleted}"), None)
        .await;

    let path = cluster.path().join("out");
    let (id, output) = (batch["id"].as_str().unwrap(), path.to_str().unwrap());
    let arguments = ["batch", "--follow", id, "-o", output, "--url", &node.http];
    let ended = cluster.run(&arguments).await;

    assert_eq!(ended.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&ended.stderr).contains(deleted));
    let saved: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert_eq!(saved["response"]["status_code"], 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_reads_any_standard_input_up_to_the_limit() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let run = async |stdin: OwnedFd| {
        let mut command = cluster.command(&["batch", "-", "--url", &node.http]);
        command.stdin(stdin).output().await.unwrap()
    };

    // Node.js gives its children a socket, which `/dev/stdin` cannot open.
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.write_all(chats(&node, 2, 1).as_bytes()).unwrap();
    drop(writer);
    let output = run(reader.into()).await;
    let num_results = String::from_utf8_lossy(&output.stdout).lines().count();
    assert_eq!((output.status.code(), num_results), (Some(0), 2));

    let output = run(std::fs::File::open("/dev/zero").unwrap().into()).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("split it into several batches"), "{stderr}");
}
