//! `leasehold config show` and `path`.

use leasehold::{Connector, Result};
use serde_json::{Value, json};

use super::{Origin, SETTINGS, STORE, Setting, Settings, Sources, ValueKind};
use crate::view::{self, DIM, escaped, styled};

pub(crate) fn show(settings: &Settings, json: bool) -> Result<String> {
    let rows = SETTINGS.iter().map(|setting| row(settings, setting)).collect::<Result<Vec<_>>>()?;
    if json {
        return Ok(view::json_lines(rows.into_iter().map(object)));
    }
    let cells = rows.into_iter().map(|(setting, values, origin)| {
        let shown = match &values[..] {
            [] => styled(DIM, "-"),
            values => values.iter().map(|value| escaped(value)).collect::<Vec<_>>().join(", "),
        };
        let origin = match origin {
            Origin::BuiltIn => styled(DIM, origin),
            _ => origin.to_string(),
        };
        vec![setting.key.to_owned(), shown, origin]
    });
    Ok(view::table(&["SETTING", "VALUE", "FROM"], &cells.collect::<Vec<_>>()))
}

type Row = (&'static Setting, Vec<String>, Origin);

fn row(settings: &Settings, setting: &'static Setting) -> Result<Row> {
    let built_in = || Some(setting.built_in.to_owned()).filter(|text| !text.is_empty()).into_iter().collect();
    let (mut values, origin) =
        match settings.get(setting).or(settings.flags.iter().find(|flag| flag.setting.key == setting.key)) {
            Some(found) => (found.values.clone(), found.origin.clone()),
            None => (built_in(), Origin::BuiltIn),
        };
    if setting.key == STORE.key {
        // Strips the password.
        values = vec![Connector::new(values.concat()).location()?.to_string()];
    }
    Ok((setting, values, origin))
}

fn object((setting, values, origin): Row) -> Value {
    let value = match (setting.kind, &values[..]) {
        (ValueKind::Pairs, values) => values.iter().filter_map(|pair| pair.split_once('=')).collect(),
        (_, []) => Value::Null,
        (ValueKind::Number, [number, ..]) => number.parse::<u8>().ok().into(),
        (ValueKind::Text, [text, ..]) => text.as_str().into(),
    };
    let (from, file, line) = match &origin {
        Origin::CommandLine => ("command-line", None, None),
        Origin::Variable(_) => ("environment", None, None),
        Origin::File(path, line) => ("file", Some(path.to_string_lossy().into_owned()), Some(*line)),
        Origin::BuiltIn => ("default", None, None),
    };
    json!({
        "setting": setting.key,
        "value": value,
        "from": from,
        "variable": setting.variable,
        "file": file,
        "line": line,
    })
}

/// Lists the configuration files and whether they exist.
pub(crate) fn path(sources: &Sources, json: bool) -> String {
    let files = sources.files.iter().map(|path| (path.to_string_lossy().into_owned(), path.exists()));
    if json {
        return view::json_lines(files.map(|(path, exists)| json!({ "path": path, "exists": exists })));
    }
    let lines = files.map(|(path, exists)| {
        let note = if exists { String::new() } else { styled(DIM, "  (not found)") };
        format!("{}{note}\n", escaped(&path))
    });
    lines.collect::<Vec<_>>().concat()
}
