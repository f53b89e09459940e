//! `starling quarantine`: lists and clears the requests and tenants that crash engines.

use clap::Args;
use itertools::Itertools;
use starling_protocol::health::{ConfinedTenant, Fingerprint, QuarantinedRequest};

use super::admin_args::{AdminArgs, print_failures, print_json};
use super::error::CliError;
use super::table;
use crate::admin::{QuarantineResponse, op};

const EXAMPLES: &str = "\
Examples:
  starling quarantine
  starling quarantine --clear 9f2c41d07a3be655
  starling quarantine --clear-all

A request is quarantined for ten minutes after it has crashed three engines, and
its tenant gets status 422 for it. The fingerprint is in that error. A tenant whose
requests were running when half of a model's engines crashed is confined to some
of the workers, and has a fingerprint of its own.

Exit codes: 0 success, 1 fingerprint not found, 2 usage error, 3 no node reachable.";

/// List or clear the requests and tenants that crash engines.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct QuarantineArgs {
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
    pub(super) async fn run(self) -> Result<(), CliError> {
        let op = if self.clear_all || self.clear.is_some() {
            op::CLEAR_QUARANTINE
        } else {
            op::QUARANTINE
        };
        let body = rmp_serde::to_vec(&self.clear).map_err(CliError::failed)?;
        let response: QuarantineResponse = self.admin.call(op, body).await?;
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

        if op == op::CLEAR_QUARANTINE {
            for fingerprint in fingerprints {
                println!("cleared {fingerprint}");
            }
            return Ok(());
        }

        print_requests(response.requests);
        if !response.tenants.is_empty() {
            println!();
            print_tenants(response.tenants);
        }
        Ok(())
    }
}

fn print_requests(requests: Vec<QuarantinedRequest>) {
    let columns = [
        "fingerprint",
        "tenant",
        "model",
        "last request",
        "crashed",
        "expires in",
    ];
    let mut out = table::with_columns(&columns);
    for entry in requests {
        out.add_row([
            entry.fingerprint,
            tenant_cell(entry.tenant),
            entry.model.to_string(),
            entry.request.to_string(),
            entry.workers.iter().join(" "),
            format!("{} s", entry.expires_in_secs),
        ]);
    }
    table::print(out);
}

fn print_tenants(tenants: Vec<ConfinedTenant>) {
    let columns = [
        "fingerprint",
        "tenant",
        "model",
        "crashed",
        "confined to",
        "expires in",
    ];
    let mut out = table::with_columns(&columns);
    for entry in tenants {
        out.add_row([
            entry.fingerprint,
            tenant_cell(entry.tenant),
            entry.model.to_string(),
            entry.crashed.iter().join(" "),
            entry.confined_to.iter().join(" "),
            format!("{} s", entry.expires_in_secs),
        ]);
    }
    table::print(out);
}

fn tenant_cell(tenant: String) -> String {
    table::or_dash(Some(tenant).filter(|tenant| !tenant.is_empty()))
}
