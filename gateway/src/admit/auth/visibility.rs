//! Whose names, usage and sessions a caller may see.

use std::collections::HashMap;

use starling_metrics::DEPARTED_TENANTS;

use super::identity::{Caller, Scope};

/// The last label of the series that are kept per tenant, all of which are counters.
const TENANT_LABEL: &str = ",tenant=\"";

/// The tenants that a caller may see in `/metrics` and in the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VisibleTenants {
    /// For an operator's key: one with the `view` scope, and either no tenant or the `admin` scope.
    All,
    /// For any other key with the `view` scope.
    Own(String),
    /// For everyone else.
    None,
}

impl VisibleTenants {
    pub(crate) fn of(caller: &Caller) -> Self {
        if !caller.scopes.contains(&Scope::View) {
            Self::None
        } else if caller.tenant.is_empty() || caller.scopes.contains(&Scope::Admin) {
            Self::All
        } else {
            Self::Own(caller.tenant.clone())
        }
    }

    /// Whether the caller may see `tenant`.
    pub fn contains(&self, tenant: &str) -> bool {
        match self {
            Self::All => true,
            Self::Own(own) => own == tenant,
            Self::None => false,
        }
    }

    /// Adds up the series of hidden tenants under the empty name, so that totals stay right.
    pub(crate) fn redact_metrics(&self, text: String) -> String {
        let own_label = match self {
            Self::All => return omit_departed_tenants(&text),
            Self::Own(own) => Some(own.replace('\\', r"\\").replace('"', "\\\"") + "\"}"),
            Self::None => None,
        };

        let mut totals = HashMap::<&str, u64>::new();
        for (series, count) in text
            .lines()
            .filter_map(|line| parse_hidden(line, own_label.as_deref()))
        {
            *totals.entry(series).or_default() += count;
        }

        let mut redacted = String::with_capacity(text.len());
        for line in text.lines() {
            match parse_hidden(line, own_label.as_deref()) {
                None => redacted.extend([line, "\n"]),
                Some((series, _)) => {
                    if let Some(total) = totals.remove(series) {
                        redacted += &format!("{series}{TENANT_LABEL}\"}} {total}\n");
                    }
                }
            }
        }
        redacted
    }
}

/// A caller that sees every tenant has read these counts under the tenants' own names, and would
/// count them twice.
fn omit_departed_tenants(text: &str) -> String {
    let label = format!("{TENANT_LABEL}{DEPARTED_TENANTS}\"");
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !line.contains(&label)).collect()
}

/// Returns a sample's name with its other labels, and its value, if it is another tenant's.
fn parse_hidden<'a>(line: &'a str, own_label: Option<&str>) -> Option<(&'a str, u64)> {
    let (series, rest) = line.split_once(TENANT_LABEL)?;
    let (label, count) = rest.rsplit_once(' ').unwrap_or_default();
    (Some(label) != own_label).then(|| (series, count.parse().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operators_key_sees_other_tenants() {
        for (tenant, scopes, expected) in [
            ("a", vec![], [false, false]),
            ("", vec![Scope::Admin], [false, false]),
            ("a", vec![Scope::View], [true, false]),
            ("a", vec![Scope::View, Scope::Admin], [true, true]),
            ("", vec![Scope::View], [true, true]),
        ] {
            let caller = Caller {
                tenant: tenant.to_owned(),
                scopes,
                ..Caller::default()
            };
            let visible = VisibleTenants::of(&caller);
            assert_eq!(
                ["a", "b"].map(|name| visible.contains(name)),
                expected,
                "{caller:?}"
            );
        }
    }

    #[test]
    fn departed_tenants_count_only_in_the_sum_of_hidden_tenants() {
        let present = "t{model=\"m\",tenant=\"a\"} 1\n";
        let text = format!("{present}t{{model=\"m\",tenant=\"{DEPARTED_TENANTS}\"}} 2\n");
        assert_eq!(VisibleTenants::All.redact_metrics(text.clone()), present);
        assert_eq!(
            VisibleTenants::None.redact_metrics(text),
            "t{model=\"m\",tenant=\"\"} 3\n"
        );
    }

    #[test]
    fn hidden_tenants_are_added_up_per_series() {
        let text = r#"# TYPE t counter
t{model="m",tenant="a\"b"} 1
t{model="n",tenant="c"} 2
t{model="m",tenant="c"} 4
t{model="m",tenant=""} 8
up 1
"#;
        let own = r#"# TYPE t counter
t{model="m",tenant="a\"b"} 1
t{model="n",tenant=""} 2
t{model="m",tenant=""} 12
up 1
"#;
        let none = r#"# TYPE t counter
t{model="m",tenant=""} 13
t{model="n",tenant=""} 2
up 1
"#;
        let redact = |visible: VisibleTenants| visible.redact_metrics(text.to_owned());
        assert_eq!(redact(VisibleTenants::All), text);
        assert_eq!(redact(VisibleTenants::Own("a\"b".to_owned())), own);
        assert_eq!(redact(VisibleTenants::None), none);
    }
}
