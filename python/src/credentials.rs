//! A Python function as the source of credentials.

use std::sync::Arc;

use leasehold::{Connector, Credentials};
use pyo3::prelude::*;
use tokio::sync::mpsc;

use crate::errands::Errand;

pub(crate) fn with_callback(connector: Connector, callback: Py<PyAny>) -> Connector {
    let callback = Arc::new(callback);
    connector.credentials(move |location| {
        let (callback, (sender, mut answers)) = (callback.clone(), mpsc::channel(1));
        Errand("log_in", Box::new(move |py| (&*callback, location, Login(sender)).into_pyobject(py))).post();
        async move { answers.recv().await.unwrap_or_else(|| Err("the interpreter could not call it".into())) }
    })
}

/// A login that waits for its credentials, unless it has timed out.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct Login(mpsc::Sender<Result<Credentials, String>>);

#[pymethods]
impl Login {
    fn answer(&self, answer: &Bound<'_, PyAny>) {
        let pair =
            || answer.extract::<(String, String)>().map(|(user, secret)| Credentials::new(user, secret));
        let credentials = answer.extract::<String>().map(Credentials::token).or_else(|_| pair());
        // Without the value, which is a secret.
        let wrong = "it must return a str, or a tuple of the user and the password";
        let _ = self.0.try_send(credentials.map_err(|_| wrong.into()));
    }

    fn fail(&self, why: String) {
        let _ = self.0.try_send(Err(why));
    }
}
