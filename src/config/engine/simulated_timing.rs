//! Loads the step latency model of the simulated engine.

use starling_engine::simulated::TimingModel;

use crate::config::{ConfigError, TimingFileError};

/// Loads the latency model `analytical`, `dynamo`, or one from a TOML file.
pub(crate) fn load_timing(text: &str) -> Result<TimingModel, ConfigError> {
    let load = || -> Result<_, TimingFileError> {
        let timing = match text {
            "dynamo" => TimingModel::dynamo_mocker(),
            "analytical" => TimingModel::default(),
            path => toml::from_str(&starling_platform::fs::read_text(path)?).map_err(Box::new)?,
        };
        Ok(timing.validated()?)
    };
    load().map_err(|error| ConfigError::Timing(text.to_owned(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_presets_and_validates_files() {
        assert_eq!(load_timing("dynamo").unwrap(), TimingModel::dynamo_mocker());
        assert_eq!(load_timing("analytical").unwrap(), TimingModel::default());

        let error = load_timing("/nowhere/rates.toml").unwrap_err().to_string();
        assert!(error.contains("timing /nowhere/rates.toml"), "{error}");

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("rates.toml");
        std::fs::write(&file, "speedup = 2.0\n[curve.terms]\nstep_ms = 5.0\n").unwrap();
        let path = file.display().to_string();
        assert_eq!(load_timing(&path).unwrap().speedup, 2.0);

        std::fs::write(&file, "speedup = -2.0\n").unwrap();
        assert!(
            load_timing(&path)
                .unwrap_err()
                .to_string()
                .contains("speedup")
        );
    }
}
