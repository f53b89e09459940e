//! The desired state as a JSON file.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use starling_cluster::mesh::WeakMesh;
use starling_protocol::desired_state::DesiredState;

use crate::desired_state::versioned_file;

/// Version 0 lacks the version field, and versions 0 and 1 have no aliases. The next save adds both.
const VERSION: u32 = 2;
/// The file's name in `starling status`.
pub(super) const STORE_NAME: &str = "desired-state";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedState {
    pub(super) state: DesiredState,
    /// The ID under which this node last became the writer.
    pub(super) writer_id: Option<u64>,
}

/// Where a node saves its state, and reports that it cannot.
#[derive(derive_more::Debug)]
pub(super) struct StateFile {
    pub(super) path: PathBuf,
    #[debug(skip)]
    pub(super) mesh: WeakMesh,
}

impl StateFile {
    pub(super) fn write(&self, saved: &SavedState) -> io::Result<()> {
        let written = versioned_file::write(&self.path, VERSION, saved)
            .map_err(|error| io::Error::other(format!("{}: {error}", self.path.display())));
        if let Some(mesh) = self.mesh.upgrade() {
            mesh.report_write(STORE_NAME, &written);
        }
        written
    }
}

pub(super) fn read(path: &Path) -> io::Result<SavedState> {
    Ok(versioned_file::read(path, VERSION)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use starling_golden::{Fixtures, Json, json, stored_sample};
    use starling_protocol::weights::{UpdateStage, WeightsSource, WeightsTag};

    use super::*;

    /// What the newest frozen sample holds.
    fn sample_state() -> Json {
        json!({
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
            }},
            "aliases": {"j": "m", "k-*": "l"}
        })
    }

    #[test]
    fn golden_desired_state() {
        let stages = json!(["loading", "failed", "complete"]);
        let checkpoint = json!({"checkpoint": {"path": "/a", "digest": "b"}});

        Fixtures::check("desired_state", |fixtures| {
            fixtures.named::<Vec<UpdateStage>>("stages", stages);
            fixtures.named::<WeightsSource>("checkpoint", checkpoint);
            let tag: WeightsTag = fixtures.positional("tag", json!({"version": 10, "id": 11}));
            fixtures.exact("tag_text", tag.to_string());
            assert_eq!(WeightsTag::parse(&tag.to_string()), Some(tag));
            fixtures.named::<DesiredState>("state", sample_state());
        });
    }

    #[test]
    fn every_version_opens_whole_and_is_saved_as_the_newest() {
        let newest = stored_sample("desired-state", VERSION);
        let newest = fs::read_to_string(newest.path().join("desired-state.json")).unwrap();

        for version in 0..=VERSION {
            let sample = stored_sample("desired-state", version);
            let path = sample.path().join("desired-state.json");
            let mut state = sample_state();
            let mut expected = newest.clone();
            if version < 2 {
                expected = expected.replace(&state["aliases"].to_string(), "{}");
                state["aliases"] = json!({});
            }

            let saved = read(&path).unwrap();
            assert_eq!(json!(saved), json!({"state": state, "writer_id": 13}));

            versioned_file::write(&path, VERSION, &saved).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        }
    }

    #[test]
    fn damaged_or_newer_file_is_not_taken_for_an_empty_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        assert_eq!(read(&path).unwrap(), SavedState::default());

        for (text, remedy) in [
            ("{", "delete it"),
            (r#"{"adapters": {}, "weights": {}}"#, "delete it"),
            (r#"{"state": [], "version": 3}"#, "upgrade this node"),
        ] {
            fs::write(&path, text).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(
                error.contains("state.json") && error.contains(remedy),
                "{error}"
            );
        }
    }
}
