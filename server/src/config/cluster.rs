//! Builds a node's cluster configuration from `--controllers`, `--roles` and the cluster address flags.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use corelog_broker::addresses::{host_and_port, parse_address};
use corelog_broker::security::listener::{ListenerConfig, Protocol};
use engine::node::ClusterConfig;
use engine_control::controller::voters::AUTO_JOIN;
use engine_metadata::brokers::{self, CLUSTER_LISTENER, CONTROLLER_LISTENER, Endpoint, EndpointType};
use tokio::net::TcpSocket;

use super::{Serve, listeners};

/// The distance between the port of a broker's inter-broker listener and its default inter-node port. Nodes that share
/// a machine usually have ports that are 1, 100, 1,000 or 10,000 apart, which this number avoids.
const INTER_NODE_PORT_OFFSET: u16 = 1_111;

impl Serve {
    /// Builds the cluster configuration from the flags, and also returns whether the node has the broker role. The
    /// configuration is `None` in single-node mode.
    ///
    /// It also updates `listeners`. On a controller-only node, it removes the broker listeners. If
    /// `--controller-listen` is given, it appends that listener.
    pub(super) fn cluster(
        &self,
        listeners: &mut Vec<ListenerConfig>,
        configs: &BTreeMap<String, String>,
    ) -> Result<(Option<ClusterConfig>, bool), String> {
        let (node_id, roles) = (self.node_id.unwrap_or(1), self.roles.as_deref().map(parse_roles).transpose()?);
        let is_broker = roles.is_none_or(|(is_broker, _)| is_broker);
        if !self.is_in_cluster() {
            if self.cluster_listen.is_some()
                || self.cluster_advertise.is_some()
                || self.controller_listen.is_some()
                || self.cluster_secret.is_some()
            {
                return Err("--cluster-listen, --cluster-advertise, --controller-listen and --cluster-secret require \
                     --controllers, such as 1@a:9093,2@b:9093,3@c:9093. To run a single node, remove those options."
                    .to_owned());
            }
            if roles.is_some_and(|roles| roles != (true, true)) {
                return Err(format!(
                    "This node has only the {} role (process.roles or --roles), but no controllers are configured. \
                     List them as ID@HOST:PORT in --controllers (controller.quorum.voters in a properties file), or \
                     use the roles broker,controller to run a single node.",
                    if is_broker { "broker" } else { "controller" }
                ));
            }
            return Ok((None, true));
        }
        let list = self.controllers.as_deref().unwrap_or_default();
        let mut controllers = self.controllers.as_deref().map(parse_controllers).transpose()?.unwrap_or_default();
        let bootstrap_servers = self.kraft.bootstrap_servers.clone();
        let has_free_port = |address: &String| host_and_port(address).is_none();
        let is_only_controller = controllers.keys().eq([&node_id]);
        if controllers.values().any(has_free_port) && !is_only_controller {
            return Err("--controllers has port 0, at which the other nodes cannot find that controller; use a fixed \
                        port. Only a sole controller may list itself with port 0."
                .to_owned());
        }
        let listed = controllers.get(&node_id).map(String::as_str);
        if listed.is_some() && roles.is_some_and(|(_, is_controller)| !is_controller) {
            return Err(format!(
                "Node {node_id} is in --controllers but does not have the controller role; add controller to \
                 --roles, or use another --node-id."
            ));
        }
        // Every node that relied on the default id would act as the only voter and bootstrap its own cluster.
        let listens_elsewhere = listed.zip(self.cluster_listen.as_deref()).is_some_and(|(listed, own)| listed != own);
        if self.node_id.is_none() && controllers.len() == 1 && listens_elsewhere {
            return Err(format!(
                "This node has no id, so it defaults to 1, the id of the only controller ({list}). It would act as \
                 that controller and could start a separate cluster. Give every node its own node.id or --node-id."
            ));
        }
        let joins_voters = roles.is_some_and(|(_, is_controller)| is_controller)
            && configs.get(AUTO_JOIN).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let (listen, default_advertised) = match self.cluster_listen.as_deref().or(listed) {
            Some(address) => (self.resolve(address)?, listed.map(str::to_owned)),
            None => {
                let derived = self.derive_inter_node_address(listeners, &controllers).filter(|_| is_broker);
                let (listen, advertised) = derived.ok_or_else(|| {
                    format!(
                        "Node {node_id} is not in --controllers; set its address for inter-node connections with \
                         --cluster-listen HOST:PORT."
                    )
                })?;
                tracing::info!(
                    "this broker listens for other nodes on {listen}, a port that Kafka does not use; allow it in \
                     firewalls between the nodes, or choose another with --cluster-listen"
                );
                (listen, Some(advertised))
            }
        };
        let endpoint = |listener: &str, (host, port)| Endpoint { listener: listener.to_owned(), host, port };
        let advertised = self.cluster_advertise.as_deref().or(default_advertised.as_deref());
        let cluster_endpoint =
            endpoint(CLUSTER_LISTENER, listeners::advertised("--cluster-advertise", advertised, listen)?);
        let endpoints: Vec<Endpoint> =
            listeners.iter().map(|it| it.advertised.clone()).chain([cluster_endpoint.clone()]).collect();
        listeners.retain(|_| is_broker);
        let mut controller_endpoint = None;
        if let Some((name, given)) = self.controller_listen.as_deref().map(listeners::split) {
            let (address, name) = (self.resolve(&given)?, name.unwrap_or(CONTROLLER_LISTENER.to_owned()));
            let protocol =
                listeners::protocol_of(&name, configs).or((name == CONTROLLER_LISTENER).then_some(Protocol::Plaintext));
            let protocol = protocol.ok_or(format!(
                "Unknown protocol {name} in --controller-listen; expected PLAINTEXT, SSL, SASL_PLAINTEXT or \
                 SASL_SSL."
            ))?;
            let named = parse_address(&given).filter(|_| !address.ip().is_unspecified()).map(|(host, _)| host);
            let host = named.unwrap_or(&cluster_endpoint.host).to_owned();
            let advertised = endpoint(CONTROLLER_LISTENER, (host, address.port()));
            controller_endpoint = Some(advertised.clone());
            listeners.push(ListenerConfig { advertised, address, protocol, endpoint_type: EndpointType::Controller });
        }
        for address in controllers.values_mut().filter(|address| has_free_port(address)) {
            *address = cluster_endpoint.address();
        }
        if listen.port() != 0 && listeners.iter().any(|it| it.address == listen) {
            return Err(format!(
                "A client listener and the inter-node listener both use address {listen}; give --listen another port."
            ));
        }
        Ok((
            Some(ClusterConfig {
                controllers,
                bootstrap_servers,
                joins_voters,
                listen,
                trust: Default::default(),
                endpoints,
                controller_endpoint,
            }),
            is_broker,
        ))
    }

