//! The command line of a benchmark that has several parts.

/// True if the command line names this part, or no part.
pub(crate) fn is_selected(part: &str) -> bool {
    let mut named = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with("--"))
        .peekable();
    named.peek().is_none() || named.any(|name| name == part)
}
