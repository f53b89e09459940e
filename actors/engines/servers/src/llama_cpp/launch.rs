//! Completes a `llama-server` command.

use crate::shared::launch::command::EngineCommand;
use crate::shared::launch::error::PlanError;
use crate::shared::launch::launcher::Launcher;
use crate::shared::launch::plan::{LaunchPlan, LaunchResources};

const KEY_VARIABLE: &str = "LLAMA_API_KEY";

pub(super) const LAUNCHER: Launcher = Launcher {
    entry_points: &[("llama-server", "")],
    flag_variables: &[
        (KEY_VARIABLE, "api-key"),
        ("LLAMA_ARG_HOST", "host"),
        ("LLAMA_ARG_PORT", "port"),
        ("LLAMA_ARG_API_PREFIX", "api-prefix"),
    ],
    is_guarded_by_key: true,
    configure,
    ..Launcher::GENERIC
};

fn configure(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) -> Result<(), PlanError> {
    let has_host = command.flags.value(&["host"]).is_some();
    plan.listen(command, resources, (!has_host).then_some("host"))?;

    if let Some(key) = plan.adopt_api_key(command, resources) {
        plan.set_api_key(KEY_VARIABLE, &key);
    }
    plan.report_open_port();

    // The flag takes a list of keys.
    if let Some(keys) = &mut plan.api_key {
        keys.truncate(keys.find(',').unwrap_or(keys.len()));
    }

    plan.copy_jinja_template(command);
    plan.enable(command, "metrics");
    Ok(())
}
