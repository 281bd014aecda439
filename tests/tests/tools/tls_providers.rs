//! The TLS providers that the features of the library bring into an application.

use std::{fs, process::Command};

use idempotent_tests::example::workspace;

/// Returns the providers among the dependencies of these features. Builds nothing.
fn providers(features: &[&str]) -> Vec<&'static str> {
    let output = Command::new(env!("CARGO"))
        .current_dir(workspace())
        .args(["tree", "--locked", "--package", "idempotent-runtime"])
        .args(["--edges", "no-dev", "--prefix", "none"])
        .args(["--features", &features.join(",")])
        .output()
        .expect("Cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let tree = String::from_utf8_lossy(&output.stdout);
    let mut providers = vec!["aws-lc-rs", "ring"];
    providers.retain(|provider| tree.contains(&format!("\n{provider} v")));
    providers
}

#[test]
fn only_a_feature_that_names_a_provider_enables_one() {
    let manifest = fs::read_to_string(workspace().join("idempotent-runtime/Cargo.toml"));
    let manifest = manifest.expect("the manifest can be read");
    let lines = manifest.lines().skip_while(|line| *line != "[features]");
    let others: Vec<_> = lines
        .take_while(|line| *line != "[dependencies]")
        .filter_map(|line| Some(line.split_once(" = [")?.0))
        .filter(|feature| !feature.ends_with("-ring") && !feature.ends_with("-aws-lc-rs"))
        .collect();
    assert!(others.contains(&"nats"), "{others:?}");
    // Features only add dependencies, so this also holds for each feature alone.
    assert_eq!(providers(&others), [""; 0]);
    assert_eq!(providers(&["postgres-rustls-ring"]), ["ring"]);
    assert_eq!(providers(&["postgres-rustls-aws-lc-rs"]), ["aws-lc-rs"]);
}
