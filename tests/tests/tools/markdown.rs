//! The Markdown files read well on GitHub, and the guide also in rustdoc.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use idempotent_tests::example::workspace;

const GUIDE: &str = "idempotent-runtime/src/guide";

/// A Markdown file, split into its text and the lines of its Rust examples.
struct Page {
    path: PathBuf,
    text: String,
    headings: Vec<String>,
    rust: Vec<String>,
}

impl Page {
    fn read(path: &Path) -> Self {
        let (mut text, mut headings, mut rust) = (String::new(), Vec::new(), Vec::new());
        let mut language = None;
        let content = fs::read_to_string(path).expect("a file");
        for line in content.lines() {
            match (language, line.trim().strip_prefix("```")) {
                (None, Some(tag)) => language = Some(tag),
                (Some(_), Some(_)) => language = None,
                (Some(tag), None) if tag.is_empty() || tag.starts_with("rust") => {
                    rust.push(line.trim().to_owned());
                }
                (Some(_), None) => {}
                (None, None) => {
                    if line.starts_with('#') {
                        headings.push(line.trim_start_matches(['#', ' ']).to_owned());
                    }
                    text.extend([line, "\n"]);
                }
            }
        }
        // Inline code stays, because it can be the label of a link. Its brackets are no links.
        let pieces = text
            .split('`')
            .enumerate()
            .map(|(index, piece)| match index % 2 {
                0 => piece.to_owned(),
                _ => piece.replace(['[', ']'], ""),
            });
        let text = pieces.collect::<Vec<_>>().join("`");
        Self {
            path: path.to_owned(),
            text,
            headings,
            rust,
        }
    }

    /// The target of each `[label]: target`, by its label in lower case.
    fn definitions(&self) -> BTreeMap<String, &str> {
        let lines = self.text.lines();
        let pairs = lines.filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
        pairs
            .map(|(label, target)| (label.to_lowercase(), target))
            .collect()
    }

    /// The label of each `[label]` and `[text][label]`.
    fn labels(&self) -> impl Iterator<Item = String> {
        let brackets = self
            .text
            .split('[')
            .skip(1)
            .filter_map(|rest| rest.split_once(']'));
        // In `[text][label]`, nothing follows the first pair before the next `[`.
        let labels = brackets.filter(|(_, after)| !after.is_empty() && !after.starts_with('('));
        let labels = labels.map(|(label, _)| label.to_lowercase());
        // `[ ]` and `[x]` are the boxes of a checklist.
        labels.filter(|label| label.len() > 1)
    }

    /// The targets of `[text](target)` and `src="target"`.
    fn inline_targets(&self) -> impl Iterator<Item = &str> {
        [("](", ')'), ("src=\"", '"')]
            .into_iter()
            .flat_map(|(start, end)| {
                let links = self.text.split(start).skip(1);
                links.filter_map(move |rest| rest.split(end).next())
            })
    }

    fn has_anchor(&self, anchor: &str) -> bool {
        self.headings.iter().any(|heading| {
            let mut id = heading.to_lowercase().replace(' ', "-");
            id.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
            id == anchor
        })
    }

    fn resolves(&self, target: &str) -> bool {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let path = if file.is_empty() {
            self.path.clone()
        } else {
            self.path.with_file_name(file)
        };
        path.exists() && (anchor.is_empty() || Self::read(&path).has_anchor(anchor))
    }
}

/// The pages in this folder and below it. Those of the macros' `src` are only for rustdoc.
fn pages(folder: &Path) -> Vec<Page> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let skipped = ["target", ".git", "idempotent-macros/src"];
        if path.is_dir() && !skipped.iter().any(|name| path.ends_with(name)) {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|it| it == "md") {
            found.push(Page::read(&path));
        }
    }
    found
}

fn is_relative(target: &str) -> bool {
    !target.contains("://")
}

