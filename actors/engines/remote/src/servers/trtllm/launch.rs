//! Completes a `trtllm-serve` command.

use crate::launch::command::EngineCommand;
use crate::launch::error::PlanError;
use crate::launch::launcher::Launcher;
use crate::launch::plan::{LaunchPlan, LaunchResources};
use crate::launch::settings::LaunchSetting::{KvEvents, Model};

pub(super) struct TrtllmLauncher;

impl Launcher for TrtllmLauncher {
    fn entry_points(&self) -> &'static [(&'static str, &'static str)] {
        &[("trtllm-serve", "")]
    }

    fn configure(
        &self,
        plan: &mut LaunchPlan,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
    ) -> Result<(), PlanError> {
        plan.listen(command, resources, None)?;
        plan.adopt_api_key(command, resources);
        plan.report_open_port();
        plan.copy_jinja_template(command);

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
}
