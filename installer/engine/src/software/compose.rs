//! Reads Compose files, and prepares them for `docker stack deploy`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use castrum_model::names::{Digest, ReleaseName};
use serde_json::{Map, Value, json};

use super::chart::{Chart, Files, Metadata, Package};
use crate::ops::Error;

/// The name that stands for a chart's in plans and listings.
pub const CHART_NAME: &str = "compose";
/// The service label that identifies the deployment that last changed a service.
const DEPLOYMENT_LABEL: &str = "castrum.internal/deployment";
const COMPOSE_FILE: &str = "compose.json";
/// The newest file format of Docker 20.10, which requires a `version`. The Compose Specification ignores that key.
const FORMAT_VERSION: &str = "3.9";
/// Swarm allows 64 characters in the name of a config or secret. The rest is for the suffix.
const MAX_NAME_PREFIX: usize = 51;

/// The keys of a service that `docker stack deploy` accepts but does not pass to Swarm (docker/cli, `cli/compose`:
/// `types.UnsupportedProperties` and `convert.Service`), with a replacement if there is one.
const IGNORED_KEYS: &[(&str, Option<&str>)] = &[
    ("build", Some("push the image to a registry, and set `image`")),
    ("cgroup_parent", None),
    ("cgroupns_mode", None),
    ("container_name", None),
    ("depends_on", Some("let the service retry, or order separate entries with `needs`")),
    ("devices", None),
    ("domainname", None),
    ("external_links", None),
    ("ipc", None),
    ("links", Some("use the service's name, or `aliases` under `networks`")),
    ("mac_address", None),
    ("network_mode", Some("use `networks`")),
    ("pid", None),
    ("privileged", Some("use `cap_add`")),
    ("restart", Some("use `deploy.restart_policy`")),
    ("security_opt", None),
    ("shm_size", Some("mount a volume of the type `tmpfs` at `/dev/shm`")),
    ("tmpfs", Some("use a volume of the type `tmpfs`")),
    ("userns_mode", None),
];

/// Reads a Compose file and the local files that it refers to. In the result, it refers to their copies.
pub fn read(path: &Path) -> Result<Chart, Error> {
    let files = read_files(path).map_err(|error| Error {
        message: format!("cannot use the Compose file `{}`: {}", path.display(), error.message),
        ..error
    })?;
    let metadata = Metadata { name: CHART_NAME.to_owned(), ..Metadata::default() };
    Ok(Chart { files, metadata, package: Package::default() })
}

fn read_files(path: &Path) -> Result<Files, Error> {
    let mut compose = parse(&fs::read_to_string(path).map_err(|error| Error::other(error.to_string()))?)?;
    if entries(&mut compose, "services").next().is_none() {
        return Err(Error::other("it has no `services`"));
    }
    let mut files = Files::new();
    let mut include = |reference: &mut Value| {
        let name = reference.as_str().ok_or_else(|| Error::other(format!("`{reference}` is not a path")))?;
        let content = fs::read(path.parent().unwrap_or(path).join(name));
        let copy = format!("file-{}", files.len());
        files.insert(
            copy.clone(),
            content.map_err(|error| Error::other(format!("cannot read `{name}`: {error}")))?,
        );
        *reference = copy.into();
        Ok::<(), Error>(())
    };
    for (name, service) in entries(&mut compose, "services") {
        check_service(name, service)?;
        match service.get_mut("env_file") {
            Some(Value::Array(references)) => references.iter_mut().try_for_each(&mut include)?,
            Some(reference) => include(reference)?,
            None => {}
        }
    }
    entries(&mut compose, "configs")
        .filter_map(|(_, config)| config.get_mut("file"))
        .try_for_each(&mut include)?;
    // The lock file has a digest of all files, against which a weak password could be guessed.
    if let Some((name, _)) = entries(&mut compose, "secrets").find(|(_, secret)| secret.contains_key("file"))
    {
        return Err(Error::other(format!("`secrets.{name}.file` is not supported"))
            .hint("write `environment: NAME` instead, and add `NAME: \"file:PATH\"` to the entry's `secrets` in the blueprint"));
    }
    compose["version"] = FORMAT_VERSION.into();
    files.insert(COMPOSE_FILE.to_owned(), compose.to_string().into());
    Ok(files)
}

fn parse(text: &str) -> Result<Value, Error> {
    let mut options = serde_saphyr::Options::default();
    // File modes are written as `0440`, and a snippet could show a secret.
    (options.legacy_octal_numbers, options.with_snippet) = (true, false);
    serde_saphyr::from_str_with_options(text, options).map_err(|error| Error::other(error.to_string()))
}

