//! Chooses the addresses that the user has left open.
//!
//! Invariant: a default address is beyond loopback only in Corelog's container image, and only with `--insecure`.

use corelog_broker::security::listener::{ListenerConfig, Protocol};

use super::validation::resolve;
use super::{DEFAULT_HTTP, DEFAULT_LISTEN, HttpAddress, Serve};

impl Serve {
    /// Returns true with both `--dev` and `--insecure`. `--insecure` alone may be meant for a single port.
    pub(super) fn is_open_for_development(&self) -> bool {
        self.dev && self.insecure
    }

    /// Checks that no address is a URL with a login, which would reach DNS, the log or the clients as a host name.
    pub(super) fn check_addresses_have_no_login(&self) -> Result<(), String> {
        let addresses = [
            ("listen", &self.listen[..]),
            ("advertise", &self.advertise[..]),
            ("http", self.http.as_slice()),
            ("schema-registry", self.schema_registry.as_slice()),
            ("cluster-listen", self.cluster_listen.as_slice()),
            ("cluster-advertise", self.cluster_advertise.as_slice()),
            ("controller-listen", self.controller_listen.as_slice()),
        ];
        match addresses.into_iter().find(|(_, values)| values.iter().any(|value| value.contains('@'))) {
            Some((flag, _)) => Err(format!("--{flag} has an @; expected HOST:PORT, without a user or a password.")),
            None => Ok(()),
        }
    }

    /// Adds the default listener if there is none. A single node in a container gets the default of Apache Kafka's
    /// image if it is open for development, or if `--insecure` is its only network setting.
    pub(super) fn apply_default_listener(&mut self) {
        if !self.listen.is_empty() {
            return;
        }
        let has_addresses = !self.advertise.is_empty() || self.http.as_ref().is_some_and(|it| it != "off");
        let has_consent = self.is_open_for_development() || self.insecure && !has_addresses;
        if self.container.is_some() && has_consent && !self.is_in_cluster() {
            self.listen.push(":9092".to_owned());
            if self.advertise.is_empty() {
                self.advertise.push("localhost:9092".to_owned());
            }
        } else {
            self.listen.push(DEFAULT_LISTEN.to_owned());
        }
    }

    /// Returns the address of the HTTP port, unless the port is off. In a container that is open for development, the
    /// default is every address, provided that a client listener admits everyone there too.
    pub(super) fn http_address(&self, listeners: &[ListenerConfig]) -> Result<Option<HttpAddress>, String> {
        let mut address = match self.http.as_deref() {
            Some("off") => return Ok(None),
            Some(given) => return Ok(Some(HttpAddress { address: resolve(given)?, is_default: false })),
            None => resolve(DEFAULT_HTTP)?,
        };
        let admits_everyone =
            |it: &ListenerConfig| it.protocol == Protocol::Plaintext && it.address.ip().is_unspecified();
        if self.container.is_some() && self.is_open_for_development() && listeners.iter().any(admits_everyone) {
            address.set_ip(std::net::Ipv4Addr::UNSPECIFIED.into());
        }
        Ok(Some(HttpAddress { address, is_default: true }))
    }

    /// Logs the ports of a broker that a container cannot publish. A client would see only a closed connection.
    pub(super) fn log_unreachable_ports(&self, listeners: &[ListenerConfig], http: Option<HttpAddress>) {
        if self.container.is_none() || !self.is_starting {
            return;
        }
        if listeners.iter().all(|it| it.address.ip().is_loopback()) {
            tracing::warn!(
                "clients outside this container cannot connect, because every listener is on loopback; set --listen \
                 and --advertise, or for development --dev and --insecure"
            );
        } else if http.is_some_and(|it| it.is_default && it.address.ip().is_loopback()) {
            tracing::info!(
                "the console, the schema registry and the metrics are reachable only inside this container; set --http \
                 and --console, or for development --dev and --insecure"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::Cli;
    use crate::config::{ConsoleMode, Settings};

    fn read(flags: &str) -> Settings {
        let cli = Cli::try_parse_from(std::iter::once("corelog").chain(flags.split_whitespace())).unwrap();
        cli.serve.with_environment([]).unwrap().settings(None).unwrap()
    }

    fn in_container(flags: &str) -> Settings {
        read(&format!("--kafka-image /no/such/root {flags}"))
    }

    /// Returns whether the Kafka port and the HTTP port are beyond loopback, and whether the console is open there.
    fn exposure(settings: &Settings) -> [bool; 3] {
        [
            !settings.listeners[0].address.ip().is_loopback(),
            settings.http.is_some_and(|it| !it.address.ip().is_loopback()),
            settings.console.is_explicit && settings.console.mode != ConsoleMode::Off,
        ]
    }

    #[test]
    fn only_an_insecure_development_container_opens_every_port() {
        for (flags, expected) in [
            ("", [false, false, false]),
            ("--dev", [false, false, false]),
            ("--insecure", [true, false, false]),
            ("--insecure --http 0.0.0.0:9644", [false, true, false]),
            ("--dev --insecure", [true, true, true]),
            ("--dev --insecure --http 0.0.0.0:8080", [true, true, true]),
            ("--dev --insecure --http 127.0.0.1:9644", [true, false, true]),
            ("--dev --insecure --http off", [true, false, true]),
            ("--dev --insecure --console off", [true, true, false]),
            ("--dev --insecure --listen 127.0.0.1:9092", [false, false, true]),
            ("--dev --insecure --listen SASL_PLAINTEXT://0.0.0.0:9092 --advertise a:1", [true, false, true]),
        ] {
            assert_eq!(exposure(&in_container(flags)), expected, "{flags}");
        }
        assert_eq!(exposure(&read("--dev --insecure")), [false, false, true]);
        assert_eq!(exposure(&read("--dev --insecure --listen 0.0.0.0:9092 --advertise a:1")), [true, false, true]);
    }

    #[test]
    fn a_development_container_can_be_published_on_another_port() {
        let settings = in_container("--dev --insecure --advertise localhost:19092");
        assert_eq!(exposure(&settings), [true; 3]);
        assert_eq!(settings.listeners[0].address.port(), 9092);
        assert_eq!(settings.listeners[0].advertised.port, 19092);
    }
}
