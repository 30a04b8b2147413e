//! Chooses the receiver of alerts for a new blueprint.

use std::io::{self, BufRead, IsTerminal as _};
use std::path::Path;

use castrum_engine::ops::ALERTS_SECTION;
use castrum_project::error::Error;
use castrum_project::files::write_file;
use castrum_state::store::Project;

use crate::output::note;
use crate::random::random_key;

const VARIABLE: &str = "ALERTS_WEBHOOK";
const QUESTION: &str = "Where should alerts go? Paste a webhook's URL (Slack, Mattermost, Discord, Teams, Telegram or ntfy),\n\
    type `ntfy` for a new topic at the public service ntfy.sh, or press Enter for no alerts: ";
const NO_RECEIVER: &str = "warning: no alert will arrive, because the blueprint has no receiver\n\
    hint: uncomment its `alerts` line and set ALERTS_WEBHOOK to a webhook's URL, or see `castrum explain alerts`\n";

/// Returns the blueprint `text` for `file` with a receiver that `apply` can read, or else with none.
pub(super) fn choose_receiver(text: String, file: &Path) -> Result<String, Error> {
    if !text.contains(ALERTS_SECTION) {
        return Ok(text);
    }
    if std::env::var_os(VARIABLE).is_some_and(|url| !url.is_empty()) {
        note(&format!("note: alerts go to the URL in {VARIABLE}, which each `apply` needs\n"));
        return Ok(text);
    }

    let can_ask = file != Path::new("-") && io::stdin().is_terminal() && io::stderr().is_terminal();
    let url = if can_ask { ask(io::stdin().lock())? } else { None };
    let section = if let Some(url) = url {
        store(&url, file)?
    } else {
        note(NO_RECEIVER);
        format!("# {ALERTS_SECTION}")
    };
    Ok(text.replace(ALERTS_SECTION, &section))
}

/// `None` if the user wants no receiver.
fn ask(input: impl BufRead) -> Result<Option<String>, Error> {
    note(QUESTION);
    for line in input.lines().map_while(Result::ok) {
        match line.trim() {
            "" => break,
            "ntfy" => {
                let url = format!("https://ntfy.sh/castrum-{}", random_key()?);
                note(&format!("subscribe to this topic in the ntfy app, and keep it secret: {url}\n"));
                return Ok(Some(url));
            }
            url if url.starts_with("https://") || url.starts_with("http://") => {
                return Ok(Some(url.to_owned()));
            }
            _ => note("Type a URL that begins with `https://`, or `ntfy`, or nothing: "),
        }
    }
    Ok(None)
}

/// Keeps the URL, which contains a token, out of version control. Returns the section that refers to it.
fn store(url: &str, blueprint: &Path) -> Result<String, Error> {
    let project = Project::for_blueprint(blueprint);
    project.create_work_dir()?;
    let path = project.work_dir().join("alerts-webhook");
    write_file(&path, format!("{url}\n").as_bytes(), 0o600)?;
    note(&format!(
        "note: the URL is in `{}`, which Git ignores; other checkouts need a copy\n",
        path.display()
    ));

    let relative = path.strip_prefix(project.dir()).unwrap_or(&path);
    let reference = serde_json::Value::from(format!("file:{}", relative.display()));
    Ok(format!("alerts: {{ webhook: {reference} }}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_a_url_a_new_topic_or_nothing() {
        let answer = |typed: &str| ask(typed.as_bytes()).unwrap();

        assert_eq!(
            answer("yes\n https://chat.example.org/hook \n").unwrap(),
            "https://chat.example.org/hook"
        );
        assert!(answer("ntfy\n").unwrap().starts_with("https://ntfy.sh/castrum-"));
        assert_ne!(answer("ntfy\n"), answer("ntfy\n"));
        assert_eq!([answer("\nntfy\n"), answer("")], [None, None]);
    }

    #[test]
    fn typed_url_stays_out_of_the_blueprint_and_of_git() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();

        let section = store("https://chat.example.org/hook", &dir.path().join("cluster.yaml")).unwrap();

        assert_eq!(section, r#"alerts: { webhook: "file:.castrum/alerts-webhook" }"#);
        assert_eq!(read(".castrum/alerts-webhook"), "https://chat.example.org/hook\n");
        assert_eq!(read(".castrum/.gitignore"), "*\n");
    }
}
