//! Bidirectional streaming: the client sends lines, and the server responds with a word count per
//! line, followed by per-word totals at the end of the input.
//!
//! ```console
//! $ cargo run --example word_count -- serve
//! ready 127.0.0.1:41234
//! $ cargo run --example word_count -- feed 127.0.0.1:41234 < README.md
//! ```
#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling::{Endpoint, JoinConfig, Mesh, Receiver, RpcError, Sender};

#[derive(Debug, Serialize, Deserialize)]
enum WordCount {
    /// Number of words in one line, in input order.
    Line(usize),
    /// A word and its frequency. Sent after the last line, most frequent first.
    Total(String, usize),
}

fn word_count_endpoint(mesh: &Mesh) -> Result<Endpoint<String, WordCount>, Box<dyn Error>> {
    Ok(mesh
        .namespace("examples")?
        .component("words")?
        .endpoint("count")?)
}

/// Handles one stream. Backpressure is per stream, so a slow client does not delay others.
async fn count_words(
    mut lines: Receiver<String>,
    responses: Sender<WordCount>,
) -> Result<(), RpcError> {
    let mut totals: BTreeMap<String, usize> = BTreeMap::new();
    while let Some(line) = lines.next().await {
        let line = line?.to_lowercase();
        let words: Vec<&str> = line
            .split(|c: char| !c.is_alphanumeric())
            .filter(|word| !word.is_empty())
            .collect();
        words
            .iter()
            .for_each(|word| *totals.entry((*word).to_owned()).or_default() += 1);
        responses.send(&WordCount::Line(words.len())).await?;
    }
    let mut totals: Vec<_> = totals.into_iter().collect();
    totals.sort_by_key(|(_, frequency)| std::cmp::Reverse(*frequency));
    for (word, frequency) in totals {
        responses.send(&WordCount::Total(word, frequency)).await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();

    // The first process to start generates the shared key file.
    let config = |name: &str| JoinConfig::new(name).key_file_or_new("cluster.key");
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve"] => {
            let mesh = Mesh::join(config("words").bind("127.0.0.1:0".parse()?)).await?;
            let _endpoint_guard = word_count_endpoint(&mesh)?.serve_duplex(count_words)?;
            println!("ready {}", mesh.address());
            println!("node failed: {}", mesh.failed().await);
        }
        ["feed", seed] => {
            let mesh = Mesh::join(config("feeder").seed(seed)).await?;
            let client = word_count_endpoint(&mesh)?.client();
            if !client.wait_for(1, Duration::from_secs(10)).await {
                return Err("no word count server found in the cluster".into());
            }

            let (lines, mut responses) = client.duplex().await?.split();
            let text = std::io::read_to_string(std::io::stdin())?;
            let feed = async {
                for line in text.lines() {
                    lines.send(&line.to_owned()).await?;
                }
                lines.end();
                Ok::<_, Box<dyn Error>>(())
            };

            let print = async {
                while let Some(response) = responses.next().await {
                    match response? {
                        WordCount::Line(words) => println!("line of {words}"),
                        WordCount::Total(word, frequency) => println!("{frequency} {word}"),
                    }
                }
                Ok(())
            };

            tokio::try_join!(feed, print)?;
            mesh.leave().await;
        }
        _ => return Err("usage: word_count serve | word_count feed HOST:PORT < TEXT".into()),
    }
    Ok(())
}
