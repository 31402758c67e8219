//! The metrics flags of `run` and `hold`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct MetricsArgs {
    /// Serve Prometheus metrics at http://ADDRESS/metrics while running. ADDRESS defaults to localhost. A
    /// port that is in use causes only a warning
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = listen)]
    pub(crate) metrics_listen: Option<SocketAddr>,

    /// Write the lock's metrics to this file on start and on exit, for the node exporter's textfile
    /// collector, which reads *.prom. Those of other locks stay in it
    #[arg(long, value_name = "FILE", value_parser = file)]
    pub(crate) metrics_file: Option<PathBuf>,
}

fn listen(text: &str) -> Result<SocketAddr, String> {
    crate::http::address(text)
        .filter(|address| address.port() != 0)
        .ok_or_else(|| "expected [ADDRESS:]PORT, such as 9464, 0.0.0.0:9464 or [::1]:9464".to_owned())
}

fn file(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    // Paths such as `dir/` or `..` name no file to replace.
    if path.file_name().is_none() || text.ends_with('/') {
        return Err("expected a file path".into());
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_port_means_localhost_and_file_must_have_a_name() {
        assert_eq!(listen("9464"), Ok(([127, 0, 0, 1], 9464).into()));
        assert_eq!(listen("0.0.0.0:80"), Ok(([0, 0, 0, 0], 80).into()));
        assert!(listen("[::1]:9464").is_ok());
        for bad in ["", "0", "127.0.0.1", "localhost:9464", "70000", ":9464", "127.0.0.1:0"] {
            assert!(listen(bad).is_err(), "{bad}");
        }
        assert!(file("a.prom").is_ok() && file("/x/a.prom").is_ok());
        assert!(file("").is_err() && file("x/").is_err() && file("..").is_err());
    }
}
