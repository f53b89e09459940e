//! How long the steps of simulated engines take, by a name or a file of rates.
//!
//! Called for the setting `timing` and by `starling bench replay`.

use starling_engine::simulated::Timing;

/// Loads the latency model `analytical` (alias `terms`), `dynamo` (alias `published`), or one from a TOML file.
///
/// # Errors
/// Says what is wrong with the file.
pub(crate) fn timing(text: &str) -> Result<Timing, String> {
    let timing = match text {
        "dynamo" | "published" => Timing::published(),
        "analytical" | "terms" => Timing::default(),
        path => {
            let text = std::fs::read_to_string(path)
                .map_err(|error| format!("timing {path}: expected analytical, dynamo or a readable file: {error}"))?;
            toml::from_str(&text).map_err(|error| format!("timing {path}: {error}"))?
        }
    };
    timing.validated().map_err(|error| format!("timing {text}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timings_are_names_or_files_that_make_sense() {
        assert_eq!(timing("published").unwrap(), Timing::published());
        assert_eq!(timing("dynamo"), timing("published"));
        assert_eq!(timing("analytical"), timing("terms"));
        let error = timing("/nowhere/rates.toml").unwrap_err();
        assert!(error.contains("timing /nowhere/rates.toml"), "{error}");
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("rates.toml");
        std::fs::write(&file, "speedup = 2.0\n[curve.terms]\nstep_ms = 5.0\n").unwrap();
        let path = file.display().to_string();
        assert_eq!(timing(&path).unwrap().speedup, 2.0);
        std::fs::write(&file, "speedup = -2.0\n").unwrap();
        assert!(timing(&path).unwrap_err().contains("speedup"));
    }
}
