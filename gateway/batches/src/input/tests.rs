//! Input files as people save them, and their faults.

use std::ops::ControlFlow;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::lines::{Line, LineSplitter};
use super::plan::{MAX_LINES, Plan, Planner};
use super::request::Request;
use crate::batch::{Endpoint, InputError, LineSet};

const MAX_LINE_BYTES: usize = 20 << 20;

fn line_for(endpoint: Endpoint, id: usize, body: &Value) -> String {
    let url = endpoint.to_string();
    json!({"custom_id": id.to_string(), "method": "POST", "url": url, "body": body}).to_string()
}

fn line(id: usize, prompt: &str) -> String {
    line_for(
        Endpoint::Completions,
        id,
        &json!({"model": "m", "prompt": prompt}),
    )
}

fn plan(endpoint: Endpoint, bytes: &[u8]) -> Result<Plan, Vec<InputError>> {
    let mut planner = Planner::new(endpoint);
    let _flow = LineSplitter::new(MAX_LINE_BYTES).push(bytes, true, |line| planner.visit(line));
    planner.finish()
}

fn faults(endpoint: Endpoint, bytes: &[u8]) -> Vec<(Option<u32>, String)> {
    let errors = plan(endpoint, bytes).err().unwrap_or_default();
    errors
        .into_iter()
        .map(|error| (error.line, error.code))
        .collect()
}

proptest! {
    #[test]
    fn lines_do_not_depend_on_the_encoding_the_line_ends_or_the_chunks(
        texts in prop::collection::vec("( |[aé日🙂]{1,5})?", 0..8),
        line_end in prop::sample::select(&["\n", "\r\n", "\r"][..]),
        encoding in 0..4,
        has_last_end: bool,
        chunk_size in 1usize..9,
    ) {
        let text = texts.join(line_end) + if has_last_end { line_end } else { "" };
        let marked = format!("\u{feff}{text}");
        let bytes = match encoding {
            0 => text.into_bytes(),
            1 => marked.into_bytes(),
            2 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            _ => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        };

        let mut found = Vec::new();
        let mut splitter = LineSplitter::new(MAX_LINE_BYTES);
        for (chunk, is_last) in bytes.chunks(chunk_size).map(|it| (it, false)).chain([(&[][..], true)]) {
            let _flow = splitter.push(chunk, is_last, |line| {
                found.push((line.number, line.text.unwrap().to_owned()));
                ControlFlow::Continue(())
            });
        }

        let expected = (1..).zip(texts).filter(|(_, text)| !text.trim().is_empty());
        prop_assert_eq!(found, Vec::from_iter(expected));
    }
}

#[test]
fn each_bad_line_is_reported_by_its_number_in_the_file() {
    let good = line(0, "a");
    let changed = |id, from: &str, to: &str| line(id, "a").replace(from, to).into_bytes();
    let cases = [
        (b"{\"custom_id\": ".to_vec(), "invalid_json_line"),
        (b"[1, 2, 3, 4]".to_vec(), "invalid_json_line"),
        (b"{\"custom_id\": \"\xe9\"}".to_vec(), "invalid_json_line"),
        (
            line(1, &"a".repeat(MAX_LINE_BYTES)).into_bytes(),
            "invalid_json_line",
        ),
        (good.clone().into_bytes(), "duplicate_custom_id"),
        (changed(2, "custom_id", "id"), "missing_required_parameter"),
        (changed(3, "\"3\"", "3"), "invalid_value"),
        (changed(4, "POST", "GET"), "invalid_value"),
        (changed(5, "/v1/", "/v1/chat/"), "url_mismatch"),
        (changed(6, "\"m\"", "\"other\""), "mismatched_model"),
        (
            changed(7, "\"model\"", "\"stream\":true,\"model\""),
            "invalid_value",
        ),
    ];

    let mut file = format!("{good}\n").into_bytes();
    for (text, _) in &cases {
        file.extend([b"\r\n", &text[..], b"\n"].concat());
    }
    let expected =
        (cases.iter().zip(0..)).map(|((_, code), n)| (Some(3 + 2 * n), (*code).to_owned()));
    assert_eq!(
        faults(Endpoint::Completions, &file),
        Vec::from_iter(expected)
    );
}

#[test]
fn file_without_requests_or_with_too_many_is_refused() {
    let fault = |line, code: &str| vec![(line, code.to_owned())];
    assert_eq!(
        faults(Endpoint::Chat, b"\xef\xbb\xbf \n\n"),
        fault(None, "empty_file")
    );

    let lines = Vec::from_iter((0..MAX_LINES + 5).map(|id| line(id, "")));
    assert_eq!(
        faults(
            Endpoint::Completions,
            lines[..MAX_LINES].join("\n").as_bytes()
        ),
        []
    );
    assert_eq!(
        faults(Endpoint::Completions, lines.join("\n").as_bytes()),
        fault(Some(50_001), "too_many_tasks")
    );

    let embed = |id, input: Value| {
        line_for(
            Endpoint::Embeddings,
            id,
            &json!({"model": "m", "input": input}),
        )
    };
    let lines = [
        embed(0, json!(vec![7; 60_000])),
        embed(1, json!(vec!["a"; 49_999])),
        embed(2, json!("a")),
    ];
    assert_eq!(
        faults(Endpoint::Embeddings, lines.join("\n").as_bytes()),
        fault(Some(3), "too_many_tasks")
    );
}

#[test]
fn lines_about_one_document_run_together_and_others_keep_their_order() {
    let system = "s".repeat(300);
    let prompts = "abcabdca".chars().enumerate().map(|(id, document)| {
        let document = document.to_string().repeat(2_000);
        line(id, &format!("{system}{document} question {id}"))
    });
    let plan = plan(
        Endpoint::Completions,
        Vec::from_iter(prompts).join("\n").as_bytes(),
    )
    .unwrap();

    let mut done = LineSet::default();
    assert_eq!(plan.groups(&done), [[0, 3, 7, 1, 4, 2, 6, 5]]);
    done.insert(3);
    assert_eq!(plan.groups(&done), [[0, 7, 1, 4, 2, 6, 5]]);
}

#[test]
fn groups_are_bounded_by_their_bytes() {
    let lines = [7, 7, 7, 18, 1].into_iter().zip(b'a'..).enumerate();
    let lines = lines
        .map(|(id, (mib, letter))| line(id, &char::from(letter).to_string().repeat(mib << 20)));
    let plan = plan(
        Endpoint::Completions,
        Vec::from_iter(lines).join("\n").as_bytes(),
    )
    .unwrap();

    assert_eq!(
        plan.groups(&LineSet::default()),
        [&[0, 1][..], &[2], &[3], &[4]]
    );
}

#[test]
fn response_is_stored_only_if_its_line_asks_for_that() {
    for (body, is_stored) in [
        (json!({"model": "m"}), false),
        (json!({"model": "m", "store": null}), false),
        (json!({"model": "m", "store": true}), true),
    ] {
        let text = line_for(Endpoint::Responses, 0, &body);
        let line = Line {
            number: 1,
            index: 0,
            text: Ok(&text),
        };
        let sent = Request::parse(line, Endpoint::Responses).unwrap().body();
        assert_eq!(
            serde_json::from_slice::<Value>(&sent).unwrap()["store"],
            is_stored
        );
    }
}
