//! Adds the tests in `guide` to the examples of two pages, so that the pages need no hidden lines.

use std::{env, error::Error, fs, path::Path};

const FENCE: &str = "```rust,test_harness\n";

/// Each page, with one file of tests for each of its examples that begins with [`FENCE`].
const PAGES: [(&str, &[&str]); 2] = [
    ("workflows.md", &["rejections.rs"]),
    (
        "payments.md",
        &["hosted.rs", "job.rs", "booking.rs", "late_money.rs"],
    ),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=guide");
    for (page, tests) in PAGES {
        let source = format!("../idempotent-runtime/src/guide/{page}");
        println!("cargo::rerun-if-changed={source}");
        let text = fs::read_to_string(source)?;
        if text.matches(FENCE).count() != tests.len() {
            return Err(format!("name a file of tests for each example of {page}").into());
        }
        let mut parts = text.split(FENCE);
        let mut tested = parts.next().unwrap_or_default().to_owned();
        for (rest, test) in parts.zip(tests) {
            tested.extend([FENCE, &fs::read_to_string(format!("guide/{test}"))?, rest]);
        }
        fs::write(Path::new(&env::var("OUT_DIR")?).join(page), tested)?;
    }
    Ok(())
}
