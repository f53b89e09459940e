//! The supported servers. Each folder holds all that the node knows about one of them.

mod llama_cpp;
mod openai;
mod sglang;
#[cfg(test)]
pub(crate) mod tests;
mod trtllm;
mod vllm;

use crate::server_api::ServerKind;

/// Every kind of server, in the order of the support matrix.
pub const SERVERS: &[ServerKind] = &[
    vllm::SERVER,
    sglang::SERVER,
    trtllm::SERVER,
    llama_cpp::SERVER,
    GENERIC_SERVER,
];

/// The kind of a server that does not name itself. Every server also implements its API.
pub const GENERIC_SERVER: ServerKind = openai::SERVER;

/// Returns the kind of server that `--engine` calls `name`.
pub fn find_server(name: &str) -> Option<ServerKind> {
    SERVERS.iter().copied().find(|kind| kind.name == name)
}
