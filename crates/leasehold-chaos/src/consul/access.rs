//! ACL tokens, and the node that they need.

use super::ConsulAgent;
use super::agent::text_field;

impl ConsulAgent {
    /// Registers the node of the durable sessions, as the first client would with two further requests.
    pub fn register_session_node(&self) {
        self.ask("PUT", "/v1/catalog/register", r#"{"Node": "leasehold-sessions", "SkipNodeUpdate": true}"#);
    }

    /// Creates an ACL token with rules such as `key_prefix "app/" { policy = "write" }`.
    #[track_caller]
    ///
    /// Like an operator, this also registers the node of the durable sessions, which few tokens may do.
    pub fn token(&self, name: &str, rules: &str) -> String {
        self.register_session_node();
        self.bare_token(name, rules)
    }

    /// Like [`token`](Self::token), but registers no node.
    pub fn bare_token(&self, name: &str, rules: &str) -> String {
        let rules = rules.replace('"', "\\\"");
        self.ask("PUT", "/v1/acl/policy", &format!("{{\"Name\": \"{name}\", \"Rules\": \"{rules}\"}}"));
        let token =
            self.ask("PUT", "/v1/acl/token", &format!("{{\"Policies\": [{{\"Name\": \"{name}\"}}]}}"));
        text_field(&token, "SecretID").unwrap_or_else(|| panic!("no token in {token}"))
    }
}
