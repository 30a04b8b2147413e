//! Limits the connections to the push port, and so their memory. At the limit, a new connection displaces an old one,
//! so that neither anonymous clients nor one team can lock out the others.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use itertools::Itertools as _;
use tokio::sync::Notify;

/// Each may hold a manifest of 1 MiB. A push uses up to six.
const MAX_CONNECTIONS: usize = 256;

#[derive(Default)]
pub struct Connections {
    /// Oldest first.
    open: Mutex<Vec<Weak<Connection>>>,
}

/// Counts as open until it is dropped.
#[derive(Default)]
pub struct Connection {
    /// Empty until a request is authorized. A tenant has many addresses and accounts, so those cannot identify it.
    owner: OnceLock<String>,
    displacement: Notify,
}

impl Connections {
    pub fn admit(&self) -> Arc<Connection> {
        let mut known = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let mut open: Vec<Arc<Connection>> = known.iter().filter_map(Weak::upgrade).collect();
        if open.len() >= MAX_CONNECTIONS
            && let Some(index) = oldest_of_busiest_owner(&open)
        {
            open.remove(index).displacement.notify_one();
        }

        let connection = Arc::new(Connection::default());
        *known = open.iter().chain([&connection]).map(Arc::downgrade).collect();
        connection
    }
}

/// All connections without an owner count as one owner's.
fn oldest_of_busiest_owner(open: &[Arc<Connection>]) -> Option<usize> {
    let counts = open.iter().map(|connection| connection.owner.get()).counts();
    let most = *counts.values().max()?;
    open.iter().position(|connection| counts[&connection.owner.get()] == most)
}

impl Connection {
    /// Only the first owner counts.
    pub fn assign_to(&self, owner: &str) {
        self.owner.get_or_init(|| owner.to_owned());
    }

    /// Completes when the connection must close.
    pub async fn displaced(&self) {
        self.displacement.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn flood_displaces_only_its_own_connections() {
        for attacker in [None, Some("rival")] {
            let connections = Connections::default();
            let push = connections.admit();
            push.assign_to("shop");

            let mut flood = Vec::new();
            for _ in 0..MAX_CONNECTIONS {
                let connection = connections.admit();
                if let Some(owner) = attacker {
                    connection.assign_to(owner);
                }
                flood.push(connection);
            }

            assert!(push.displaced().now_or_never().is_none());
            assert!(flood[0].displaced().now_or_never().is_some());
            assert!(flood[1].displaced().now_or_never().is_none());
        }
    }
}
