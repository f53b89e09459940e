//! `starling quarantine`: lists and clears the requests and tenants that crash engines.

use clap::Args;
use itertools::Itertools;
use starling_protocol::health::{ConfinedTenant, Fingerprint, QuarantinedRequest};

use crate::admin::{AdminMessage, QuarantineResponse};
use crate::cli::admin::args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column};

const EXAMPLES: &str = "\
Examples:
  starling quarantine
  starling quarantine --clear 9f2c41d07a3be655
  starling quarantine --clear-all

A request is quarantined for ten minutes after it has crashed three engines, and
its tenant gets status 422 for it. The fingerprint is in that error. A tenant that keeps
crashing a model's engines is confined to three quarters of the workers, and has a
fingerprint of its own.

Exit codes: 0 success, 1 fingerprint not found, 2 usage error, 3 no node reachable.";

/// List or clear the requests and tenants that crash engines.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct QuarantineArgs {
    /// Accept this request again, or end this confinement
    #[arg(long, value_name = "FINGERPRINT")]
    clear: Option<Fingerprint>,
    /// Accept all requests again, and end all confinements
    #[arg(long, conflicts_with = "clear")]
    clear_all: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl QuarantineArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let is_clearing = self.clear_all || self.clear.is_some();
        let message = |reply| {
            if is_clearing {
                AdminMessage::ClearQuarantine(self.clear, reply)
            } else {
                AdminMessage::Quarantine(reply)
            }
        };
        let response: QuarantineResponse = self.admin.call(message).await?;
        print_failures("router ", &response.missing);

        let requests = response.requests.iter().map(|entry| &entry.fingerprint);
        let tenants = response.tenants.iter().map(|entry| &entry.fingerprint);
        let fingerprints = requests.chain(tenants).collect_vec();
        if let Some(fingerprint) = self.clear.filter(|_| fingerprints.is_empty()) {
            return Err(CliError::Failed(format!(
                "{fingerprint} is not in quarantine"
            )));
        }
        if self.admin.json {
            return print_json(&response);
        }

        if is_clearing {
            for fingerprint in fingerprints {
                println!("cleared {fingerprint}");
            }
            return Ok(());
        }

        table::print_line(&table::format(REQUEST_COLUMNS, &response.requests));
        if !response.tenants.is_empty() {
            println!();
            table::print_line(&table::format(TENANT_COLUMNS, &response.tenants));
        }
        Ok(())
    }
}

const REQUEST_COLUMNS: &[Column<QuarantinedRequest>] = &[
    ("fingerprint", |row| row.fingerprint.clone()),
    ("tenant", |row| table::text_or_dash(&row.tenant)),
    ("model", |row| row.model.to_string()),
    ("last request", |row| row.request.to_string()),
    ("crashed", |row| row.workers.iter().join(" ")),
    ("expires in", |row| format!("{} s", row.expires_in_secs)),
];

const TENANT_COLUMNS: &[Column<ConfinedTenant>] = &[
    ("fingerprint", |row| row.fingerprint.clone()),
    ("tenant", |row| table::text_or_dash(&row.tenant)),
    ("model", |row| row.model.to_string()),
    ("crashed", |row| row.crashed.iter().join(" ")),
    ("confined to", |row| row.confined_to.iter().join(" ")),
    ("expires in", |row| format!("{} s", row.expires_in_secs)),
];
