//! The JSON and YAML output of all commands. `docs/reference/output.schema.json` is generated from these types.

#![expect(clippy::struct_field_names, reason = "the names are those of the JSON output")]

mod lists;
mod plan;
mod results;
mod runs;
mod status;

use castrum_engine::ops::{
    AdminCert, BundleInfo, LogLine, PackageDetails, PackageInfo, PushedImage, StoredImage, SupportBundle,
    VolumeInfo,
};
use castrum_planner::software::ReleaseInfo;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::events::RunInfo;
use super::style;

pub use lists::*;
pub use plan::*;
pub use results::*;
pub use runs::*;
pub use status::*;

/// Changes when a field is removed or changes its meaning. New fields and kinds may appear at any time.
const FORMAT_VERSION: u32 = 1;

/// Every document, with the command that prints it.
#[derive(Serialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Document<'a> {
    /// `status`.
    Status(Status<'a>),
    /// `status` with a kubeconfig.
    UserStatus(&'a UserStatus<'a>),
    /// `status --node`.
    Node(NodeDetails<'a>),
    /// `preflight`.
    Preflight(Preflight<'a>),
    /// `get nodes`.
    Nodes(List<Node<'a>>),
    /// `get components`.
    Components(List<Component<'a>>),
    /// `get resources`.
    Resources(List<Resource<'a>>),
    /// `get checks`.
    Checks(List<Check<'a>>),
    /// `get firewall`.
    Firewall(List<RequiredRule<'a>>),
    /// `get waves`.
    Waves(List<Wave<'a>>),
    /// `get ports`.
    Ports(List<ListeningPort<'a>>),
    /// `get packages`.
    Packages(List<PinnedPackage<'a>>),
    /// The `backup` commands.
    Backups(Backups<'a>),
    /// `provider list`.
    Providers(Providers<'a>),
    /// `keys list`.
    Keys(Keys<'a>),
    /// `logs`.
    Logs(List<&'a LogLine>),
    /// `package describe`.
    Package(&'a PackageDetails),
    /// `run waits`.
    Waits(Waits<'a>),
    /// `run timeline`.
    Timeline(Timeline<'a>),
    /// `run list`.
    Runs(List<RunInfo<'a>>),
    /// `watch`.
    Watch(WatchReport<'a>),
    /// `upgrade --check`.
    Upgrade(Upgrade<'a>),
    /// `plan`, and the dry run of a command that has a plan.
    Plan(Plan<'a>),
    /// The dry run of a command that has no plan.
    DryRun(DryRun<'a>),
    /// `graph`.
    Graph(Graph<'a>),
    /// `image build`.
    Image(BuiltImage<'a>),
    /// `state recover`.
    Recover(Recovery<'a>),
    /// A change that has no plan and no events.
    Result(CommandResult),
    /// `keys admin-cert`.
    AdminCert(&'a AdminCert),
    /// The `bundle` commands.
    Bundle(&'a BundleInfo),
    /// `image list` and `image delete`.
    Images(List<&'a StoredImage>),
    /// `volume list`.
    Volumes(List<&'a VolumeInfo>),
    /// `image push`.
    PushedImage(&'a PushedImage),
    /// `support-bundle`.
    SupportBundle(&'a SupportBundle),
    /// `explain`.
    Explain(FieldHelp<'a>),
    /// `wait-for`.
    WaitFor(MetCondition<'a>),
    /// `kubeconfig`.
    Kubeconfig(WrittenKubeconfig<'a>),
    /// `node power`.
    Power(Power<'a>),
    /// `node console`.
    Console(Console<'a>),
    /// `node console --follow`.
    ConsoleLine(ConsoleLine<'a>),
    /// `node replace --cancel`.
    Cancellation(Cancellation<'a>),
    /// `package search`.
    Charts(List<&'a PackageInfo>),
    /// `package list`.
    Releases(List<&'a ReleaseInfo>),
    /// `package password`.
    Password(Password<'a>),
    /// `provider check`.
    ProviderCheck(ProviderCheck<'a>),
    /// `version`.
    Version(Version<'a>),
    /// `ui`.
    Ui(Dashboard<'a>),
    /// `validate`.
    Validation(Validation<'a>),
    /// An error, on standard error.
    Error(ErrorReport<'a>),
}

#[derive(Serialize, JsonSchema)]
struct Versioned<'a> {
    format_version: u32,
    #[serde(flatten)]
    document: &'a Document<'a>,
}

impl Document<'_> {
    /// The document, with each text on one line, shortened, and free of terminal control characters.
    pub fn to_value(&self) -> Value {
        style::safe(self.to_raw_value())
    }

    /// The document with whole texts. Printing it escapes their control characters.
    pub fn to_raw_value(&self) -> Value {
        serde_json::to_value(Versioned { format_version: FORMAT_VERSION, document: self })
            .expect("a document is plain data")
    }
}

#[derive(Serialize, JsonSchema, derive_more::From)]
#[schemars(inline)]
pub struct List<T> {
    pub items: Vec<T>,
}

#[cfg(test)]
mod tests {
    use castrum_planner::event::Event;
    use schemars::generate::SchemaSettings;
    use serde_json::json;

    use super::*;

    #[test]
    fn published_schema_is_up_to_date() {
        let mut generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
        let outputs = [generator.subschema_for::<Versioned<'_>>(), generator.subschema_for::<Event>()];
        let schema = style::json_text(&json!({
            "$schema": generator.settings().meta_schema,
            "title": "The JSON output of Castrum: a document, or one event of a run",
            "anyOf": outputs,
            "$defs": generator.definitions(),
        }));

        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/output.schema.json");
        if std::env::var_os("UPDATE_SCHEMA").is_some() {
            std::fs::write(path, &schema).unwrap();
        }
        assert!(
            std::fs::read_to_string(path).is_ok_and(|text| text == schema),
            "run this test with UPDATE_SCHEMA=1"
        );
    }
}
