//! Where HTTP is served if `http.listen` is not set.

use super::Config;

const PORT: &str = ":8082";

impl Config {
    /// Whether HTTP is served if `http.listen` is not set.
    pub fn serves_http_by_default(&self) -> bool {
        !self.is_guarded() || self.http_beside_listener().is_some()
    }

    /// The default of `http.listen` under `http.bind=listener`. `None` if that would open a port without authentication
    /// on a secured broker, or take the port of another protocol.
    pub(super) fn http_beside_listener(&self) -> Option<String> {
        let listener = self.listeners.get(self.listener_for("http.listener.name"))?;
        let authenticates = listener.security.authenticates();
        let is_taken = ["amqp.listen", "mqtt.listen", "schema.registry.listen"]
            .iter()
            .any(|name| self.values[name].0.ends_with(PORT));
        if self.values["http.bind"].0 != "listener" || is_taken || self.is_guarded() && !authenticates {
            return None;
        }
        let host = listener.bound_host();
        Some(if host.contains(':') { format!("[{host}]{PORT}") } else { format!("{host}{PORT}") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served_at(more: &[(&str, &str)]) -> Option<String> {
        let image = [("http.bind", "listener"), ("listeners", "PLAINTEXT://0.0.0.0:9092")];
        let config = Config::with(&[&image[..], more].concat()).unwrap();
        config.serves_http_by_default().then(|| config.values["http.listen"].0.clone())
    }

    #[test]
    fn http_follows_the_listener_unless_it_is_set() {
        for (setting, address) in [
            (("http.bind", "listener"), "0.0.0.0:8082"),
            (("http.bind", "loopback"), "127.0.0.1:8082"),
            (("listeners", "PLAINTEXT://[::1]:9092"), "[::1]:8082"),
            (("http.listen", "127.0.0.1:80"), "127.0.0.1:80"),
            (("http.listen", ""), ""),
        ] {
            assert_eq!(served_at(&[setting]).as_deref(), Some(address), "{setting:?}");
        }
    }

    #[test]
    fn a_secured_broker_serves_http_only_with_authentication() {
        let sasl = ("listeners", "PLAINTEXT://127.0.0.1:9091,SASL_PLAINTEXT://0.0.0.0:9092");
        assert_eq!(served_at(&[sasl]).as_deref(), Some("0.0.0.0:8082"));
        assert_eq!(served_at(&[sasl, ("http.bind", "loopback")]), None);
        assert_eq!(served_at(&[sasl, ("http.listener.name", "PLAINTEXT")]), None);
        assert_eq!(served_at(&[sasl, ("schema.registry.listen", "0.0.0.0:8082")]), None);
        assert_eq!(served_at(&[("authorizer.class.name", "StandardAuthorizer")]), None);
    }
}
