//! Reads structs and enums with their doc comments and serde attributes from rustfmt-formatted source code.

/// A type, field or variant.
#[derive(Default)]
pub struct Item {
    pub name: String,
    /// The type of a field, or the content of a variant.
    pub rust_type: String,
    pub doc: String,
    attributes: String,
}

impl Item {
    /// The value of an attribute such as `rename = "type"`.
    fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.split_once(&format!("{name} = \""))?.1.split('"').next()
    }
}

/// A struct with its fields, or an enum with its variants.
pub struct Definition {
    pub item: Item,
    pub is_enum: bool,
    pub members: Vec<Item>,
}

impl Definition {
    /// Whether the type is parsed from a string by its own code.
    pub fn has_string_form(&self) -> bool {
        self.item.attribute("try_from").is_some()
    }

    /// The name of a member in YAML.
    pub fn key(&self, member: &Item) -> String {
        if let Some(name) = member.attribute("rename") {
            return name.to_owned();
        }
        let case = self.item.attribute("rename_all");
        let mut key = String::new();
        for c in member.name.chars() {
            match case {
                Some("camelCase") if key.ends_with('_') => {
                    key.pop();
                    key.push(c.to_ascii_uppercase());
                }
                Some("camelCase") if !key.is_empty() => key.push(c),
                Some("kebab-case") if !key.is_empty() && c.is_uppercase() => {
                    key.extend(['-', c.to_ascii_lowercase()]);
                }
                _ => key.push(c.to_ascii_lowercase()),
            }
        }
        if self.has_string_form() { format!("{key}:...") } else { key }
    }
}

/// The top-level structs and enums of some source code.
pub struct Definitions {
    source: String,
    all: Vec<Definition>,
}

impl Definitions {
    /// Finds the definitions. Each attribute, field and variant must be on one line.
    pub fn parse(source: String) -> Self {
        let mut all = Vec::new();
        let mut next = Item::default();
        let mut open: Option<Definition> = None;
        for line in source.lines() {
            let text = line.trim().trim_start_matches("pub ");
            if let Some(doc) = text.strip_prefix("///") {
                next.doc.push_str(doc);
            } else if text.starts_with("#[") {
                next.attributes.push_str(text);
            } else if !text.starts_with("//") {
                let item = std::mem::take(&mut next);
                if line == "}" {
                    all.extend(open.take());
                } else if let Some(definition) = &mut open {
                    let text = text.trim_end_matches([',', ')']);
                    let (name, rust_type) = text.split_once([':', '(']).unwrap_or((text, ""));
                    let name = name.to_owned();
                    let rust_type = rust_type.trim().to_owned();
                    definition.members.push(Item { name, rust_type, ..item });
                } else if let Some((keyword, rest)) = line.trim_start_matches("pub ").split_once(' ')
                    && matches!(keyword, "struct" | "enum")
                    && let Some(name) = rest.strip_suffix(" {")
                {
                    let item = Item { name: name.to_owned(), ..item };
                    open = Some(Definition { item, is_enum: keyword == "enum", members: Vec::new() });
                }
            }
        }
        Self { source, all }
    }

    fn find(&self, name: &str) -> Option<&Definition> {
        self.all.iter().find(|definition| definition.item.name == name)
    }

    /// The doc comment of a field; empty if there is none.
    pub fn field_doc(&self, definition: &str, field: &str) -> &str {
        let mut members = self.find(definition).into_iter().flat_map(|found| &found.members);
        members.find(|member| member.name == field).map_or("", |member| member.doc.as_str())
    }

    /// The members of a definition, with flattened structs expanded.
    pub fn members<'a>(&'a self, definition: &'a Definition) -> Vec<&'a Item> {
        let mut members = Vec::new();
        for member in &definition.members {
            match self.find(&member.rust_type) {
                Some(inner) if member.attributes.contains("flatten") => members.extend(self.members(inner)),
                _ => members.push(member),
            }
        }
        members
    }

    /// The definition `name` and all definitions that it uses, breadth first.
    pub fn reachable_from(&self, name: &str) -> Vec<&Definition> {
        let mut found = vec![self.find(name).expect("the root type is defined")];
        let mut index = 0;
        while let Some(definition) = found.get(index).copied() {
            let members = self.members(definition);
            for word in members.iter().flat_map(|member| member.rust_type.split(['<', '>', ',', ' '])) {
                if !found.iter().any(|known| known.item.name == word) {
                    found.extend(self.find(word));
                }
            }
            index += 1;
        }
        found
    }

    /// Describes a Rust type in YAML terms, with a link to the section of a struct or enum.
    pub fn describe(&self, rust_type: &str) -> String {
        match rust_type.strip_suffix('>').and_then(|generic| generic.split_once('<')) {
            Some(("Vec" | "BTreeSet", inner)) => format!("list of {}", self.describe(inner)),
            Some(("BTreeMap", inner)) => {
                format!("map of {}", self.describe(inner.split_once(", ").map_or(inner, |(_, value)| value)))
            }
            Some((_, inner)) => self.describe(inner),
            None if self.find(rust_type).is_some() => format!("[{rust_type}](#{})", rust_type.to_lowercase()),
            None => match rust_type {
                "bool" => "boolean",
                "u8" | "u16" | "u32" | "u64" | "i64" => "integer",
                "f64" => "number",
                "Value" => "any",
                _ => "string",
            }
            .to_owned(),
        }
    }

    /// Whether a field is required or optional, or its default if a function returns that as a literal.
    pub fn presence(&self, definition: &Definition, field: &Item) -> String {
        let function =
            field.attribute("default").and_then(|name| self.source.split_once(&format!("fn {name}()")));
        if let Some(body) = function.and_then(|(_, rest)| rest.lines().nth(1)) {
            return format!("default `{}`", body.trim().trim_end_matches(".to_owned()"));
        }
        let has_default = [field, &definition.item].iter().any(|item| item.attributes.contains("default"));
        if has_default || field.rust_type.starts_with("Option<") { "optional" } else { "required" }.to_owned()
    }
}
