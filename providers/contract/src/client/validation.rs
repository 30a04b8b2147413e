//! Asks a provider process to validate the settings of a site offline.

use std::sync::Arc;

use castrum_model::names::{ClusterId, SiteName};
use castrum_model::settings::SettingProblem;
use serde_json::Value;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use crate::protocol::framing::{LINE_LIMIT, next_line};
use crate::protocol::{self, Refusal, Validation, ValidationRequest};
use crate::{Deadlines, Failure, FailureClass, Hello, Launch, Told};

/// Starts a provider process and asks it to validate the settings of `site`.
///
/// Fails if the provider gives no verdict: it does not start, does not answer, or does not implement validation.
pub async fn validate(
    launch: &dyn Launch,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<Validation, Failure> {
    let told = Told { name: launch.name().into(), redactor: Arc::default() };
    let mut line = launch.launch(&told).await?;
    let hello = Hello::new(ClusterId::from_bytes([0; 6]), site.clone(), request.settings.clone());
    let exchange = async {
        // A process that has exited is detected by the end of its output.
        let _ = line.writer.write_all(protocol::validate(&hello, &request.zones).as_bytes()).await;
        let _ = line.writer.flush().await;
        let (mut reader, mut buffer) = (BufReader::new(&mut line.reader), Vec::new());
        loop {
            let text = next_line(&mut reader, &mut buffer, LINE_LIMIT).await.ok()??;
            let message: Value = serde_json::from_slice(&text).ok()?;
            if matches!(message["say"].as_str(), Some("validated" | "refuse" | "hello")) {
                return Some(message);
            }
        }
    };
    let answer = timeout(Deadlines::default().greeting, exchange).await.ok().flatten();
    drop(line.writer);
    let ended = line.peer.ended().await;
    let Some(answer) = answer else {
        return Err(told.failure(FailureClass::Transient, &format!("gave no valid answer and {ended}")));
    };
    let mut validation = match serde_json::from_value(answer.clone()) {
        Ok(Refusal { failure }) if failure.class == FailureClass::Invalid => {
            let problem = SettingProblem { path: Vec::new(), message: failure.message, hint: failure.hint };
            Validation { problems: vec![problem], default_pool: None }
        }
        Ok(Refusal { failure }) => return Err(told.cleaned(failure)),
        Err(_) => serde_json::from_value(answer)
            .map_err(|_| told.failure(FailureClass::Unsupported, "does not implement validation"))?,
    };
    for problem in &mut validation.problems {
        problem.message = told.redactor.clean(&problem.message);
        problem.hint = problem.hint.take().map(|hint| told.redactor.clean(&hint));
    }
    Ok(validation)
}
