//! A short-lived certificate authority and a server certificate, generated with `openssl`.

use std::path::Path;
use std::process::Command;

use crate::network;

/// Writes `ca.crt`, `server.crt` and `server.key` for 127.0.0.1 and localhost into `folder`. In a test's
/// network, they are also valid for every address, and for each name directly below its domain.
pub fn make_certificates(folder: &Path) {
    let mut names = vec!["IP:127.0.0.1,DNS:localhost".to_owned()];
    if network::is_inside() {
        names.push(format!("DNS:*.{}", network::DOMAIN));
        names.extend(network::addresses().map(|ip| format!("IP:{ip}")));
    }
    let extensions = format!(
        "subjectAltName={}\nbasicConstraints=CA:FALSE\nextendedKeyUsage=serverAuth,clientAuth\n",
        names.join(",")
    );
    std::fs::write(folder.join("extensions"), extensions).expect("the temporary directory is writable");
    let new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
    let authority =
        ["req", "-x509", "-days", "2", "-subj", "/CN=test authority", "-keyout", "ca.key", "-out", "ca.crt"];
    openssl(folder, &[&authority[..], &new_key].concat());
    let request = ["req", "-subj", "/CN=localhost", "-keyout", "server.key", "-out", "server.csr"];
    openssl(folder, &[&request[..], &new_key].concat());
    let sign = ["x509", "-req", "-in", "server.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial"];
    openssl(folder, &[&sign[..], &["-days", "2", "-extfile", "extensions", "-out", "server.crt"]].concat());
}

fn openssl(folder: &Path, args: &[&str]) {
    let output = Command::new("openssl").args(args).current_dir(folder).output();
    let output = output.unwrap_or_else(|error| panic!("openssl: {error}: apt-get install -y openssl"));
    assert!(output.status.success(), "openssl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}
