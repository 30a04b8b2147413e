//! Reads a machine's serial console from its log file, which is a volume so that libvirt can transfer it.

use castrum_model::names::Timestamp;
use castrum_provider::{BootLog, BootStage, StageTime};

use crate::error::Result;
use crate::machine::Machine;
use crate::names::Content;

/// The size at which virtlogd rotates a log by default.
const MAX_BYTES: u64 = 2 << 20;
const MAX_LINES: usize = 1000;

pub(crate) fn read(machine: &Machine<'_>) -> Result<BootLog> {
    let name = machine.host.owner.volume_name(&machine.record.path, &Content::Console);
    let log = machine.host.download_tail(&name, MAX_BYTES)?;
    // Each start truncates the log, and a machine whose first start failed is incomplete.
    let started_at = if machine.record.complete { machine.record.started_at } else { None };
    Ok(boot_log(&String::from_utf8_lossy(&log), started_at))
}

fn boot_log(log: &str, started_at: Option<Timestamp>) -> BootLog {
    let mut console: Vec<_> = log.lines().map(plain_text).filter(|line| !line.is_empty()).collect();
    let uptime = console.iter().find_map(|line| cloud_init_uptime_ms(line));
    let cloud_init_at = started_at.zip(uptime).map(|(start, ms)| start.plus(ms));
    let stages = vec![
        StageTime { stage: BootStage::Power, at: started_at },
        StageTime { stage: BootStage::CloudInit, at: cloud_init_at },
    ];

    console.drain(..console.len().saturating_sub(MAX_LINES));
    BootLog { stages, console }
}

/// Parses `Cloud-init v. 22.4.2 running 'init' at DATE. Up 31.52 seconds.`
fn cloud_init_uptime_ms(line: &str) -> Option<u64> {
    let (_, rest) = line.split_once("Cloud-init v. ")?.1.split_once(" running 'init' ")?;
    let (seconds, _) = rest.split_once(" Up ")?.1.split_once('.')?;
    seconds.parse::<u64>().ok()?.checked_mul(1000)
}

/// Removes control characters and escape sequences, and the text that a carriage return overwrites.
fn plain_text(line: &str) -> String {
    let mut chars = line.trim_end().rsplit('\r').next().unwrap_or_default().chars();
    let mut text = String::new();
    while let Some(c) = chars.next() {
        if c == '\x1b' {
            if chars.next() == Some('[') {
                chars.find(|c| ('@'..='~').contains(c));
            }
        } else if c == '\t' || !c.is_control() {
            text.push(c);
        }
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_yields_plain_lines_and_the_time_of_cloud_init() {
        let log = "waiting\r\x1b[K[\x1b[0;32m  OK  \x1b[0m] Started.\r\r\n\r\n\
            cloud-init[1]: Cloud-init v. 22.4.2 running 'init-local' at Sat, 26 Dec. Up 20.10 seconds.\r\n";
        let early = boot_log(log, Some(Timestamp(5)));
        assert_eq!(early.console[0], "[  OK  ] Started.");
        assert_eq!(early.console.len(), 2);
        assert_eq!(early.stages[1].at, None);
        let log = format!("{log}Cloud-init v. 22.4.2 running 'init' at Sat, 26 Dec. Up 31.52 seconds.\r\n");
        assert_eq!(boot_log(&log, Some(Timestamp(5))).stages[1].at, Some(Timestamp(31_005)));
    }
}
