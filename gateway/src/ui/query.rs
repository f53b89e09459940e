//! Reads the path and the parameters of a request for the dashboard's data.

use std::collections::HashMap;
use std::str::FromStr;

use jiff::Timestamp;
use starling_records::RequestFilter;
use starling_records::usage::UsageQuery;

use crate::backend::InspectionQuery;
use crate::chat::validate::{ValidationError, invalid_value};

const MAX_LISTED_REQUESTS: u32 = 200;

/// Returns `None` for an unknown `resource`.
pub(super) fn parse(
    resource: &str,
    parameters: &str,
) -> Result<Option<InspectionQuery>, ValidationError> {
    let parameters = url::form_urlencoded::parse(parameters.as_bytes()).into_owned();
    let parameters = Parameters(parameters.collect());

    Ok(Some(match resource {
        "status" => InspectionQuery::Status,
        "nodes" => InspectionQuery::Nodes,
        "instances" => InspectionQuery::Instances,
        "workers" => InspectionQuery::Workers,
        "actors" => InspectionQuery::Actors,
        "kv" => InspectionQuery::Caches,
        "plan" => InspectionQuery::Plan,
        "requests" => InspectionQuery::Requests(Box::new(parameters.request_filter()?)),
        "usage" => InspectionQuery::Usage(Box::new(parameters.usage_query()?)),
        other => {
            return Ok(match other.split_once('/') {
                Some(("traffic", count)) => count.parse().ok().map(InspectionQuery::Traffic),
                Some(("why", id)) if !id.is_empty() => Some(InspectionQuery::Why(id.to_owned())),
                _ => None,
            });
        }
    }))
}

struct Parameters(HashMap<String, String>);

impl Parameters {
    fn request_filter(&self) -> Result<RequestFilter, ValidationError> {
        let ms = |name| Ok(self.get::<f64>(name, "a number of seconds")?.unwrap_or(0.0) * 1e3);
        Ok(RequestFilter {
            tenant: self.0.get("tenant").cloned(),
            key: self.0.get("key").cloned(),
            model: self.0.get("model").cloned(),
            is_failed: self.get("failed", "true or false")?.unwrap_or(false),
            min_duration_ms: ms("slow")?,
            min_ttft_ms: ms("slow-ttft")?,
            limit: MAX_LISTED_REQUESTS,
            ..RequestFilter::default()
        })
    }

    fn usage_query(&self) -> Result<UsageQuery, ValidationError> {
        let day = |name| self.get(name, "a day such as 2027-01-31");
        let mut query = UsageQuery::between(day("since")?, day("until")?, Timestamp::now());

        if let Some(list) = self.0.get("by") {
            let names = list.split(',').filter(|name| !name.is_empty());
            let by: Result<_, _> = names.map(str::parse).collect();
            query.by =
                by.map_err(|_| invalid_value("by", "must list day, tenant, key or model"))?;
        }
        Ok(query)
    }

    fn get<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>, ValidationError> {
        let value = self.0.get(name).map(|text| text.parse()).transpose();
        value.map_err(|_| invalid_value(name, format!("must be {expected}")))
    }
}
