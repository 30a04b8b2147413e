//! Tests state in Azure Blob Storage against Azurite, Microsoft's emulator.

use crate::APPLY;
use crate::azurite::{ACCOUNT, Azurite, KEY};
use crate::team::Team;

impl Azurite {
    fn team(&self, container: &str) -> Team {
        let mut team = Team::new(&format!("url: \"az://{container}/small\""));
        // Azurite needs the account in the URL's path, which `state.endpoint` does not allow.
        team.environment = vec![
            ("AZURE_STORAGE_USE_EMULATOR", "true".to_owned()),
            ("AZURITE_BLOB_STORAGE_URL", self.endpoint.clone()),
            ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT.to_owned()),
            ("AZURE_STORAGE_ACCOUNT_KEY", KEY.to_owned()),
        ];
        team
    }
}

#[test]
#[ignore = "needs Node.js, and installs Azurite with npm"]
fn checkouts_share_their_state_in_a_blob_container() {
    let azurite = Azurite::start();
    let team = azurite.team("clusters");
    let ada = team.checkout("ada");
    let ben = team.checkout("ben");
    ben.run(&["status"]).assert(1, &["does not exist yet"]);
    // Taking the lease also verifies that the store enforces conditional writes.
    ada.run(&APPLY).assert(0, &["everything is healthy"]);
    assert!(ben.run(&["status"]).assert(0, &[]).out.contains("5 of 5 nodes healthy"));
    ben.run(&APPLY).assert(0, &["everything is healthy"]);
    assert_eq!(ada.lock(), ben.lock());
    let events = ben.run(&["run", "events", "--all", "-o", "json"]).assert(0, &[]).out;
    assert_eq!(events.matches("run-started").count(), 2, "{events}");
    ben.run(&["destroy", "--yes"]).assert(0, &[]);
    ada.run(&["plan", "--detailed-exitcode"]).assert(2, &[]);
    azurite.team("nowhere").checkout("ada").run(&["status"]).assert(1, &["the bucket does not exist"]);
}
