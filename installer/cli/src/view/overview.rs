//! `castrum status` with a kubeconfig.

use castrum_software::kubernetes::overview::ObjectHealth;
use castrum_state::text::clean;

use super::Opts;
use super::json::UserStatus;
use super::style::{Text, Tone, comma_list};
use super::table::{Table, cell, toned};

pub(crate) fn overview_text(status: &UserStatus<'_>, opts: &Opts) -> String {
    let overview = status.overview;
    let mut text = Text::new(opts);
    let scope = match overview.namespaces.as_deref() {
        None => "all namespaces".to_owned(),
        Some([name]) => format!("the namespace {name}"),
        Some(names) => format!("the namespaces {}", comma_list(names)),
    };
    text.wrapped(2, &clean(&format!("{} at {}, in {scope}", status.user, status.server)));

    let sections = [
        ("Workloads", "READY", overview.workloads.as_slice()),
        ("Routes", "HOSTS", overview.routes.as_slice()),
        ("Claims", "STATE", overview.claims.as_slice()),
        ("Nodes", "STATE", overview.nodes.as_deref().unwrap_or_default()),
    ];
    for (title, head, objects) in sections {
        if !objects.is_empty() {
            text.section(title, &table(head, objects).render(opts));
        }
    }

    let objects = || sections.iter().flat_map(|(_, _, objects)| *objects);
    for object in objects() {
        if let Some(pending) = &object.pending {
            text.styled(
                Tone::Dim,
                2,
                &clean(&format!("pending: {} {}: {pending}", object.kind, qualified_name(object))),
            );
        }
        let Some(problem) = &object.problem else { continue };
        text.separate();
        text.styled(Tone::Bad, 2, &clean(&format!("{} {}: {problem}", object.kind, qualified_name(object))));
        for line in &object.details {
            text.wrapped(6, &format!("  {line}"));
        }
    }

    text.separate();
    if objects().next().is_none() {
        text.line("No workloads, routes or claims.");
    } else if objects().all(|object| object.problem.is_none()) {
        text.styled(Tone::Good, 0, "No problems found.");
    }
    if !overview.unchecked.is_empty() {
        text.wrapped(
            0,
            &format!("Not checked, because you cannot list them: {}.", comma_list(&overview.unchecked)),
        );
    }
    text.out
}

fn table(summary: &'static str, objects: &[ObjectHealth]) -> Table {
    let mut table = Table::new(&["NAME", "KIND", summary, "HEALTH"]).optional_columns(&["KIND"]);
    for object in objects {
        let health = if object.problem.is_some() {
            toned(Tone::Bad, "unhealthy")
        } else {
            toned(Tone::Good, "healthy")
        };
        table.row([cell(qualified_name(object)), cell(&object.kind), cell(&object.summary), health]);
    }
    table
}

fn qualified_name(object: &ObjectHealth) -> String {
    if object.namespace.is_empty() {
        object.name.clone()
    } else {
        format!("{}/{}", object.namespace, object.name)
    }
}
