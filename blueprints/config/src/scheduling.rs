//! Checks the groups' `taints`, `schedulable` and `ingress` against the stack, which may not support them.

use castrum_model::names::Role;

use crate::blueprint::{Blueprint, Group, NodeKind};
use crate::document::{Code, Problem};
use crate::stack::{Stack, container_ranges};

/// An error for each field that the stack would ignore, and warnings about nodes that could run no workloads.
pub fn check_scheduling(blueprint: &Blueprint, stack: &Stack) -> Vec<Problem> {
    let variables: Vec<_> = stack.components.values().map(|component| stack.variables(component)).collect();
    let is_read = |field: &str| variables.iter().any(|read| read.contains_node_field(field));
    let has_ingress = stack.declared_components().any(|(_, component)| component.ingress);

    let mut problems = Vec::new();
    for (name, group) in &blueprint.groups {
        let fields = [
            ("taints", !group.taints.is_empty()),
            ("schedulable", group.schedulable.is_some()),
            ("ingress", group.kind() != NodeKind::from(group.role) && !has_ingress),
        ];
        let mut refuse = |field: &str, message: String, hint: &str| {
            problems.push(Problem::new(&["groups", name.as_str(), field], Code::Conflict, message, hint));
        };

        let stack_name = &stack.name;
        for (field, _) in fields.into_iter().filter(|(field, is_set)| *is_set && !is_read(field)) {
            let message = format!(
                "the stack `{stack_name}` does not support `{field}`: none of its templates reads it"
            );
            refuse(field, message, &format!("remove `{field}`"));
        }
        if group.autoscale.is_some() && !stack.kubernetes {
            let message =
                format!("`autoscale` follows Kubernetes pods, which the stack `{stack_name}` lacks");
            refuse("autoscale", message, "set `count` instead");
        }
    }

    let populated = || blueprint.groups.values().filter(|group| group.count > 0);
    // `check` already warns about a cluster that has only masters.
    let has_agents = populated().any(|group| group.role != Role::Master);
    if has_agents && is_read("schedulable") && !populated().any(Group::is_schedulable) {
        let message = "no node is schedulable, so the cluster cannot run workloads";
        let hint = "add a group with `role: agent`, or set `schedulable: true` on a group";
        problems.push(Problem::new(&["groups"], Code::Advice, message, hint));
    }

    problems.extend(small_ranges(blueprint, stack));
    problems
}

/// A warning for each container range that has no room for some nodes. A flag may still give nodes smaller parts.
fn small_ranges(blueprint: &Blueprint, stack: &Stack) -> impl Iterator<Item = Problem> {
    let nodes: u32 = blueprint.groups.values().map(|group| group.count).sum();
    container_ranges(blueprint, stack).into_iter().filter_map(move |range| {
        let prefix = stack.declared_component(&range.component)?.settings[&range.setting].node_prefix?;
        let capacity = 1_u32 << prefix.saturating_sub(range.range.prefix_len());
        let message = format!("only {capacity} of the {nodes} nodes get a /{prefix} from {range}");
        let hint = "choose a larger range before you create the cluster";
        (nodes > capacity).then(|| Problem::new(&["groups"], Code::Advice, message, hint))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::StackFiles;
    use crate::stacks;

    fn problems(files: &StackFiles, agents: &str) -> Vec<(Code, String)> {
        let text = format!(
            "apiVersion: castrum/v1\nname: a\nsites: {{a: {{provider: sim}}}}\n\
             groups: {{masters: {{role: master}}, agents: {{role: agent, {agents}}}}}\n"
        );
        let blueprint =
            crate::check::check(&crate::document::read("a.yaml", text.as_bytes())).unwrap().blueprint;
        let stack = Stack::read(files).unwrap();
        let problems = check_scheduling(&blueprint, &stack);
        problems.into_iter().map(|problem| (problem.code, problem.keys.join("."))).collect()
    }

    #[test]
    fn pod_range_must_have_room_for_every_node() {
        let kubernetes = stacks::files("kubernetes").unwrap();
        assert_eq!(problems(&kubernetes, "count: 1000}, more: {role: agent, count: 23"), []);
        let warning = (Code::Advice, "groups".to_owned());
        assert_eq!(problems(&kubernetes, "count: 1000}, more: {role: agent, count: 24"), [warning]);
    }

    #[test]
    fn scheduling_fields_need_a_stack_that_reads_them() {
        let kubernetes = stacks::files("kubernetes").unwrap();
        let both = "taints: [\"a:NoSchedule\"], schedulable: true";
        assert_eq!(problems(&kubernetes, both), []);
        let errors =
            ["taints", "schedulable"].map(|field| (Code::Conflict, format!("groups.agents.{field}")));
        assert_eq!(problems(&stacks::example(), both), errors);
        assert_eq!(problems(&kubernetes, "schedulable: false"), [(Code::Advice, "groups".to_owned())]);
    }
}
