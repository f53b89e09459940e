//! Reports model loading progress on standard error: a progress bar on a terminal, otherwise one
//! log line per stage.

use std::io::IsTerminal;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use starling_engine::ProgressUpdate;

const BAR_LENGTH: u64 = 1000;

/// Progress display for one model load.
#[derive(Debug)]
pub struct LoadProgress {
    bar: Option<ProgressBar>,
    stage: &'static str,
}

impl LoadProgress {
    /// Starts a display labeled `model_name`.
    pub fn start(model_name: &str) -> Self {
        if !std::io::stderr().is_terminal() {
            tracing::info!(model = model_name, "loading the model");
            return Self {
                bar: None,
                stage: "",
            };
        }
        let bar = ProgressBar::with_draw_target(Some(BAR_LENGTH), ProgressDrawTarget::stderr());
        if let Ok(style) =
            ProgressStyle::with_template("{prefix} {msg:10} [{bar:40}] {percent:>3} %  {elapsed}")
        {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(model_name.to_owned());
        Self {
            bar: Some(bar),
            stage: "",
        }
    }

    /// Updates the displayed stage and position.
    pub fn report(&mut self, progress: &ProgressUpdate) {
        let stage_changed = self.stage != progress.stage;
        self.stage = progress.stage;
        match &self.bar {
            Some(bar) => {
                if stage_changed {
                    bar.set_message(progress.stage);
                }
                bar.set_position(bar_position(progress.fraction));
            }
            None if stage_changed => tracing::info!(stage = progress.stage, "loading the model"),
            None => {}
        }
    }
}

impl Drop for LoadProgress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn bar_position(fraction: f32) -> u64 {
    (fraction.clamp(0.0, 1.0) * BAR_LENGTH as f32) as u64
}

#[cfg(test)]
mod tests {
    #[test]
    fn bar_position_is_clamped() {
        assert_eq!(
            [-1.0, 0.0, 0.5, 1.0, 7.0].map(super::bar_position),
            [0, 0, 500, 1000, 1000]
        );
    }
}
