//! The names and schedules that Kubernetes accepts.

use std::net::IpAddr;

use croner::parser::{CronParser, Seconds};
use jiff::civil::date;

use crate::document::formats::StringFormat;

/// The rule for most kinds: <https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#dns-subdomain-names>.
pub fn is_object_name(text: &str) -> bool {
    let is_part = |part: &str| {
        let has_edges = !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
        has_edges && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    text.len() <= 253 && text.split('.').all(is_part)
}

/// Whether an Ingress accepts `text` as a host, and DNS can resolve it.
pub fn is_host_name(text: &str) -> bool {
    let name = text.trim_prefix("*.");
    is_object_name(name) && name.split('.').all(|label| label.len() <= 63) && text.parse::<IpAddr>().is_err()
}

pub fn is_label_key(text: &str) -> bool {
    StringFormat::LabelKey.accepts(text)
}

pub fn is_label_value(text: &str) -> bool {
    StringFormat::LabelValue.accepts(text)
}

/// Only the registry's host and the tag may have capital letters.
pub fn is_image(text: &str) -> bool {
    let name = text.split('@').next().unwrap_or_default();
    let path = name.split_once('/').map_or(name, |(_, path)| path);
    let repository = path.split(':').next().unwrap_or_default();
    let is_part = |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_ascii_uppercase());
    StringFormat::Image.accepts(text) && repository.split('/').all(is_part)
}

/// Whether a `CronJob` accepts `schedule`, and is ever due. The caller has checked that it has five fields or is a nickname,
/// and that it uses none of the extensions `L`, `W` and `#`.
pub fn is_ever_due(schedule: &str) -> bool {
    if let Some(interval) = schedule.strip_prefix("@every ") {
        let amounts: Option<Vec<f64>> =
            interval.split_terminator(['h', 'm', 's']).map(|amount| amount.parse().ok()).collect();
        return amounts.is_some_and(|amounts| amounts.iter().any(|amount| *amount > 0.0));
    }
    if schedule.starts_with('@') {
        return true;
    }

    // For Kubernetes, Sunday only begins the week, and `?` means `*` in every field.
    let schedule = schedule.to_ascii_uppercase().replace("-SUN", "-0").replace('?', "*");
    let cron =
        CronParser::builder().seconds(Seconds::Disallowed).sloppy_ranges(true).build().parse(&schedule);
    cron.is_ok_and(|cron| cron.find_next_occurrence(&date(1970, 1, 1).at(0, 0, 0, 0), true).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_must_be_valid_and_name_a_day_that_exists() {
        for schedule in [
            "0 3 29 2 *",
            "5/10 ? * * sun-fri",
            "*/60 */24 * * *",
            "0 0 31 2 MON",
            "@midnight",
            "@every 1.5h",
        ] {
            assert!(is_ever_due(schedule), "{schedule}");
        }
        for schedule in [
            "0 3 30 2 *",
            "0 0 31 4,6 *",
            "0 22-2 * * *",
            "0 0 * * MON-SUN",
            "0 0 * FOO *",
            "@every 0s",
            "@every 1..5h",
        ] {
            assert!(!is_ever_due(schedule), "{schedule}");
        }
    }

    #[test]
    fn repository_of_an_image_is_in_lower_case() {
        for image in ["nginx", "Example.org:5000/team/shop:RC1", "shop:RC1@sha256:ab"] {
            assert!(is_image(image), "{image}");
        }
        for image in ["Nginx", "example.org/Team/shop:1", "https://example.org/shop", "shop: 1", "shop:"] {
            assert!(!is_image(image), "{image}");
        }
    }
}
