//! Adding a node does not disturb the others. `make bench` measures the same with 1,000 nodes.

use castrum_tests::scale_out::add_one_agent;

#[test]
fn adding_an_agent_to_kubernetes_restarts_nothing_on_other_nodes() {
    for backend in ["vxlan", "wireguard"] {
        let measured = add_one_agent(20, backend);
        assert_eq!(measured.restarts, Vec::<String>::new());
        assert!(measured.manifests < 15, "only masters list the nodes: {measured:?}");
    }
}
