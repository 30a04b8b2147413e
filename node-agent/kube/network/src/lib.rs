//! The roles for the pod network, network policies, WireGuard, the firewall and load balancers.

pub mod firewall;
pub mod load_balancer;
mod nft;
pub mod peers;
pub mod pod_network;
pub mod policy;
pub mod probe;
pub mod wireguard;
