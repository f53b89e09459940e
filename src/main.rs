//! Entry point of the `starling` binary.
#![forbid(unsafe_code)]

/// The gateway makes hundreds of small allocations per request. mimalloc serves them in a third of
/// the system allocator's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    starling::cli::run()
}
