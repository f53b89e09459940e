//! Derives the set of servers from the configured URLs and the DNS responses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use starling_backend_remote::ServerUrl;
use starling_protocol::status::ServerState;

use crate::config::ServerSource;

/// The servers that a node should front.
pub(super) struct Listing {
    urls: Vec<ServerUrl>,
    names: Vec<DnsName>,
    max_servers: usize,
}

struct DnsName {
    url: ServerUrl,
    /// `None` until the first lookup ends.
    addresses: Option<BTreeSet<IpAddr>>,
    /// Why `addresses` is not the last response.
    problem: Option<String>,
}

impl Listing {
    pub(super) fn new(sources: &[ServerSource], max_servers: usize) -> Self {
        let mut listing = Self {
            urls: Vec::new(),
            names: Vec::new(),
            max_servers,
        };
        for source in sources.iter().cloned() {
            match source {
                ServerSource::Url(url) => listing.urls.push(url),
                ServerSource::Dns(url) => listing.names.push(DnsName {
                    url,
                    addresses: None,
                    problem: None,
                }),
            }
        }
        listing
    }

    /// Iterates over the URLs whose host must be looked up.
    pub(super) fn names(&self) -> impl Iterator<Item = &ServerUrl> {
        self.names.iter().map(|name| &name.url)
    }

    /// Returns whether each name has been looked up.
    pub(super) fn is_complete(&self) -> bool {
        self.names.iter().all(|name| name.addresses.is_some())
    }

    /// Returns the servers by the text of their URL, which identifies them among nodes.
    pub(super) fn servers(&self) -> BTreeMap<String, ServerUrl> {
        let found = self.names.iter().flat_map(|name| {
            let addresses = name.addresses.iter().flatten();
            addresses.map(|address| name.url.at_address(*address))
        });
        let urls = self.urls.iter().cloned().chain(found);
        urls.map(|url| (url.to_string(), url)).collect()
    }

    /// Iterates over the names whose last response is not followed.
    pub(super) fn problems(&self) -> impl Iterator<Item = (String, ServerState)> {
        self.names.iter().filter_map(|name| {
            let state = ServerState::Unusable(name.problem.clone()?);
            Some((ServerSource::Dns(name.url.clone()).to_string(), state))
        })
    }

    /// Applies the outcome of a lookup, and returns the name's problem if that is new.
    ///
    /// A failed lookup may be a fault of DNS, so it removes only the servers that are down.
    pub(super) fn record(
        &mut self,
        url: &ServerUrl,
        response: Result<BTreeSet<IpAddr>, String>,
        is_down: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let index = self.names.iter().position(|name| name.url == *url)?;
        let mut known = self.names[index].addresses.take().unwrap_or_default();
        let max_servers = self.max_servers;
        let max_known = max_servers.saturating_sub(self.servers().len());

        let problem = match response {
            Ok(listed) => {
                // The servers that already run keep their places.
                known.retain(|address| listed.contains(address));
                let new = Vec::from_iter(listed.difference(&known).copied());
                known.extend(new.into_iter().take(max_known.saturating_sub(known.len())));

                let num_unused = listed.len() - known.len();
                (num_unused > 0).then(|| format!(
                    "{num_unused} of its {} servers are unused, because a node lists at most {max_servers}; divide them among several names and nodes",
                    listed.len()
                ))
            }
            Err(error) => {
                known.retain(|address| !is_down(&url.at_address(*address).to_string()));
                Some(format!(
                    "{error}; check the name and that its servers are ready. Known servers stay in use while they are healthy"
                ))
            }
        };

        let name = &mut self.names[index];
        name.addresses = Some(known);
        let previous = std::mem::replace(&mut name.problem, problem.clone());
        problem.filter(|_| previous != name.problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(sources: &str, max_servers: usize) -> Listing {
        Listing::new(&ServerSource::parse_list(sources).unwrap(), max_servers)
    }

    fn record(listing: &mut Listing, response: Result<&[&str], &str>, down: &str) -> Vec<String> {
        let name = listing.names().next().unwrap().clone();
        let parse = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let response = response.map(parse).map_err(str::to_owned);
        listing.record(&name, response, |url| url == down);
        listing.servers().into_keys().collect()
    }

    #[test]
    fn server_that_is_listed_in_several_ways_counts_once() {
        let mut listing = listing("dns+http://pool:1/a,http://192.0.2.1:1/a", 9);
        assert!(!listing.is_complete());

        let response = ["192.0.2.1", "192.0.2.2"];
        let servers = record(&mut listing, Ok(&response), "");
        assert_eq!(servers, ["http://192.0.2.1:1/a", "http://192.0.2.2:1/a"]);
        assert!(listing.is_complete());

        let servers = record(&mut listing, Ok(&["2001:db8::2"]), "");
        assert_eq!(
            servers,
            ["http://192.0.2.1:1/a", "http://[2001:db8::2]:1/a"]
        );
    }

    #[test]
    fn failed_lookup_removes_only_servers_that_are_down() {
        let mut listing = listing("dns+http://pool:1", 9);
        record(&mut listing, Ok(&["192.0.2.1", "192.0.2.2"]), "");

        let servers = record(&mut listing, Err("timeout"), "http://192.0.2.1:1");
        assert_eq!(servers, ["http://192.0.2.2:1"]);
        assert_eq!(listing.problems().next().unwrap().0, "dns+http://pool:1");

        record(&mut listing, Ok(&["192.0.2.2"]), "");
        assert_eq!(listing.problems().count(), 0);
    }

    #[test]
    fn servers_beyond_the_limit_are_reported_and_displace_none() {
        let mut listing = listing("dns+http://pool:1,http://other:1", 2);
        record(&mut listing, Ok(&["192.0.2.9"]), "");

        let servers = record(&mut listing, Ok(&["192.0.2.1", "192.0.2.9"]), "");
        assert_eq!(servers, ["http://192.0.2.9:1", "http://other:1"]);
        let problem = format!("{:?}", listing.problems().next());
        assert!(problem.contains("1 of its 2 servers"), "{problem}");
    }
}
