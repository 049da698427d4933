//! Rejects unsupported operating systems. A `compile_error!` in the crate would do so only after all dependencies are
//! built, and would be buried among errors about missing system calls.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let os = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if !matches!(os.as_str(), "linux" | "macos") {
        println!("cargo::error=Alluvium supports Linux and macOS, not {os}; use a Linux container or WSL 2");
    }
}
