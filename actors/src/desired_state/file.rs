//! The desired state as a JSON file.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use starling_platform::fs::write_atomic;
use starling_protocol::desired_state::DesiredState;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedState {
    pub(super) state: DesiredState,
    /// The ID under which this node last became the writer.
    pub(super) writer_id: Option<u64>,
}

pub(super) fn read(path: &Path) -> io::Result<SavedState> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SavedState::default()),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
        saved => saved,
    }
}

pub(super) fn write(path: &Path, saved: &SavedState) -> io::Result<()> {
    write_atomic(path, serde_json::to_vec(saved)?)
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};
    use starling_protocol::weights::{UpdateStage, WeightsSource, WeightsTag};

    use super::*;

    #[test]
    fn golden_desired_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let state = json!({
            "revision": {"term": 1, "counter": 2, "writer_id": 12},
            "writer": "f",
            "adapters": {"kept": {
                "model": "m", "source": "/a", "digest": "b", "origin": "c", "base": "g",
                "tenants": ["h"]
            }},
            "weights": {"m": {
                "id": 3, "stage": "failed", "error": "d", "base": "i",
                "previous": {"tag": {"version": 4, "id": 5}, "source": "startup"},
                "target": {"tag": {"version": 6, "id": 7}, "source": "startup"},
                "is_rolling": true, "timeout_secs": 8
            }}
        });
        let stages = json!(["loading", "failed", "complete"]);
        let checkpoint = json!({"checkpoint": {"path": "/a", "digest": "b"}});

        Fixtures::check("desired_state", |fixtures| {
            fixtures.named::<Vec<UpdateStage>>("stages", stages);
            fixtures.named::<WeightsSource>("checkpoint", checkpoint);
            let tag: WeightsTag = fixtures.positional("tag", json!({"version": 10, "id": 11}));
            fixtures.exact("tag_text", tag.to_string());
            assert_eq!(WeightsTag::parse(&tag.to_string()), Some(tag));

            let state: DesiredState = fixtures.named("state", state);
            let writer_id = Some(13);
            let state = SavedState { state, writer_id };
            write(&path, &state).unwrap();
            fixtures.readable("file", fs::read(&path).unwrap(), |bytes| {
                fs::write(&path, bytes).unwrap();
                assert_eq!(read(&path).unwrap(), state);
            });
        });
    }

    #[test]
    fn damaged_or_old_file_is_not_taken_for_an_empty_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        assert_eq!(read(&path).unwrap(), SavedState::default());

        for text in ["{", r#"{"adapters": {}, "weights": {}}"#] {
            fs::write(&path, text).unwrap();
            assert!(read(&path).unwrap_err().to_string().contains("state.json"));
        }
    }
}
