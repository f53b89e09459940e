//! The `starling` program. All of it is in the library, where tests and other programs can reach it.
#![forbid(unsafe_code)]

/// A gateway makes some hundred small allocations for each request; this allocator takes a third of the usual one's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    starling::cli::run()
}
