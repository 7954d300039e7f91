//! Sets `cfg(loom)` for this package alone, so that `cargo test --workspace` needs no flags.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cfg=loom");
    // The included files name this feature of the runtime. It stays off here.
    println!("cargo::rustc-check-cfg=cfg(feature, values(\"sim\"))");
}
