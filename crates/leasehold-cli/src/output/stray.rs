//! Warns about lock names that probably contain a character by accident.

use leasehold::store::Name;

use super::{log, text};

/// The warning for those of `names` that begin or end with whitespace or a control character, as a name from
/// a file with Windows line endings does. Trimming them would select different locks than other programs use.
pub(crate) fn warning(names: &[Name]) -> Option<String> {
    const SHOWN: usize = 3;
    let is_stray = |c: char| c.is_whitespace() || c.is_control() || c == '\u{feff}';
    let suspects = names.iter().filter(|name| {
        let text = String::from_utf8_lossy(name.as_bytes());
        text.starts_with(is_stray) || text.ends_with(is_stray)
    });
    let list = text::list(suspects.map(|name| format!("\"{name}\"")), SHOWN);
    (!list.is_empty()).then(|| {
        format!(
            "warning: a name that begins or ends with whitespace or a control character is a different lock \
             than the name without it: {list}"
        )
    })
}

/// Writes the [`warning`], if there is one, to standard error.
pub(crate) fn warn(names: &[Name]) {
    if let Some(warning) = warning(names) {
        log(&warning);
    }
}
