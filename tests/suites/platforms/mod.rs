//! Tests an emulated arm64 node, and the outbound NAT of `local` nodes.

mod arm64;
mod outbound;
