//! Loads the step latency model of the simulated engine.

use starling_engine::simulated::TimingModel;

/// Loads the latency model `analytical` (alias `terms`), `dynamo` (alias `published`), or one from
/// a TOML file.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub(crate) fn load_timing(text: &str) -> Result<TimingModel, String> {
    let timing = match text {
        "dynamo" | "published" => TimingModel::dynamo_mocker(),
        "analytical" | "terms" => TimingModel::default(),
        path => {
            let text = std::fs::read_to_string(path).map_err(|error| {
                format!("timing {path}: expected analytical, dynamo or a readable file: {error}")
            })?;
            toml::from_str(&text).map_err(|error| format!("timing {path}: {error}"))?
        }
    };
    timing
        .validated()
        .map_err(|error| format!("timing {text}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_presets_and_validates_files() {
        assert_eq!(
            load_timing("published").unwrap(),
            TimingModel::dynamo_mocker()
        );
        assert_eq!(load_timing("dynamo"), load_timing("published"));
        assert_eq!(load_timing("analytical"), load_timing("terms"));
        let error = load_timing("/nowhere/rates.toml").unwrap_err();
        assert!(error.contains("timing /nowhere/rates.toml"), "{error}");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("rates.toml");
        std::fs::write(&file, "speedup = 2.0\n[curve.terms]\nstep_ms = 5.0\n").unwrap();
        let path = file.display().to_string();
        assert_eq!(load_timing(&path).unwrap().speedup, 2.0);
        std::fs::write(&file, "speedup = -2.0\n").unwrap();
        assert!(load_timing(&path).unwrap_err().contains("speedup"));
    }
}
