//! Generates the messages and services of `csi.proto`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=csi.proto");
    Ok(tonic_prost_build::configure().btree_map(".").compile_fds(protox::compile(["csi.proto"], ["."])?)?)
}
