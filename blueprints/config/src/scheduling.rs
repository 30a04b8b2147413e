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
        let ignored = fields.into_iter().filter(|(field, is_set)| *is_set && !is_read(field));
        problems.extend(ignored.map(|(field, _)| Problem {
            keys: ["groups", name.as_str(), field].map(str::to_owned).into(),
            code: Code::Conflict,
            message: format!(
                "the stack `{}` does not support `{field}`: none of its templates reads it",
                stack.name
            ),
            hint: Some(format!("remove `{field}`")),
        }));
        if group.autoscale.is_some() && !stack.kubernetes {
            problems.push(Problem {
                keys: ["groups", name.as_str(), "autoscale"].map(str::to_owned).into(),
                code: Code::Conflict,
                message: format!(
                    "`autoscale` follows Kubernetes pods, which the stack `{}` lacks",
                    stack.name
                ),
                hint: Some("set `count` instead".to_owned()),
            });
        }
    }

    let populated = || blueprint.groups.values().filter(|group| group.count > 0);
    // `check` already warns about a cluster that has only masters.
    let has_agents = populated().any(|group| group.role != Role::Master);
    if has_agents && is_read("schedulable") && !populated().any(Group::is_schedulable) {
        problems.push(Problem {
            keys: vec!["groups".to_owned()],
            code: Code::Advice,
            message: "no node is schedulable, so the cluster cannot run workloads".to_owned(),
            hint: Some("add a group with `role: agent`, or set `schedulable: true` on a group".to_owned()),
        });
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
        (nodes > capacity).then(|| Problem {
            keys: vec!["groups".to_owned()],
            code: Code::Advice,
            message: format!("only {capacity} of the {nodes} nodes get a /{prefix} from {range}"),
            hint: Some("choose a larger range before you create the cluster".to_owned()),
        })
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