/// The named objects of a top-level section, such as `services`.
fn entries<'a>(
    compose: &'a mut Value,
    section: &str,
) -> impl Iterator<Item = (&'a String, &'a mut Map<String, Value>)> + use<'a> {
    let all = compose.get_mut(section).and_then(Value::as_object_mut).into_iter().flatten();
    all.filter_map(|(name, entry)| Some((name, entry.as_object_mut()?)))
}

fn check_service(name: &str, service: &Map<String, Value>) -> Result<(), Error> {
    if let Some((key, replacement)) = IGNORED_KEYS.iter().find(|(key, _)| service.contains_key(*key)) {
        let hint = replacement
            .map_or_else(|| "remove it".to_owned(), |replacement| format!("remove it; {replacement}"));
        return Err(Error::other(format!("Swarm would ignore `services.{name}.{key}`")).hint(hint));
    }
    let volumes = service.get("volumes").and_then(Value::as_array).into_iter().flatten();
    let mut sources = volumes.filter_map(|volume| volume.get("source").unwrap_or(volume).as_str());
    if let Some(source) = sources.find(|source| source.starts_with(['.', '~'])) {
        return Err(Error::other(format!(
            "`services.{name}.volumes` mounts `{source}`, which the nodes do not have"
        ))
        .hint("use `configs` for files, a named volume for data, or an absolute path on the nodes"));
    }
    Ok(())
}

/// The input of one `docker stack deploy`.
#[derive(Debug)]
pub struct StackInput {
    /// A tar archive with `compose.json`, the files that it refers to, and the shell script `variables`.
    pub archive: Vec<u8>,
    /// The names in the swarm of the services, and of the volumes that are not external.
    pub services: BTreeSet<String>,
    pub volumes: BTreeSet<String>,
}

impl StackInput {
    /// Labels the services of a chart from [`read`] with `deployment_id`. Swarm's configs and secrets are immutable,
    /// so their names get a suffix that depends on their content and on the secret `salt`.
    pub fn new(
        name: &ReleaseName,
        chart: &Chart,
        variables: &Map<String, Value>,
        deployment_id: &str,
        salt: &str,
    ) -> Result<Self, Error> {
        let mut files = chart.files.clone();
        files.insert("variables".to_owned(), exports(variables)?.into());
        let mut compose: Value =
            serde_json::from_slice(&files[COMPOSE_FILE]).expect("`read` wrote this file");
        let unset = |variable: &str| {
            Error::other(format!("the Compose file uses the variable `{variable}`, which is not set"))
                .hint(format!("add it to `software.{name}.secrets`, or write `$$` for a literal `$`"))
        };
        if let Some(variable) =
            required_variables(&compose.to_string()).find(|variable| !variables.contains_key(*variable))
        {
            return Err(unset(variable));
        }
        for (_, secret) in entries(&mut compose, "secrets") {
            let Some(variable) = secret.remove("environment").as_ref().map(text) else { continue };
            files.insert(
                format!("secret-{variable}"),
                text(variables.get(&variable).ok_or_else(|| unset(&variable))?).into(),
            );
            secret.insert("file".to_owned(), format!("secret-{variable}").into());
        }
        let full_name =
            |key: &str, entry: Option<&Value>| entry.map_or_else(|| format!("{name}_{key}"), text);
        for section in ["configs", "secrets"] {
            for (key, object) in entries(&mut compose, section) {
                let Some(content) = object.get("file").and_then(|file| files.get(file.as_str()?)) else {
                    continue;
                };
                let prefix = full_name(key, object.get("name"));
                let suffix = Digest::of_json(&(salt, name, &prefix, Digest::of(content)));
                object.insert(
                    "name".to_owned(),
                    format!("{prefix:.MAX_NAME_PREFIX$}_{}", suffix.short()).into(),
                );
            }
        }
        let mut services = BTreeSet::new();
        for (key, service) in entries(&mut compose, "services") {
            add_label(service, deployment_id)
                .ok_or_else(|| Error::other(format!("`services.{key}.deploy` is not valid")))?;
            services.insert(full_name(key, None));
        }
        let volumes = compose["volumes"].as_object().into_iter().flatten();
        let volumes =
            volumes.filter(|(_, volume)| volume.get("external").is_none_or(|external| *external == false));
        let volumes = volumes.map(|(key, volume)| full_name(key, volume.get("name"))).collect();
        files.insert(COMPOSE_FILE.to_owned(), compose.to_string().into());
        Ok(Self { archive: archive(&files), services, volumes })
    }
}

/// Returns `None` if `deploy` or its `labels` have the wrong type.
fn add_label(service: &mut Map<String, Value>, deployment_id: &str) -> Option<()> {
    let deploy = service.entry("deploy").or_insert_with(|| json!({})).as_object_mut()?;
    match deploy.entry("labels").or_insert_with(|| json!({})) {
        Value::Array(labels) => labels.push(format!("{DEPLOYMENT_LABEL}={deployment_id}").into()),
        labels => drop(labels.as_object_mut()?.insert(DEPLOYMENT_LABEL.to_owned(), deployment_id.into())),
    }
    Some(())
}

