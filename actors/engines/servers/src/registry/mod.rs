//! Lists the supported servers, and recognizes one by its [`command`] or, in [`discovery`], its replies.

pub(crate) mod command;
pub(crate) mod discovery;
#[cfg(test)]
pub(crate) mod tests;

use crate::shared::api::ServerKind;
use crate::{generic, llama_cpp, sglang, trtllm, vllm};

/// Every kind of server, in the order of the support matrix.
pub const SERVERS: &[ServerKind] = &[
    vllm::SERVER,
    sglang::SERVER,
    trtllm::SERVER,
    llama_cpp::SERVER,
    GENERIC_SERVER,
];

/// The kind of a server that does not name itself. Every server also implements its API.
pub const GENERIC_SERVER: ServerKind = generic::SERVER;

/// Returns the kind of server that `--engine` calls `name`.
pub fn find_server(name: &str) -> Option<ServerKind> {
    SERVERS.iter().copied().find(|kind| kind.name == name)
}