#[test]
fn each_relative_link_leads_to_a_file_and_its_heading() {
    let pages = pages(&workspace());
    assert!(pages.len() > 25, "only {} pages found", pages.len());
    let mut broken = Vec::new();
    for page in &pages {
        let definitions = page.definitions();
        let targets = page.inline_targets().chain(definitions.values().copied());
        let dead = targets.filter(|target| is_relative(target) && !page.resolves(target));
        let undefined = page
            .labels()
            .filter(|label| !definitions.contains_key(label));
        let links = dead.map(str::to_owned).chain(undefined);
        broken.extend(links.map(|link| format!("{}: {link}", page.path.display())));
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn each_test_that_the_comparison_names_is_in_its_file() {
    let page = Page::read(&workspace().join("MMCA_COMMON.md"));
    let mut tests = 0;
    for link in page.text.split("[`") {
        let Some((name, rest)) = link.split_once("`](tests/tests/") else {
            continue;
        };
        let (file, _) = rest.split_once(')').expect("the end of the link");
        let code = fs::read_to_string(workspace().join("tests/tests").join(file)).expect("a file");
        assert!(code.contains(&format!("fn {name}")), "{file}: {name}");
        tests += 1;
    }
    assert!(tests > 10, "only {tests} tests found");
}

#[test]
fn no_example_has_lines_that_only_rustdoc_hides() {
    for page in pages(&workspace()) {
        let hidden = page
            .rust
            .iter()
            .find(|line| *line == "#" || line.starts_with("# "));
        assert_eq!(hidden, None, "{}", page.path.display());
    }
}

#[test]
fn each_link_of_the_guide_leads_to_the_same_page_in_rustdoc() {
    let guide = workspace().join(GUIDE);
    let rustdoc = Page::read(&guide.join("rustdoc_links.txt"));
    let rustdoc = rustdoc.definitions();
    for page in pages(&guide) {
        let name = page.path.display();
        let mut inline = page.inline_targets();
        let to_file = inline.find(|target| is_relative(target) && !target.starts_with('#'));
        assert_eq!(to_file, None, "{name}: write this link with a label");

        for (label, target) in page.definitions() {
            let in_rustdoc = rustdoc.get(&label).copied();
            if !target.contains('/') {
                let module = format!("crate::guide::{}", target.replace(".md", ""));
                assert_eq!(in_rustdoc, Some(&*module), "{name}: [{label}]");
            } else if is_relative(target) {
                assert!(
                    in_rustdoc.is_some(),
                    "{name}: add [{label}] to rustdoc_links.txt"
                );
            }
        }
    }
}

/// The Rust files and the expected compile errors in this folder and below it.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let extension = path.extension().unwrap_or_default();
        if path.is_dir() && !path.ends_with("target") {
            found.extend(sources(&path));
        } else if extension == "rs" || extension == "stderr" {
            found.push(path);
        }
    }
    found
}

/// Rustdoc checks neither the anchor of a link, nor a page that an error or a log line names.
#[test]
fn each_page_and_heading_that_the_source_names_exists() {
    let index = Page::read(&workspace().join(GUIDE).join("README.md"));
    let folders = ["idempotent-macros", "idempotent-runtime", "ui-tests"];
    let files = folders.map(|folder| sources(&workspace().join(folder)));
    let (mut names, mut broken) = (0, Vec::new());
    for file in files.concat() {
        let code = fs::read_to_string(&file).expect("a file");
        for rest in code.split("guide::").skip(1) {
            let is_end = |letter: char| !letter.is_alphanumeric() && !"_-#".contains(letter);
            let name = rest.split(is_end).next().unwrap_or_default();
            let (page, anchor) = name.split_once('#').unwrap_or((name, ""));
            if !index.resolves(&format!("{page}.md#{anchor}")) {
                broken.push(format!("{}: {name}", file.display()));
            }
            names += 1;
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(names > 100, "only {names} names found");
}

#[test]
fn each_link_of_the_attribute_leads_to_the_same_page_from_its_re_export() {
    const DOCS: &str = "https://docs.rs/idempotent-runtime/latest/idempotent_runtime/guide/";
    let attribute = Page::read(&workspace().join("idempotent-macros/src/idempotent.md"));
    let re_export = include_str!("../../../idempotent-runtime/src/lib.rs");
    let mut links = 0;
    for (label, target) in attribute.definitions() {
        let Some(page) = target.strip_prefix(DOCS) else {
            continue;
        };
        let page = page.replace("/index.html", "");
        let definition = format!("/// [{label}]: guide::{page}\n");
        assert!(re_export.contains(&definition), "add {definition}");
        links += 1;
    }
    assert!(links > 5, "only {links} links found");
}

#[test]
fn the_index_links_each_page_of_the_guide() {
    let guide = workspace().join(GUIDE);
    let index = Page::read(&guide.join("README.md"));
    let linked = index.definitions();
    for page in pages(&guide) {
        let is_linked = linked
            .values()
            .any(|target| guide.join(target) == page.path);
        assert!(
            is_linked || page.path == index.path,
            "{}",
            page.path.display()
        );
    }
}
