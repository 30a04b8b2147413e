//! Asks a provider process to validate the settings of a site offline.

use castrum_model::names::{ClusterId, SiteName};
use castrum_model::settings::SettingProblem;
use serde_json::Value;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use crate::protocol::framing::{LINE_LIMIT, next_line};
use crate::protocol::{
    ClientMessage, HelloRejection, Validation, ValidationRequest, WireValidationRequest, encode,
};
use crate::{CallTimeouts, Failure, FailureClass, Hello, Launcher, LogContext, SettingsSchema};

/// Starts a provider process and asks it to validate the settings of `site`.
///
/// Fails if the provider gives no verdict: it does not start, does not answer, or does not implement validation.
pub async fn validate(
    launcher: &dyn Launcher,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<Validation, Failure> {
    let context = LogContext::new(launcher);
    let mut pipes = launcher.launch(&context).await?;

    let hello = Hello::new(ClusterId::from_bytes([0; 6]), site.clone(), request.settings.clone());
    let message = ClientMessage::Validate { hello: &hello, validate: WireValidationRequest::new(request) };
    let exchange = async {
        // Ignore write errors: if the process has exited, the read below sees the end of its output.
        let _ = pipes.writer.write_all(encode(&message).as_bytes()).await;
        let _ = pipes.writer.flush().await;
        let mut reader = BufReader::new(&mut pipes.reader);
        let mut buffer = Vec::new();
        loop {
            let text = next_line(&mut reader, &mut buffer, LINE_LIMIT).await.ok()??;
            let message: Value = serde_json::from_slice(&text).ok()?;
            if matches!(message["type"].as_str(), Some("validated" | "reject" | "hello")) {
                return Some(message);
            }
        }
    };
    let response = timeout(CallTimeouts::default().handshake, exchange).await.ok().flatten();

    drop(pipes.writer);
    let exit = pipes.handle.wait_for_exit().await;
    let Some(response) = response else {
        return Err(context.transient(&format!("sent no valid response and {exit}")));
    };

    let mut validation = match serde_json::from_value(response.clone()) {
        Ok(HelloRejection { failure }) if failure.class == FailureClass::Invalid => {
            let problem = SettingProblem { path: Vec::new(), message: failure.message, hint: failure.hint };
            // The provider sent no schema, so the problem stands for all of the site's settings.
            let schema = SettingsSchema { site: Some(true.into()), ..SettingsSchema::default() };
            Validation { schema, problems: vec![problem], image_sources: true, ..Validation::default() }
        }
        Ok(HelloRejection { failure }) => return Err(context.redact_failure(failure)),
        Err(_) => serde_json::from_value(response)
            .map_err(|_| context.failure(FailureClass::Unsupported, "does not implement validation"))?,
    };

    let site_problems = validation.problems.iter_mut().chain(&mut validation.isolated);
    let host_problems = validation.host_problems.values_mut().chain(validation.host_warnings.values_mut());
    for problem in site_problems.chain(host_problems.flatten()) {
        problem.message = context.redactor.redact(&problem.message);
        problem.hint = problem.hint.take().map(|hint| context.redactor.redact(&hint));
    }
    Ok(validation)
}
