//! Tests the fault-injecting proxy and the emulator that the other AWS tests rely on.

use castrum_tests::moto::Emulator;

#[test]
#[ignore = "run by `make test-soak`"]
fn fault_proxy_passes_its_own_tests() {
    let (passed, message) = Emulator::test_proxy();
    assert!(passed, "{message}");
    assert!(message.contains("\nRan ") && !message.contains("\nRan 0 "), "{message}");
}