/// The variables in `$NAME` and `${NAME}`, which have no default. Docker replaces an unset one with nothing.
fn required_variables(compose: &str) -> impl Iterator<Item = &str> {
    compose.split("$$").flat_map(|part| part.split('$').skip(1)).filter_map(|reference| {
        let braced = reference.strip_prefix('{');
        let rest = braced.unwrap_or(reference);
        let (name, after) = rest.split_at(
            rest.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(rest.len()),
        );
        (!name.is_empty() && (braced.is_none() || after.starts_with('}'))).then_some(name)
    })
}

/// A shell script that exports `variables`, whose names the blueprint's validation has checked.
fn exports(variables: &Map<String, Value>) -> Result<String, Error> {
    let export = |(name, value): (&String, &Value)| {
        if name.starts_with("DOCKER_") {
            return Err(Error::other(format!("the variable `{name}` would configure Docker itself"))
                .hint("give it another name"));
        }
        Ok(format!("export {name}='{}'\n", text(value).replace('\'', r"'\''")))
    };
    variables.iter().map(export).collect()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn archive(files: &Files) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        builder.append_data(&mut header, path, content.as_slice()).expect("the path is a plain file name");
    }
    builder.into_inner().expect("writing to memory cannot fail")
}

#[cfg(test)]
mod tests {
    use std::io::read_to_string;

    use super::*;

    const SHOP: &str = "
services:
  web:
    image: shop:${TAG:-1}
    command: echo $$HOME
    secrets: [{source: token, mode: 0440}]
    deploy: {labels: [team=shop]}
configs: {page: {file: ./page.html}}
secrets: {token: {environment: TOKEN}}
volumes: {data: , shared: {external: true}}
";

    fn chart(compose: &str) -> Result<Chart, Error> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("compose.yaml"), compose).unwrap();
        fs::write(dir.path().join("page.html"), "hello").unwrap();
        read(&dir.path().join("compose.yaml"))
    }

    fn input(compose: &str, token: &str) -> Result<StackInput, Error> {
        let variables = Map::from_iter([("TOKEN".to_owned(), token.into())]);
        StackInput::new(&"shop".parse().unwrap(), &chart(compose)?, &variables, "id", "salt")
    }

    fn file(input: &StackInput, path: &str) -> String {
        let mut archive = tar::Archive::new(input.archive.as_slice());
        let mut entries = archive.entries().unwrap().map(Result::unwrap);
        read_to_string(entries.find(|entry| entry.path().unwrap() == Path::new(path)).unwrap()).unwrap()
    }

    #[test]
    fn a_changed_secret_renames_only_that_secret() {
        let (first, second) = (input(SHOP, "it's").unwrap(), input(SHOP, "other").unwrap());
        let [before, after] =
            [&first, &second].map(|input| serde_json::from_str::<Value>(&file(input, COMPOSE_FILE)).unwrap());
        assert_ne!(before["secrets"]["token"]["name"], after["secrets"]["token"]["name"]);
        assert_eq!(before["configs"], after["configs"]);
        assert_eq!(file(&first, &text(&before["configs"]["page"]["file"])), "hello");
        assert_eq!(file(&first, &text(&before["secrets"]["token"]["file"])), "it's");
        assert_eq!(file(&first, "variables"), "export TOKEN='it'\\''s'\n");
        let web = &before["services"]["web"];
        assert_eq!(web["deploy"]["labels"], json!(["team=shop", "castrum.internal/deployment=id"]));
        assert_eq!(web["secrets"][0]["mode"], 0o440);
        assert_eq!(
            (first.services, first.volumes),
            (["shop_web".to_owned()].into(), ["shop_data".to_owned()].into())
        );
    }

    #[test]
    fn settings_that_would_not_take_effect_are_refused() {
        for (from, to, reason) in [
            ("command:", "build:", "would ignore `services.web.build`"),
            ("command: echo $$HOME", "volumes: ['./html:/html']", "mounts `./html:/html`"),
            ("environment: TOKEN", "file: ./page.html", "`secrets.token.file` is not supported"),
            ("./page.html", "./absent.html", "cannot read `./absent.html`"),
            ("${TAG:-1}", "${TAG}", "variable `TAG`"),
            ("$$HOME", "$$$HOME", "variable `HOME`"),
            ("environment: TOKEN", "environment: KEY", "variable `KEY`"),
        ] {
            let error = input(&SHOP.replace(from, to), "token").unwrap_err();
            assert!(error.message.contains(reason), "{error}");
        }
    }
}
