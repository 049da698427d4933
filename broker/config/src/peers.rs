//! The `peer.*` and `cluster.id` settings.

use super::{ConfigError, Values, error::invalid, listeners::is_loopback};

/// Addresses for communication between the nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peers {
    /// The address to bind for peer connections.
    pub listen: String,
    /// The address advertised to peers. Port 0 means the port that was actually bound.
    pub advertise: String,
    /// The addresses of the metadata quorum's initial voters.
    pub seeds: Vec<String>,
}

impl Peers {
    pub(super) fn is_loopback(&self) -> bool {
        self.listen.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host))
    }
}

pub fn check_cluster_id(id: &str) -> Result<(), &'static str> {
    let is_valid =
        id.len() <= 255 && id.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    is_valid.then_some(()).ok_or("expected up to 255 letters, digits, '.', '_' and '-'")
}

/// Parses the `peer.*` settings. Returns `None` if `peer.listen` is not set.
pub(super) fn peers(values: &Values, errors: &mut Vec<ConfigError>) -> Option<Peers> {
    let text = |name: &str| values[name].0.clone();
    let id = text("cluster.id");
    if let Err(reason) = check_cluster_id(&id) {
        errors.push(invalid(values, "cluster.id", &id, reason.to_owned()));
    }
    let (listen, seeds) = (text("peer.listen"), text("peer.seeds"));
    let seeds: Vec<String> =
        seeds.split(',').map(str::trim).filter(|seed| !seed.is_empty()).map(str::to_owned).collect();
    if listen.is_empty() {
        for name in ["peer.seeds", "peer.advertise"].into_iter().filter(|name| !text(name).is_empty()) {
            let reason =
                "requires peer.listen (--peer-listen), the address that other nodes connect to".to_owned();
            errors.push(invalid(values, name, &text(name), reason));
        }
        return None;
    }
    let advertise = if text("peer.advertise").is_empty() { listen.clone() } else { text("peer.advertise") };
    let addresses = [("peer.listen", &listen), ("peer.advertise", &advertise)];
    let seed_addresses = seeds.iter().map(|seed| ("peer.seeds", seed));
    for (name, address) in addresses.into_iter().chain(seed_addresses) {
        let reason = match address.rsplit_once(':') {
            Some((_, port)) if port.parse::<u16>().is_err() => "expected HOST:PORT",
            Some((host, _)) if name != "peer.listen" && ["", "0.0.0.0", "[::]", "::"].contains(&host) => {
                "peers cannot connect to a wildcard address: set this node's address with --peer-advertise HOST:PORT"
            }
            Some(_) => continue,
            None => "expected HOST:PORT",
        };
        errors.push(invalid(values, name, address, reason.to_owned()));
    }
    Some(Peers { listen, advertise, seeds })
}