    /// Returns the bound and the advertised inter-node address of a broker whose `server.properties` file names none.
    /// They have the hosts of the inter-broker listener. The port is [`INTER_NODE_PORT_OFFSET`] above that listener's,
    /// or the next one that this node and the controllers do not use. Above the last port, the offset is subtracted.
    fn derive_inter_node_address(
        &self,
        listeners: &[ListenerConfig],
        controllers: &BTreeMap<i32, String>,
    ) -> Option<(SocketAddr, String)> {
        let name = self.kraft.inter_broker_listener.as_deref()?;
        let listener = listeners.iter().find(|it| it.name() == name).or(listeners.first())?;
        let addresses = controllers.values().chain(&self.kraft.bootstrap_servers);
        let of_controllers = addresses.filter_map(|address| Some(host_and_port(address)?.1));
        let used: Vec<u16> = listeners.iter().map(|it| it.address.port()).chain(of_controllers).collect();
        let own = listener.address.port();
        let first = own.checked_add(INTER_NODE_PORT_OFFSET).unwrap_or_else(|| own - INTER_NODE_PORT_OFFSET);
        let mut address = listener.address;
        address.set_port((first..=u16::MAX).find(|port| !used.contains(port))?);
        Some((address, brokers::address(&listener.advertised.host, address.port())))
    }
}

/// Replaces port 0 in `address` with a free port, because a cluster node advertises its ports before it listens on
/// them.
///
/// A socket stays bound to the port for the life of the process, so the kernel picks it for no other socket. That
/// socket never listens and has SO_REUSEADDR, so the node's own listener can bind the port too.
pub(super) fn reserve_port(address: SocketAddr) -> Result<SocketAddr, String> {
    let reserve = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let port = socket.local_addr()?.port();
        std::mem::forget(socket);
        Ok::<u16, std::io::Error>(port)
    };
    let port = reserve(address).or_else(|error| match address.ip().is_unspecified() {
        // The address `[::]` stands for IPv4 alone if the kernel has no IPv6.
        true => reserve((Ipv4Addr::UNSPECIFIED, 0).into()),
        false => Err(error),
    });
    let mut reserved = address;
    reserved.set_port(port.map_err(|error| format!("Cannot find a free port on {}: {error}.", address.ip()))?);
    Ok(reserved)
}

/// Parses `--roles` into `(is_broker, is_controller)`.
pub(super) fn parse_roles(text: &str) -> Result<(bool, bool), String> {
    let roles: Vec<&str> = text.split(',').map(str::trim).collect();
    match roles.iter().all(|role| ["broker", "controller"].contains(role)) {
        true => Ok((roles.contains(&"broker"), roles.contains(&"controller"))),
        false => Err(format!("--roles {text} is invalid; expected broker, controller, or broker,controller.")),
    }
}

/// Parses `--controllers` into addresses by node id. Host names are resolved later, because the other nodes may not be
/// in DNS yet.
pub(super) fn parse_controllers(text: &str) -> Result<BTreeMap<i32, String>, String> {
    let mut controllers = BTreeMap::new();
    let has_host = |(host, _): &(&str, u16)| !host.is_empty();
    for item in text.split(',').map(str::trim) {
        let parts = item.split_once('@').and_then(|(id, address)| {
            Some((id.parse().ok()?, parse_address(address).filter(has_host).map(|_| address)?))
        });
        let (id, address): (i32, _) = parts.filter(|(id, _)| *id >= 0).ok_or_else(|| {
            format!("\"{item}\" in --controllers is not ID@HOST:PORT, for example 1@node1.example.org:9093.")
        })?;
        if controllers.values().any(|other| other == address) || controllers.insert(id, address.to_owned()).is_some() {
            return Err(format!(
                "The id or address of entry {item} appears twice in --controllers; each node needs its own id and \
                 address."
            ));
        }
    }
    Ok(controllers)
}
