//! Forwards the engine's output to the node's log, with secrets redacted, and keeps its tail.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use itertools::Itertools;

const MAX_LINE_BYTES: usize = 16 << 10;
const TAIL_LINES: usize = 30;
/// Minimum time between two logged updates of a progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Splits the output of one engine process into log lines.
#[derive(Default)]
pub(super) struct EngineLog {
    secrets: Vec<String>,
    line: Vec<u8>,
    after_carriage_return: bool,
    next_progress: Option<Instant>,
    tail: VecDeque<String>,
}

impl EngineLog {
    pub(super) fn new(secrets: Vec<String>) -> Self {
        Self {
            secrets,
            ..Self::default()
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8], now: Instant) {
        for &byte in bytes {
            if byte == b'\n' {
                self.end_line();
            } else if byte != b'\r' {
                if self.after_carriage_return {
                    self.end_progress_update(now);
                }
                if self.line.len() < MAX_LINE_BYTES {
                    self.line.push(byte);
                }
            }
            self.after_carriage_return = byte == b'\r';
        }
    }

    /// Logs any unterminated line and returns the last lines.
    pub(super) fn finish(mut self) -> String {
        self.end_line();
        self.tail.iter().join("\n")
    }

    /// Ends a line that a terminal would overwrite.
    fn end_progress_update(&mut self, now: Instant) {
        if !self.line.is_empty() && self.next_progress.is_none_or(|next| now >= next) {
            self.next_progress = Some(now + PROGRESS_INTERVAL);
            self.end_line();
        }
        self.line.clear();
    }

    fn end_line(&mut self) {
        let mut line = String::from_utf8_lossy(&self.line).trim_end().to_owned();
        if self.line.len() == MAX_LINE_BYTES {
            // Drop the last word, which could be the beginning of a secret.
            line.replace_range(line.rfind(' ').unwrap_or(0).., " [truncated]");
        }
        self.line.clear();
        for secret in &self.secrets {
            line = line.replace(secret, "[redacted]");
        }
        if is_routine_access_line(&line) {
            tracing::debug!(target: "engine", "{line}");
        } else if !line.is_empty() {
            tracing::info!(target: "engine", "{line}");
            if self.tail.len() == TAIL_LINES {
                self.tail.pop_front();
            }
            self.tail.push_back(line);
        }
    }
}

/// Returns whether `line` records an HTTP request, other than a POST that the engine failed.
///
/// The node polls the engine every second, and tests its routes and parsers with dozens of requests
/// at each start. Some of those are meant to be refused, and the node reports the others' failures.
fn is_routine_access_line(line: &str) -> bool {
    let status = |method: &str| {
        let (_, rest) = line.split_once(method)?;
        let mut words = rest.split_whitespace().filter(|word| word.len() == 3);
        words.find_map(|word| word.parse::<u16>().ok())
    };
    status("GET /").is_some() || status("POST /").is_some_and(|status| status < 500)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(chunks: &[&str]) -> String {
        let mut log = EngineLog::new(vec!["hunter2".to_owned()]);
        let now = Instant::now();
        for chunk in chunks {
            log.write(chunk.as_bytes(), now);
        }
        log.finish()
    }

    #[test]
    fn secrets_are_redacted_across_reads_and_truncation() {
        assert_eq!(tail(&["key=hun", "ter2"]), "key=[redacted]");
        let padding = "x".repeat(MAX_LINE_BYTES - 5);
        assert!(tail(&[&padding, " hunter2\n"]).ends_with("x [truncated]"));
    }

    #[test]
    fn progress_bars_are_throttled() {
        assert_eq!(tail(&["\r1%\r2%\r100%\r\ndone\r\n"]), "1%\n100%\ndone");
    }

    #[test]
    fn probes_are_omitted_but_failed_requests_are_kept() {
        for probe in [
            r#"(APIServer pid=712) INFO:  - "POST /v1/chat/completions/render HTTP/1.1" 200 OK"#,
            r#"INFO: 127.0.0.1:500 - "POST /tokenize HTTP/1.1" 400 Bad Request"#,
            r#"INFO: 127.0.0.1:41234 - "GET /server_info HTTP/1.1" 404 Not Found"#,
            "srv  log_server_r: done request: GET /health 127.0.0.1 503",
        ] {
            assert_eq!(tail(&[probe]), "");
        }
        for line in [
            r#"INFO:  - "POST /v1/completions HTTP/1.1" 500 Internal Server Error"#,
            "ERROR: the handler of GET /health raised an exception",
        ] {
            assert_eq!(tail(&[line]), line);
        }
    }

    #[test]
    fn tail_is_bounded_and_omits_health_checks() {
        let tail = tail(&[&"a\n".repeat(99), "\"GET /health HTTP/1.1\" 200 OK\n"]);
        assert_eq!(tail, ["a"; TAIL_LINES].join("\n"));
    }
}
