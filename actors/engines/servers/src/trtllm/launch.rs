//! Completes a `trtllm-serve` command.

use crate::shared::launch::command::EngineCommand;
use crate::shared::launch::error::PlanError;
use crate::shared::launch::launcher::Launcher;
use crate::shared::launch::plan::{LaunchPlan, LaunchResources};
use crate::shared::launch::settings::LaunchSetting::{KvEvents, Model};

pub(super) const LAUNCHER: Launcher = Launcher {
    entry_points: &[("trtllm-serve", "")],
    configure,
    ..Launcher::GENERIC
};

fn configure(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) -> Result<(), PlanError> {
    (Launcher::GENERIC.configure)(plan, command, resources)?;

    // The server does not report its model's path.
    if let Some(model) = command.model() {
        plan.set_default(Model, model);
    }
    // It publishes events only if an options file enables them.
    if command
        .flags
        .value(&["extra-llm-api-options", "config"])
        .is_none()
    {
        plan.set_default(KvEvents, "off");
    }
    Ok(())
}
