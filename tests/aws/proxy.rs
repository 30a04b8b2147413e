//! Tests the fault-injecting proxy and the emulator that the other AWS tests rely on.

use castrum_tests::moto::Emulator;

#[test]
#[ignore = "run by `make test-soak`"]
fn fault_proxy_passes_its_own_tests() {
    let (passed, message) = Emulator::test_proxy();
    assert!(passed, "{message}");
    assert!(message.contains("\nRan ") && !message.contains("\nRan 0 "), "{message}");
}

#[tokio::test]
async fn emulator_can_be_seeded_and_reset() {
    let emulator = Emulator::start();
    let empty = emulator.account().await;
    castrum_tests::moto::create_foreign_resources(&emulator, "demo").await;
    let seeded = emulator.account().await;
    assert_ne!(empty, seeded);
    assert!(seeded.contains("theirs-2") && seeded.contains("ffffffffffff"), "{seeded}");
    assert_eq!(seeded, emulator.account().await);
    emulator.reset().await;
    // A reset re-creates the default VPCs with new IDs, so the dump cannot be compared with `empty`.
    assert!(!emulator.account().await.contains("theirs"));
}
