//! Generates the prost types of `proto/lus_map.proto` (needs `protoc`).

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto/lus_map.proto");
    // Do not derive `Debug` for messages that contain secrets, so that they cannot be logged by accident.
    prost_build::Config::new()
        .skip_debug(["lus.map.v1.Secret", "lus.map.v1.Secrets", "lus.map.v1.TlsKeys"])
        .compile_protos(&["proto/lus_map.proto"], &["proto"])
}
