//! Exit codes, and the error message of a failed command. The code of a failure is the number of its [`ErrorClass`].

use castrum_planner::health::{HealthReport, HealthState};
use castrum_project::error::{Error, ErrorClass};
use castrum_state::text::clean_lines;
use itertools::Itertools;
use serde_json::Value;

use crate::args::{DEFAULT_BLUEPRINT, Format, Global};
use crate::output::{self, note};
use crate::view::json::{self, Document};
use crate::view::style;

/// The command succeeded.
pub const SUCCESS: u8 = 0;
/// With `--detailed-exitcode` or `fmt --check`: the command worked, and there are changes to make.
pub const DIFFERENCES: u8 = 2;

/// The code of every form of `status`. What could not be observed is not broken.
pub fn of_status(has_broken_platform: bool, has_broken_software: bool) -> u8 {
    if has_broken_platform {
        ErrorClass::Platform.code()
    } else if has_broken_software {
        ErrorClass::Software.code()
    } else {
        SUCCESS
    }
}

pub fn of_health(report: &HealthReport<'_>) -> u8 {
    let has_broken_platform = [report.nodes.state, report.platform.state].contains(&HealthState::Unhealthy);
    of_status(has_broken_platform, report.state() == HealthState::Unhealthy)
}

/// Prints `error` and returns its exit code.
pub fn fail(error: &Error, global: &Global) -> u8 {
    if error.class == ErrorClass::DryRun {
        note(&format!("{}\n", error.message));
        return SUCCESS;
    }
    // Print no error for an interruption, because the signal handler has already printed a message.
    if error.class != ErrorClass::Interrupted {
        note(&error_text(error));
        note(&blueprint_hint(error, global));
    }
    note_json(error, error.class.code(), global);
    error.class.code()
}

/// With JSON output, prints `error` as one line on standard error. `code` is the command's exit code.
pub fn note_json(error: &Error, code: u8, global: &Global) {
    if global.output == Format::Json && error.class != ErrorClass::Interrupted {
        note(&style::json_line(&error_json(error, code)));
    }
}

/// Returns the final exit code. Output that could not be written is a failure, unless its reader closed the pipe.
pub fn finish(code: u8, global: &Global) -> u8 {
    match output::write_error().filter(|error| error.kind() != std::io::ErrorKind::BrokenPipe) {
        Some(error) if code == SUCCESS || code == DIFFERENCES => {
            fail(&Error::other(format!("failed to write the output: {error}")), global)
        }
        _ => code,
    }
}

/// Without `-f`, a suggested command would act on the cluster in the current directory.
fn blueprint_hint(error: &Error, global: &Global) -> String {
    let file = global.file.display().to_string();
    let is_other_blueprint = file != DEFAULT_BLUEPRINT
        && global.file.is_file()
        && matches!(file.rsplit('.').next(), Some("yaml" | "yml"));
    if is_other_blueprint
        && error.hints.iter().any(|hint| hint.contains("`castrum ") && !hint.contains(&file))
    {
        return format!("hint: pass `-f {}` to these commands too\n", style::shell_word(&file));
    }
    String::new()
}

fn error_text(error: &Error) -> String {
    let mut lines = vec![format!("error: {}\n", error.message)];
    lines.extend(error.causes.iter().map(|cause| format!("  caused by: {cause}\n")));
    // Print each hint once, even if several causes have the same one.
    lines.extend(error.hints.iter().unique().map(|hint| format!("hint: {hint}\n")));
    error.findings.as_ref().map_or_default(|findings| findings.render()) + &clean_lines(&lines.concat())
}

fn error_json(error: &Error, code: u8) -> Value {
    Document::Error(json::ErrorReport {
        error: error.lines(),
        hints: &error.hints,
        code,
        findings: error.findings.as_ref().map(|findings| findings.list.as_slice()),
    })
    .to_raw_value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_from_a_node_cannot_control_the_terminal() {
        let error = Error::other("cannot read \x1b[2Jfile\r").hint("try\tagain");
        assert_eq!(error_text(&error), "error: cannot read \u{fffd}[2Jfile\nhint: try\tagain\n");
    }
}
