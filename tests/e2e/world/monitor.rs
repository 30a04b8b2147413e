//! Somebody outside who looks at a cluster all the while, and writes to its quorum store: what was seen, as numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{World, until, whether};

const SCRIPT: &str = include_str!("monitor.py");
const SOON: Duration = Duration::from_mins(2);

/// Looks ten times a second, until it is dropped.
pub struct Witness {
    child: Child,
    told: PathBuf,
    nodes: BTreeSet<String>,
}

/// What was seen in a while.
#[derive(Debug, Default)]
pub struct Seen {
    /// How often it was looked.
    pub looks: usize,
    /// How many masters' stores answered, and how often.
    pub masters: BTreeMap<usize, usize>,
    /// How many public agents served, and how often.
    pub public: BTreeMap<usize, usize>,
    /// Who did not answer at some look.
    pub away: BTreeSet<String>,
    /// The longest time without a write.
    pub quiet: Duration,
}

impl Witness {
    /// Begins to look. Whoever leaves the cluster or moves is missed from then on.
    pub fn of(world: &World) -> Self {
        let dir = world.dir().join("witness");
        fs::create_dir_all(&dir).expect("a folder");
        let trust = world.trust();
        let identity = trust.identity().expect("a certificate");
        fs::write(dir.join("ca.pem"), trust.ca_pem()).expect("written");
        fs::write(dir.join("certificate.pem"), &identity.certificate.pem).expect("written");
        fs::write(dir.join("key.pem"), identity.private_key_pem().as_bytes()).expect("written");
        let machines = world.machines();
        let of = |group: &str| -> BTreeMap<&String, String> {
            let all = machines.iter().filter(|(name, _)| name.starts_with(group));
            all.map(|(name, (address, _))| (name, address.to_string())).collect()
        };
        let (masters, public) = (of("masters-"), of("public-"));
        let nodes = masters.keys().chain(public.keys()).map(|name| (*name).clone()).collect();
        let json = |group: &BTreeMap<&String, String>| serde_json::to_string(group).expect("JSON");
        let told = dir.join("told");
        let child = Command::new("python3")
            .args(["-c", SCRIPT])
            .arg(&dir)
            .args([json(&masters), json(&public)])
            .stdin(Stdio::piped())
            .stdout(File::create(&told).expect("a file"))
            .spawn()
            .expect("`python3` starts");
        let witness = Self { child, told, nodes };
        until(SOON, "a first look at all", || {
            let away = witness.lines(0).last().map(|line| witness.away(line));
            away.map_or_else(
                || whether(false),
                |away| if away.is_empty() { Ok(()) } else { Err(format!("{away:?}")) },
            )
        });
        witness
    }

    /// How often was looked so far.
    pub fn looks(&self) -> usize {
        self.lines(0).len()
    }

    /// What was seen after so many looks.
    pub fn since(&self, looks: usize) -> Seen {
        let mut seen = Seen::default();
        for line in self.lines(looks) {
            seen.looks += 1;
            *seen.masters.entry(names(&line, 0).len()).or_default() += 1;
            *seen.public.entry(names(&line, 1).len()).or_default() += 1;
            seen.away.extend(self.away(&line));
            seen.quiet = seen.quiet.max(Duration::from_millis(number(&line, 3)));
        }
        seen
    }

    /// Ends: how many writes were taken, and how many of them each master has.
    pub fn end(mut self) -> (u64, BTreeMap<String, u64>) {
        self.child.stdin.take().expect("a pipe").write_all(b"\n").expect("it listens");
        until(SOON, "the last count", || whether(self.child.try_wait().expect("a child of ours").is_some()));
        let text = fs::read_to_string(&self.told).expect("what it told");
        let last = text.lines().last().and_then(|line| line.strip_prefix("end ")).expect("a last line");
        let (written, found) = last.split_once(' ').expect("two words");
        (written.parse().expect("a number"), serde_json::from_str(found).expect("a count of each master"))
    }

    fn lines(&self, from: usize) -> Vec<String> {
        let text = fs::read_to_string(&self.told).unwrap_or_default();
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().skip(from).map(str::to_owned).collect()
    }

    fn away(&self, line: &str) -> BTreeSet<String> {
        let here: BTreeSet<&str> = names(line, 0).into_iter().chain(names(line, 1)).collect();
        self.nodes.iter().filter(|node| !here.contains(node.as_str())).cloned().collect()
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Seen {
    /// Of how many masters the store answered at the least.
    pub fn least_masters(&self) -> usize {
        self.masters.keys().next().copied().unwrap_or_default()
    }

    /// How many public agents served at the least.
    pub fn least_public(&self) -> usize {
        self.public.keys().next().copied().unwrap_or_default()
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { looks, masters, public, away, quiet } = self;
        write!(
            f,
            "{looks} looks; masters' stores that answered: {masters:?}, public agents that served: {public:?}, "
        )?;
        write!(f, "away at some look: {away:?}, longest without a write: {quiet:?}")
    }
}

fn names(line: &str, word: usize) -> Vec<&str> {
    let names = line.split(' ').nth(word).unwrap_or_default().split(',');
    names.filter(|name| !name.is_empty() && *name != "-").collect()
}

fn number(line: &str, word: usize) -> u64 {
    line.split(' ').nth(word).and_then(|word| word.parse().ok()).unwrap_or_default()
}
