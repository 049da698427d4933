//! The `alluvium` program.

/// Replication allocates many small, short-lived objects and frees them on other threads. mimalloc does that faster than
/// the C library. A program that embeds the broker chooses its own allocator.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    log_store::sys::allow_advised_huge_pages();
    alluvium::main()
}
