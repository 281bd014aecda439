//! The code of the guide's page `production`, as a reader gets it by copying.
//!
//! The example compiles too, but it has imports and dependencies that the page does not show.

mod support;

use std::fs;

use support::Fixture;

const PAGE: &str = include_str!("../../idempotent-runtime/src/guide/production.md");

/// The code blocks whose text begins like this, without that beginning.
fn blocks(beginning: &str) -> impl Iterator<Item = &'static str> {
    PAGE.split("```")
        .filter_map(move |block| block.strip_prefix(beginning))
}

#[test]
fn the_page_compiles_with_the_dependencies_that_it_lists() {
    let fixture = Fixture::new("production_page");
    let manifest = fixture.directory.join("Cargo.toml");
    let dependencies = blocks("toml\n").next().unwrap();
    let dependencies = dependencies.replace("../idempotent/", "../../../");
    let package = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, package + &dependencies).unwrap();

    let folder = fixture.directory.join("src/page");
    fs::create_dir_all(&folder).unwrap();
    for excerpt in blocks("rust,ignore\n// From examples/production/") {
        let (file, code) = excerpt.split_once('\n').unwrap();
        fs::write(folder.join(file), code).unwrap();
    }

    // The default features of these dependencies need crates that the workspace does not use.
    let fetched = fixture.cargo(&["fetch", "--config", "net.offline=false"]);
    assert!(fetched.success, "{}", fetched.stderr);
    let checked = fixture.cargo(&["check"]);
    assert!(checked.success, "{}{}", checked.stdout, checked.stderr);
}
