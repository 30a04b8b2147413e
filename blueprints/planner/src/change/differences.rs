//! Two makeups of one component, difference by difference. What a setting means is told by where it is read, unless the
//! stack says otherwise.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::render::mentions_in;
use castrum_config::stack::{Class, Component, PROGRAM, Undo};
use castrum_model::names::ComponentName;

use super::{Difference, Holding};
use crate::lock::Attribute;
use crate::lock::Makeup;

const CONFIG: &str = "its process reads another file";
const AGAIN: &str = "its process is told to read the file again";
const KEYS: &str = "its process reads those of its node, and they are to be other ones";
const FOUNDED: &str = "it is read only when the component is founded, and would have no effect";
const UNRECORDED: &str = "the lock file does not tell what was applied";

/// A component as it shall be, to be compared with what it was.
pub(super) struct Pair<'a> {
    pub(super) name: &'a ComponentName,
    pub(super) component: &'a Component,
    pub(super) templates: &'a BTreeMap<String, String>,
    pub(super) wanted: &'a Makeup,
}

/// What no component of the stack is any more.
pub(super) fn removal(known: &[Makeup]) -> Vec<Difference> {
    let Some(last) = known.last() else { return Vec::new() };
    let stopped = "it is stopped, and its data stays where it is".to_owned();
    let (class, reason) = match (last.quorum, &last.unit) {
        (true, _) => (Class::Forbidden, "it is the quorum store, and what it holds would be lost".to_owned()),
        (false, Some(_)) => (Class::Restart, stopped),
        (false, None) => (Class::Live, "nothing of it runs".to_owned()),
    };
    let remedy = last.quorum.then(|| "take the component back into the stack".to_owned());
    vec![Difference { remedy, ..plain(Attribute::Removed, class, reason) }]
}

fn plain(attribute: Attribute, class: Class, reason: impl Into<String>) -> Difference {
    let reason = reason.into();
    Difference { attribute, from: None, to: None, class, undo: Undo::Reversible, reason, remedy: None }
}

