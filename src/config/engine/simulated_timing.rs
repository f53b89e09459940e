//! Loads the step latency model of the simulated engine.

use starling_engine::simulated::TimingModel;

use crate::config::{ConfigError, TimingFileError, layers};

/// Loads the latency model `analytical`, `dynamo`, or one from a TOML file.
pub(crate) fn load_timing(text: &str) -> Result<TimingModel, ConfigError> {
    let load = || -> Result<_, TimingFileError> {
        let timing = match text {
            "dynamo" => TimingModel::dynamo_mocker(),
            "analytical" => TimingModel::default(),
            path => {
                let table = layers::parse_versioned(&starling_platform::fs::read_text(path)?)?;
                table.try_into::<TimingModel>().map_err(Box::new)?
            }
        };
        Ok(timing.validated()?)
    };
    load().map_err(|error| ConfigError::Timing(text.to_owned(), error))
}

#[cfg(test)]
mod tests {
    use starling_engine::simulated::{LatencyCurve, LinearCoefficients, PolynomialCoefficients};

    use super::*;

    #[test]
    fn frozen_samples_open_with_every_value_unless_marked_as_later() {
        let terms = LatencyCurve::Terms(LinearCoefficients {
            step_ms: 1.0,
            prefill_token_ms: 0.5,
            attention_million_ms: 0.25,
            decode_sequence_ms: 0.125,
            context_token_ms: 0.0625,
        });
        let polynomial = LatencyCurve::Polynomial(PolynomialCoefficients {
            prefill: [1.0, 0.5, 0.25],
            decode: [4.0, 5.0, -1.0],
        });

        let sample = starling_golden::stored_sample("timing", 1);
        for (name, curve) in [("terms.toml", terms), ("polynomial.toml", polynomial)] {
            let file = sample.path().join(name);
            let text = std::fs::read_to_string(&file).unwrap();
            let load = |header: &str| {
                std::fs::write(&file, format!("{header}{text}")).unwrap();
                load_timing(&file.display().to_string())
            };

            let expected = TimingModel {
                curve,
                speedup: 2.0,
                adapter_slots: 3,
            };
            assert_eq!(load("").unwrap(), expected);
            assert_eq!(load("version = 1\n").unwrap(), expected);
            let error = load("version = 2\nadded_later = 1\n").unwrap_err();
            assert!(error.to_string().contains("upgrade this node"), "{error}");
        }
    }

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
