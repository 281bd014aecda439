//! Selects the variants and groups of a part by their names on the command line.

use super::args::is_selected;

/// Returns the choices that the command line names, or all if it names none of them.
pub(crate) fn selected<T: Copy>(choices: &[T], name: impl Fn(T) -> &'static str) -> Vec<T> {
    let mut named = choices.to_vec();
    named.retain(|&choice| is_selected(name(choice)));
    if named.is_empty() {
        choices.to_vec()
    } else {
        named
    }
}