impl Pair<'_> {
    /// The differences to each of `known`; of those with the same subject, the worst.
    pub(super) fn to_all(&self, known: &[Makeup], holding: &Holding) -> Vec<Difference> {
        let mut worst: BTreeMap<Attribute, Difference> = BTreeMap::new();
        for difference in known.iter().flat_map(|before| self.to(before, holding)) {
            let kept = worst.entry(difference.attribute.clone()).or_insert_with(|| difference.clone());
            if (difference.class, difference.undo) > (kept.class, kept.undo) {
                *kept = difference;
            }
        }
        let differing: usize = holding.differing.values().map(BTreeSet::len).sum();
        if known.is_empty() && differing > 0 {
            return vec![self.unrecorded()];
        }
        let nodes = (worst.is_empty() && differing > holding.rekeyed).then(|| self.surroundings());
        let keys = (holding.rekeyed > 0).then(|| plain(Attribute::Credentials, self.of_process(), KEYS));
        worst.into_values().chain(nodes).chain(keys).collect()
    }

    fn to(&self, before: &Makeup, holding: &Holding) -> Vec<Difference> {
        let mut all = self.roles(before);
        let versions = self.versions(before, self.may_go_back(holding));
        if versions.is_empty() && before.bundle != self.wanted.bundle {
            all.push(plain(Attribute::Files, self.of_process(), "its process reads other files"));
        }
        all.extend(versions);
        all.extend(self.account(before));
        all.extend(self.folders(before));
        all.extend(self.settings(before));
        all.extend(self.texts(before));
        if before.founding.is_some() && before.founding != self.wanted.founding {
            let class = self.component.changes.founding.unwrap_or(Class::Forbidden);
            let keep = || "keep `membership.found` in the stack as it was".to_owned();
            all.push(Difference {
                remedy: (class == Class::Forbidden).then(keep),
                ..plain(Attribute::Bootstrap, class, FOUNDED)
            });
        }
        if before.watched != self.wanted.watched {
            all.push(plain(Attribute::Checks, Class::Live, "no process reads them"));
        }
        if before.reload != self.wanted.reload {
            all.push(plain(Attribute::ReloadedFiles, Class::Live, "no process reads it"));
        }
        all
    }

    /// What it takes when something changes that a process reads, if there is one.
    fn of_process(&self) -> Class {
        if self.wanted.unit.is_some() { Class::Restart } else { Class::Live }
    }

    /// What it takes when one of its config files changes: whoever is to learn what a reload takes up is restarted.
    fn of_file(&self, path: &str, before: &Makeup) -> Class {
        let reloads = before.reload == self.wanted.reload && self.wanted.reload.contains(path);
        if reloads { self.of_process().min(Class::Reload) } else { self.of_process() }
    }

    fn roles(&self, before: &Makeup) -> Vec<Difference> {
        let left: BTreeSet<_> = before.roles.difference(&self.wanted.roles).collect();
        let quorum = before.quorum || self.wanted.quorum;
        if before.roles == self.wanted.roles || (left.is_empty() && !quorum) {
            return Vec::new();
        }
        let names = |roles: &BTreeSet<castrum_model::names::Role>| {
            roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(", ")
        };
        let (class, reason) = if quorum {
            (Class::Forbidden, "it is a quorum store, whose members are the masters")
        } else {
            (self.of_process(), "it is stopped where it is no longer carried")
        };
        let (from, to) = (names(&before.roles), names(&self.wanted.roles));
        let remedy = quorum.then(|| format!("leave its roles at {from}"));
        vec![Difference { from: Some(from), to: Some(to), remedy, ..plain(Attribute::Roles, class, reason) }]
    }

    /// Whether a version may be gone back to however far that is. What a quorum store holds stays as it was until its last member has
    /// left that version; of all else each node has taken its own further by itself, so that nobody may have.
    fn may_go_back(&self, holding: &Holding) -> bool {
        if self.component.quorum {
            return holding.same > 0;
        }
        holding.differing.is_empty() && holding.unknown == 0
    }

    fn versions(&self, before: &Makeup, still: bool) -> Vec<Difference> {
        let differing = self.wanted.versions.iter().filter_map(|(package, to)| {
            let from = before.versions.get(package)?;
            (from != to).then_some((package, from, to))
        });
        let rule = self.component.changes.versions.as_ref();
        let difference = |(package, from, to): (&String, &String, &String)| {
            let ends = Difference {
                from: Some(from.clone()),
                to: Some(to.clone()),
                ..plain(Attribute::Version(package.clone()), self.of_process(), PROGRAM)
            };
            match rule.filter(|rule| rule.package == *package) {
                Some(rule) => {
                    let step = rule.judge(from, to, still);
                    let class = if step.class == Class::Forbidden { step.class } else { self.of_process() };
                    Difference { class, undo: step.undo, reason: step.reason, remedy: step.remedy, ..ends }
                }
                // Whoever keeps data may have written it in a newer form.
                None if !self.wanted.folders.is_empty() => Difference { undo: Undo::Compensable, ..ends },
                None => ends,
            }
        };
        differing.map(difference).collect()
    }

    fn account(&self, before: &Makeup) -> Option<Difference> {
        if before.account == self.wanted.account {
            return None;
        }
        let name = |account: &Option<String>| account.clone().unwrap_or_else(|| "root".to_owned());
        let (from, to) = (name(&before.account), name(&self.wanted.account));
        let kept = before.folders.keys().any(|path| self.wanted.folders.contains_key(path));
        let (class, reason, remedy) = if kept {
            let remedy = Some(format!("leave the account at `{from}`"));
            (Class::Forbidden, "what is in its data folders belongs to the account before", remedy)
        } else {
            (self.of_process(), "its process runs as somebody else", None)
        };
        Some(Difference {
            from: Some(from),
            to: Some(to),
            remedy,
            ..plain(Attribute::Account, class, reason)
        })
    }

    fn folders(&self, before: &Makeup) -> Vec<Difference> {
        let wanted = &self.wanted.folders;
        let gone = before.folders.keys().filter(|path| !wanted.contains_key(*path)).map(|path| Difference {
            remedy: Some(format!("leave the folder `{path}` in the stack")),
            ..plain(
                Attribute::Directory(path.clone()),
                Class::Forbidden,
                "the data in it would be left behind, and the component would begin with none",
            )
        });
        let other = wanted.iter().filter_map(|(path, to)| {
            let from = before.folders.get(path);
            let reason = if from.is_some() { "owner and mode are set" } else { "it is made" };
            (from != Some(to) && before.account == self.wanted.account).then(|| Difference {
                from: from.cloned(),
                to: Some(to.clone()),
                ..plain(Attribute::Directory(path.clone()), Class::Live, reason)
            })
        });
        gone.chain(other).collect()
    }

    fn settings(&self, before: &Makeup) -> Vec<Difference> {
        let differing = self.wanted.settings.iter().filter_map(|(setting, to)| {
            let from = before.settings.get(setting)?;
            (from != to).then_some((setting, from, to))
        });
        differing.map(|(setting, from, to)| self.setting(setting, &word(from), &word(to), before)).collect()
    }

    fn setting(&self, setting: &str, from: &str, to: &str, before: &Makeup) -> Difference {
        let (mut class, mut reason) = self.readers(setting, before);
        let rule = self.component.changes.settings.get(setting);
        if let Some(rule) = rule {
            class = rule.class.unwrap_or(class);
            reason.clone_from(&rule.reason);
        }
        let remedy = (class == Class::Forbidden).then(|| {
            format!("set `stack.settings.{}.{setting}` back to {from}, or make another cluster", self.name)
        });
        Difference {
            from: Some(from.to_owned()),
            to: Some(to.to_owned()),
            undo: rule.map(|rule| rule.undo).unwrap_or_default(),
            remedy,
            ..plain(Attribute::Setting(setting.to_owned()), class, reason)
        }
    }

    /// What a setting's change takes, by where it is read.
    fn readers(&self, setting: &str, before: &Makeup) -> (Class, String) {
        let word = format!("settings.{setting}");
        let founding = self.component.membership.as_ref().map(|membership| as_text(&membership.found));
        if founding.is_some_and(|text| mentions_in(&text, &word)) {
            return (Class::Forbidden, FOUNDED.to_owned());
        }
        match self.reading(&[&word], before) {
            (Class::Live, _) => (Class::Live, "no process reads it".to_owned()),
            (class, None) => (class, "its unit names it".to_owned()),
            (Class::Reload, Some(path)) => {
                (Class::Reload, format!("its process is told to read `{path}` again"))
            }
            (class, Some(path)) => (class, format!("its process reads it in `{path}`")),
        }
    }

    /// What it takes when what some of `words` stands for changes, and the config file by which it does; `None` for the unit.
    fn reading(&self, words: &[&str], before: &Makeup) -> (Class, Option<&str>) {
        let mentions = |template: &String| words.iter().any(|word| self.template_mentions(template, word));
        let files = self.component.config.iter().filter(|(_, template)| mentions(template));
        let files = files.map(|(path, _)| (self.of_file(path, before), Some(path.as_str())));
        let unit = self.component.unit.iter().filter(|unit| mentions(unit)).map(|_| (Class::Restart, None));
        let worst = files.chain(unit).rev().max_by_key(|(class, _)| *class);
        worst.unwrap_or((Class::Live, None))
    }

    fn template_mentions(&self, template: &str, word: &str) -> bool {
        self.templates.get(template).is_some_and(|text| mentions_in(text, word))
    }

    fn texts(&self, before: &Makeup) -> Vec<Difference> {
        let (old, new) = (&before.config, &self.wanted.config);
        let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let differing = paths.into_iter().filter(|path| old.get(*path) != new.get(*path));
        let told = |path: &String| {
            let class = self.of_file(path, before);
            plain(
                Attribute::ConfigFile(path.clone()),
                class,
                if class == Class::Reload { AGAIN } else { CONFIG },
            )
        };
        let mut all: Vec<Difference> = differing.map(told).collect();
        if before.unit != self.wanted.unit {
            all.push(plain(Attribute::Unit, Class::Restart, "its process is started in another way"));
        }
        all
    }

    /// Nothing of the component itself is otherwise: then it is what its files say of the cluster.
    fn surroundings(&self) -> Difference {
        let (class, _) = self.reading(&["node.", "masters", "nodes", "cluster."], self.wanted);
        let reason = match class {
            Class::Live => "no process reads it",
            _ => "its files name nodes, and the nodes have changed",
        };
        plain(Attribute::Nodes, class, reason)
    }

    /// Whoever applied it wrote nothing down: then only what cannot do harm is taken for harmless.
    fn unrecorded(&self) -> Difference {
        let (changes, keeps) = (&self.component.changes, !self.wanted.folders.is_empty());
        let fixed = keeps || self.wanted.founding.is_some() || changes.versions.is_some();
        if !fixed {
            return plain(Attribute::Unknown, self.of_process(), UNRECORDED);
        }
        let remedy = "take the lock file back from version control".to_owned();
        Difference { remedy: Some(remedy), ..plain(Attribute::Unknown, Class::Forbidden, UNRECORDED) }
    }
}

fn word(value: &serde_json::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn as_text(data: &impl serde::Serialize) -> String {
    serde_json::to_string(data).expect("a component is plain data")
}
