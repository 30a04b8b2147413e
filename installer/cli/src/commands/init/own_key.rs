//! Lists the user's SSH key in a new blueprint, so that the cluster does not depend on a file that only this machine has.

use castrum_config::document;
use castrum_model::names::SiteName;
use castrum_project::error::Error;
use castrum_state::keyring::OwnSshKey;

use crate::output::note;

const NO_AUTHORIZED_KEYS: &str = "authorizedKeys: []";

/// Returns the blueprint `text` for `provider` with the key, if the user has one.
pub(super) fn add_own_key(text: String, provider: &str) -> Result<String, Error> {
    // These nodes are lost with this machine.
    if matches!(provider, "local" | "sim") {
        return Ok(text);
    }
    let Some(key) = OwnSshKey::find(&|name| std::env::var_os(name)) else { return Ok(text) };
    let public = key.public.as_str();

    // The user manages the logins of existing hosts.
    let mut text = if provider == "ssh" {
        text
    } else {
        text.replace(NO_AUTHORIZED_KEYS, &format!("authorizedKeys:\n    - {public}"))
    };
    if !key.suits_keyring {
        return Ok(text);
    }

    let user = std::env::var("USER").ok().filter(|user| user.parse::<SiteName>().is_ok());
    let user = user.as_deref().unwrap_or("admin");
    let entry =
        format!("\n# These keys open the keyring and the backups.\nadministrators:\n  {user}: {public}\n");
    // Formatting moves the entry to its place, and leaves the comments at the end where they are.
    let after_name = text.find("\nname: ").and_then(|at| Some(at + 2 + text[at + 1..].find('\n')?));
    text.insert_str(after_name.unwrap_or(text.len()), &entry);

    note(&format!(
        "note: the blueprint lists `{}` as an administrator; keep a copy of that key away from this machine, or list a \
         second one\n",
        key.file.display()
    ));
    document::fmt::format(&document::read("the new blueprint", text.as_bytes())).map_err(Error::invalid)
}
