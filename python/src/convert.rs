//! Arguments from Python, and errors to it.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::time::Duration;

use leasehold::store::Name;
use leasehold::{Error, ErrorKind};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyInt, PyString};

/// Like `import`, but a loaded module is found without `__import__`, which gevent replaces with Python code.
pub(crate) fn module<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    static LOADED: OnceLock<Py<PyAny>> = OnceLock::new();
    if let Some(found) = LOADED.get().and_then(|all| all.bind(py).get_item(name).ok()) {
        return Ok(found);
    }
    let _ = LOADED.set(py.import("sys")?.getattr("modules")?.unbind());
    Ok(py.import(name)?.into_any())
}

/// An exception of the class `name` in `pyleasehold._errors`.
pub(crate) fn exception(py: Python<'_>, name: &str, message: String) -> PyErr {
    let made = module(py, "pyleasehold._errors").and_then(|errors| errors.call_method1(name, (message,)));
    made.map_or_else(|failure| failure, PyErr::from_value)
}

pub(crate) fn raised(py: Python<'_>, error: &Error) -> PyErr {
    let class = match error.kind() {
        ErrorKind::Unavailable => "Unavailable",
        ErrorKind::Unknown => "OutcomeUnknown",
        ErrorKind::Rejected => "Rejected",
        ErrorKind::Invalid => "InvalidArgument",
        ErrorKind::Unsupported => "Unsupported",
        ErrorKind::Lost => "LockLost",
        ErrorKind::Busy => "Busy",
        ErrorKind::QueueFull => "QueueFull",
        ErrorKind::Deadlock => "Deadlock",
        ErrorKind::Paused => "Paused",
        _ => "LeaseholdError",
    };
    let raised = match error.advice() {
        // Python's hooks for a fork do what the library advises.
        Some(advice) if advice.contains("suspend_for_fork") => {
            let ours = "the fork skipped Python's hooks: start uWSGI with --lazy-apps, or take no lock before the fork";
            exception(py, class, error.clone().advise(ours).to_string())
        }
        _ => exception(py, class, error.to_string()),
    };
    if let Some(left) = error.grace_left()
        && let Err(failure) = raised.value(py).setattr("grace_left", left.as_secs_f64())
    {
        return failure;
    }
    raised
}

pub(crate) fn invalid(py: Python<'_>, message: String) -> PyErr {
    exception(py, "InvalidArgument", message)
}

/// Names the type only, because the value may be a URL with a password.
fn wrong_type(value: &Bound<'_, PyAny>, what: &str, expected: &str) -> PyErr {
    match value.get_type().name() {
        Ok(found) => PyTypeError::new_err(format!("{what} must be {expected}, not {found}")),
        Err(failure) => failure,
    }
}

pub(crate) fn text<'a>(value: &'a Bound<'_, PyAny>, what: &str) -> PyResult<&'a str> {
    value.cast::<PyString>().map_err(|_| wrong_type(value, what, "a str"))?.to_str()
}

pub(crate) fn name(value: &Bound<'_, PyAny>) -> PyResult<Name> {
    let bytes = match (value.cast::<PyString>(), value.cast::<PyBytes>()) {
        (Ok(text), _) => text.to_str()?.as_bytes(),
        (_, Ok(bytes)) => bytes.as_bytes(),
        _ => return Err(wrong_type(value, "name", "a str or bytes")),
    };
    Name::new(bytes).map_err(|bad| invalid(value.py(), bad.to_string()))
}

/// A whole number in `range`.
pub(crate) fn count(value: &Bound<'_, PyAny>, what: &str, range: RangeInclusive<u32>) -> PyResult<u32> {
    if !value.is_instance_of::<PyInt>() || value.is_instance_of::<PyBool>() {
        return Err(wrong_type(value, what, "an int"));
    }
    let number = value.extract::<u32>().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| {
        invalid(value.py(), format!("{what} must be from {} to {}", range.start(), range.end()))
    })
}

/// Seconds or a `timedelta`. Infinity becomes [`Duration::MAX`].
pub(crate) fn duration(value: &Bound<'_, PyAny>, what: &str) -> PyResult<Duration> {
    let py = value.py();
    let wrong = || wrong_type(value, what, "a number of seconds or a timedelta");
    let seconds = match value.extract::<f64>() {
        Ok(_) if value.is_instance_of::<PyBool>() => return Err(wrong()),
        Ok(seconds) => seconds,
        Err(_) if value.is_instance_of::<PyInt>() => {
            return Err(invalid(py, format!("{what} is out of range")));
        }
        Err(_) if value.is_instance(&module(py, "datetime")?.getattr("timedelta")?)? => {
            value.call_method0("total_seconds")?.extract()?
        }
        Err(_) => return Err(wrong()),
    };
    if seconds.is_nan() || seconds < 0.0 {
        return Err(invalid(py, format!("{what} must be zero or more seconds, not {seconds}")));
    }
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

/// Like [`duration`], or text as for the command's `--once-per`.
pub(crate) fn period(value: &Bound<'_, PyAny>) -> PyResult<Duration> {
    let Ok(text) = value.cast::<PyString>() else { return duration(value, "per") };
    let text = text.to_str()?;
    leasehold::internal::parse_duration(text).ok().or(leasehold::once::named_period(text)).ok_or_else(|| {
        invalid(value.py(), format!("per must be a period such as '15min', '1day' or '1month', not {text:?}"))
    })
}

/// The name of a time zone: text, `datetime.UTC`, or a zone of `zoneinfo` or pytz.
pub(crate) fn zone(value: &Bound<'_, PyAny>) -> PyResult<String> {
    let name = value.getattr_opt("key")?.or(value.getattr_opt("zone")?).unwrap_or_else(|| value.clone());
    if let Ok(name) = name.cast::<PyString>() {
        return Ok(name.to_str()?.into());
    }
    if value.eq(module(value.py(), "datetime")?.getattr("UTC")?)? {
        return Ok("UTC".into());
    }
    Err(wrong_type(value, "time_zone", "a str such as 'Europe/Berlin', or a zone with such a name"))
}
