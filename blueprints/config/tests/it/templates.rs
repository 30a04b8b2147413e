//! Users' stacks, also those in stored inputs and backups, must render the same in every release.

use castrum_config::render::parse_templates;
use castrum_config::stack::Stack;
use castrum_config::stacks;
use serde_json::json;

/// Handlebars 7 renders each of these differently.
#[test]
fn template_language_is_stable() {
    let cases = [
        ("{{#if labels}}some{{else}}none{{/if}}", "none"),
        ("{{#with count}}some{{else}}none{{/with}}", "none"),
        ("{{#if count}}a{{elseif nodes}}b{{/if}}", "b"),
        ("{{len \"é\"}}", "2"),
        ("{{#each nodes as |peer|}}\n{{> peer}}\n{{/each}}\n", "masters-1\n"),
        ("  key: {{> lines}}\n", "  key: a\n b\n\n"),
        ("{{#if nodes}}\na\n{{/if}}  ", "a\n  "),
    ];
    let partials = [("peer", "{{peer.name}}\n"), ("lines", "a\nb\n")];

    let mut stack = Stack::read(&stacks::example()).unwrap();
    stack.templates.extend(partials.map(|(path, text)| (path.to_owned(), text.to_owned())));
    let templates = parse_templates(&stack).unwrap();

    let variables = json!({ "labels": {}, "count": 0, "nodes": [{ "name": "masters-1" }] });
    for (template, expected) in cases {
        assert_eq!(templates.render_template(template, &variables).unwrap(), expected, "{template}");
    }
}
