//! Each sample in the documentation is either formatted by `rustfmt`, or an excerpt of a file.
//!
//! An excerpt begins with a comment such as `// From examples/hello/main.rs`, and `// ...` stands
//! for lines that it leaves out. It is compiled and formatted as a part of that file.

use std::{fs, path::Path, process::Command};

use idempotent_tests::example::workspace;

/// Replaces a line that rustdoc hides, because such a line need not be formatted.
const HIDDEN: &str = "// hidden";

struct Sample {
    /// The file and the line.
    place: String,
    /// What follows the opening backticks, such as `rust,no_run`.
    tags: String,
    lines: Vec<String>,
}

impl Sample {
    fn is_rust(&self) -> bool {
        let first_tag = self.tags.split(',').next().unwrap_or_default();
        let rustdoc_tags = ["", "compile_fail", "ignore", "no_run", "should_panic"];
        rustdoc_tags.contains(&first_tag) || ["rust", "standalone_crate"].contains(&first_tag)
    }

    /// The file of which this sample is an excerpt.
    fn source(&self) -> Option<&str> {
        let first = self.lines.first()?;
        let path = (first.strip_prefix("// From ")).or_else(|| first.strip_prefix("-- From "))?;
        (!path.contains(' ')).then_some(path)
    }

    /// Puts the sample into a function, as rustdoc does.
    fn as_program(&self) -> String {
        let mut program = "fn main() {\n".to_owned();
        for line in &self.lines {
            let is_hidden = line.trim() == "#" || line.trim().starts_with("# ");
            let indentation = if line.is_empty() { "" } else { "    " };
            program.extend([indentation, if is_hidden { HIDDEN } else { line }, "\n"]);
        }
        program + "}\n"
    }
}

/// The samples in all Markdown files and doc comments in this folder and below it.
fn samples(folder: &Path) -> Vec<Sample> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
            found.extend(samples(&path));
        } else if path.extension().is_some_and(|it| it == "md") {
            found.extend(samples_in_file(&path, |line| Some(line)));
        } else if path.extension().is_some_and(|it| it == "rs") {
            found.extend(samples_in_file(&path, doc_comment));
        }
    }
    found
}

fn doc_comment(line: &str) -> Option<&str> {
    // A sample that needs a feature is opened by an attribute.
    if line.ends_with(r#"doc = "```")]"#) {
        return Some("```");
    }
    let line = line.trim_start();
    let text = (line.strip_prefix("///")).or_else(|| line.strip_prefix("//!"))?;
    Some(text.strip_prefix(' ').unwrap_or(text))
}

fn samples_in_file(path: &Path, text_of: fn(&str) -> Option<&str>) -> Vec<Sample> {
    let content = fs::read_to_string(path).expect("a file");
    let mut text = (content.lines().zip(1..)).filter_map(|(line, at)| Some((text_of(line)?, at)));
    let mut found = Vec::new();
    while let Some((line, number)) = text.next() {
        let Some(tags) = line.trim_start().strip_prefix("```") else {
            continue;
        };
        let indentation = indentation(line);
        let lines: Vec<_> = (text.by_ref())
            .take_while(|(line, _)| line.trim() != "```")
            .map(|(line, _)| line.get(indentation..).unwrap_or_default().to_owned())
            .collect();
        // An empty block includes a file.
        if !lines.is_empty() {
            found.push(Sample {
                place: format!("{}:{number}", path.display()),
                tags: tags.to_owned(),
                lines,
            });
        }
    }
    found
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// The lines of a program from `as_program` that a reader sees.
fn visible(program: &str) -> String {
    let lines: Vec<_> = (program.lines())
        .filter(|line| line.trim() != HIDDEN)
        .map(|line| line.strip_prefix("    ").unwrap_or(line))
        .collect();
    lines[1..lines.len() - 1].join("\n")
}

#[test]
#[cfg_attr(not(feature = "servers"), ignore = "needs rustfmt")]
fn each_sample_is_formatted() {
    let mut samples = samples(&workspace());
    samples.retain(|sample| sample.is_rust() && sample.source().is_none());
    assert!(samples.len() > 50, "only {} samples found", samples.len());

    let folder = tempfile::tempdir().expect("a folder");
    let files: Vec<_> = (0..samples.len())
        .map(|index| folder.path().join(format!("{index}.rs")))
        .collect();
    for (sample, file) in samples.iter().zip(&files) {
        fs::write(file, sample.as_program()).expect("a new file");
    }
    // The function around a sample takes four columns. Without the last two options, `rustfmt`
    // would silently keep a line that it cannot shorten.
    let options = "max_width=104,fn_call_width=60,chain_width=60,array_width=60,\
        struct_lit_width=18,single_line_if_else_max_width=50,single_line_let_else_max_width=50,\
        attr_fn_like_width=70,error_on_line_overflow=true,error_on_unformatted=true";
    let rustfmt = Command::new("rustfmt")
        .args(["--edition", "2024", "--config", options])
        .args(&files)
        .output()
        .expect("this test needs rustfmt: run `rustup component add rustfmt`");
    let errors = String::from_utf8_lossy(&rustfmt.stderr);

    let mut problems = Vec::new();
    for (sample, file) in samples.iter().zip(&files) {
        let formatted = visible(&fs::read_to_string(file).expect("the file"));
        if errors.contains(&*file.to_string_lossy()) {
            problems.push(format!("{}: rustfmt rejects {file:?}", sample.place));
        } else if formatted != visible(&sample.as_program()) {
            problems.push(format!("{}: write this as\n{formatted}", sample.place));
        }
    }
    assert!(problems.is_empty(), "{}\n{errors}", problems.join("\n\n"));
    assert!(rustfmt.status.success(), "{errors}");
}

/// Returns the lines of `file` that follow `part`. The file may indent the whole part further.
fn after<'a>(part: &[String], file: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let start = file.windows(part.len()).position(|lines| {
        let extra = indentation(lines[0]).saturating_sub(indentation(&part[0]));
        let is_equal = |(line, shown): (&&str, &String)| match shown.as_str() {
            "" => line.is_empty(),
            _ => *line == " ".repeat(extra) + shown,
        };
        lines.iter().zip(part).all(is_equal)
    })?;
    Some(&file[start + part.len()..])
}

#[test]
fn each_excerpt_equals_its_file() {
    let mut excerpts = 0;
    for sample in samples(&workspace()) {
        let place = &sample.place;
        let Some(source) = sample.source() else {
            // The workspace does not depend on Loco, so this one sample is only formatted.
            let is_for_loco = sample.lines.iter().any(|line| line.contains("loco_rs::"));
            assert!(
                is_for_loco || !sample.tags.contains("ignore"),
                "{place}: nothing compiles this sample. Make it a doctest or an excerpt"
            );
            continue;
        };
        let file = fs::read_to_string(workspace().join(source))
            .unwrap_or_else(|error| panic!("{place}: {source}: {error}"));
        let file: Vec<_> = file.lines().collect();
        let mut rest = file.as_slice();
        let parts = sample.lines[1..].split(|line| matches!(line.trim(), "// ..." | "-- ..."));
        for part in parts.filter(|part| !part.is_empty()) {
            rest = after(part, rest).unwrap_or_else(|| {
                panic!("{place}: {source} does not have\n{}", part.join("\n"));
            });
        }
        excerpts += 1;
    }
    assert!(excerpts > 10, "only {excerpts} excerpts found");
}
