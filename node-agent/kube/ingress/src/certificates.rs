//! Keeps one namespace from replacing the certificate of another.
//!
//! Traefik has one store for all routes, and selects a certificate only by the names in it
//! (`pkg/tls/certificate_store.go`). An exact name wins over a wildcard, and the choice among equal names is arbitrary.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_kube_api::hosts::Owners;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::admission::Hosts;
use crate::collections::{Item, Key, identity};
use crate::https::config::SERVER_ANNOTATION;
use crate::limits::{MAX_RECORDED_BYTES, recorded_bytes};

#[derive(PartialEq)]
pub struct Certificate {
    /// Only the certificate and the key of the Secret. Its annotations may repeat other data.
    pub secret: Item,
    pub namespace: String,
    created: Option<Time>,
    /// The Secret's chain and key.
    data: BTreeMap<String, ByteString>,
    pub names: BTreeSet<String>,
    pub validity: Range<Timestamp>,
    /// The CA from which the gateway ordered it.
    pub acme_server: Option<String>,
    has_foreign_key: bool,
}

impl Certificate {
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        let data = secret.data.as_ref()?;
        // Traefik would take any other text for the path of a file.
        let key =
            data.get("tls.key").filter(|key| String::from_utf8_lossy(&key.0).contains("-----BEGIN "))?;
        let chain: Vec<_> =
            CertificateDer::pem_slice_iter(&data.get("tls.crt")?.0).collect::<Result<_, _>>().ok()?;
        let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
        let names = names(&leaf)?;
        // `jiff` cannot represent the last day of 9999, which stands for no expiry.
        let [start, end] = [leaf.validity().not_before, leaf.validity().not_after]
            .map(|time| Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MAX));

        // Traefik supports more kinds of keys than rustls, so other errors prove nothing.
        let provider = castrum_common::tls::provider();
        let pair = PrivateKeyDer::from_pem_slice(&key.0)
            .map(|key| CertifiedKey::from_der(chain.clone(), key, &provider));
        let has_foreign_key = matches!(pair, Ok(Err(rustls::Error::InconsistentKeys(_))));

        // In the original text, Traefik's parser could find another leaf.
        let chain = ByteString(chain.iter().flat_map(to_pem).collect());
        let data = BTreeMap::from([("tls.crt".to_owned(), chain), ("tls.key".to_owned(), key.clone())]);
        let served = Secret { metadata: identity(secret), data: Some(data.clone()), ..Secret::default() };
        Some(Self {
            secret: Item::new(&served)?,
            namespace: secret.namespace()?,
            created: secret.creation_timestamp(),
            data,
            names,
            validity: start..end,
            acme_server: secret.annotations().get(SERVER_ANNOTATION).cloned(),
            has_foreign_key,
        })
    }
}

fn to_pem(certificate: &CertificateDer<'_>) -> Vec<u8> {
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64.encode(certificate))
        .into_bytes()
}

/// The common name and the DNS names, in the form in which Traefik compares them. `None` if one cannot be read.
fn names(leaf: &X509Certificate<'_>) -> Option<BTreeSet<String>> {
    let mut fields: Vec<_> =
        leaf.subject().iter_common_name().map(|name| String::from_utf8_lossy(name.as_slice())).collect();
    for name in
        leaf.subject_alternative_name().ok()?.iter().flat_map(|extension| &extension.value.general_names)
    {
        if let GeneralName::DNSName(name) = name {
            fields.push((*name).into());
        }
    }

    // Go maps each letter to a single one.
    let list: String = fields.join(",").chars().filter_map(|letter| letter.to_lowercase().next()).collect();
    let is_utf16 = list.contains('\0');
    (!is_utf16).then(|| list.split(',').map(|name| name.trim_end_matches('.').to_owned()).collect())
}

/// Unrelated certificates share other names, such as `localhost` or `CloudFlare Origin Certificate`.
fn is_domain(name: &str) -> bool {
    name.contains('.') && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "*.-_".contains(letter))
}

/// Removes the certificates with which a namespace exceeds its room in the record, and returns the reason for each.
fn remove_excess(oldest_first: &mut Vec<Arc<Certificate>>) -> BTreeMap<Key, String> {
    let mut used: BTreeMap<String, usize> = BTreeMap::new();
    let excess = oldest_first.extract_if(.., |certificate| {
        let Certificate { namespace, names, .. } = &**certificate;
        let bytes = used.entry(namespace.clone()).or_default();
        *bytes += names.iter().map(|name| recorded_bytes(name, namespace)).sum::<usize>();
        *bytes > MAX_RECORDED_BYTES
    });

    let refusals = excess.map(|certificate| {
        let note = format!(
            "the certificate in the Secret {} is not served, because the certificates of the namespace {} have too many names: use wildcards",
            certificate.secret.key.1, certificate.namespace
        );
        (certificate.secret.key.clone(), note)
    });
    refusals.collect()
}

pub struct Selection {
    /// The namespace whose certificate has each name.
    pub owners: Owners,
    pub served: Vec<Arc<Certificate>>,
    /// The reason for each Secret that is not served.
    refusals: BTreeMap<Key, String>,
}

impl Selection {
    /// A namespace keeps a `recorded` name while one of its certificates has it. A free name goes to the oldest Secret.
    /// A certificate for a host of the blueprint comes before all others.
    pub fn new(mut recorded: Owners, mut certificates: Vec<Arc<Certificate>>, hosts: &Hosts) -> Self {
        certificates.sort_by(|a, b| a.created.cmp(&b.created));
        let refusals = remove_excess(&mut certificates);

        let in_use: BTreeSet<_> = certificates
            .iter()
            .flat_map(|certificate| certificate.names.iter().map(|name| (name, &certificate.namespace)))
            .collect();
        recorded.retain(|name, namespace| in_use.contains(&(name, &*namespace)));
        for (name, namespace) in in_use {
            let has_priority = |owner: &String| {
                hosts.covers_declared(name, owner)
                    && hosts.reserved.rival_of_certificate(name, owner).is_none()
            };
            if has_priority(namespace) && !recorded.get(name).is_some_and(has_priority) {
                recorded.insert(name.clone(), namespace.clone());
            }
        }

        let mut selection = Self { owners: recorded, served: Vec::new(), refusals };
        for certificate in &certificates {
            let Certificate { namespace, names, secret, data, .. } = &**certificate;
            // Tools such as Reflector copy one certificate into many namespaces.
            let has_copy = |rival: &str| {
                certificates.iter().any(|other| other.namespace == rival && other.data == *data)
            };
            let mut rivals =
                names.iter().filter_map(|name| Some((name, selection.rival(name, namespace, hosts)?)));

            if let Some((name, rival)) = rivals.find(|(_, rival)| !has_copy(rival)) {
                let note = format!(
                    "the certificate in the Secret {} is not served, because its name {name} belongs to the namespace {rival}: \
                     remove that name, or set `stack.settings.security.namespaces.{namespace}.sharedHosts` to true",
                    secret.key.1
                );
                selection.refusals.insert(secret.key.clone(), note);
                continue;
            }

            for name in names.iter().filter(|name| is_domain(name)) {
                selection.owners.entry(name.clone()).or_insert_with(|| namespace.clone());
            }
            selection.served.push(Arc::clone(certificate));
        }
        selection
    }

    /// Why clients get no valid certificate from a Secret that a route names.
    pub fn problem(&self, secret: &Key, now: Timestamp) -> Option<String> {
        let name = &secret.1;
        let Some(certificate) = self.served.iter().find(|each| each.secret.key == *secret) else {
            let missing =
                || format!("the TLS Secret {name} is missing, or has no certificate and key: create it");
            return Some(self.refusals.get(secret).cloned().unwrap_or_else(missing));
        };

        let end = certificate.validity.end;
        if certificate.has_foreign_key {
            Some(format!("the key in the Secret {name} does not match its certificate: replace the Secret"))
        } else {
            (end < now).then(|| format!("the certificate in the Secret {name} expired at {end}: replace it"))
        }
    }

    /// The namespace that a certificate of `namespace` would harm with this name.
    fn rival<'a>(&'a self, name: &str, namespace: &str, hosts: &'a Hosts) -> Option<&'a String> {
        if hosts.is_sharing(namespace) {
            return None;
        }
        if let Some(holder) = hosts.reserved.rival_of_certificate(name, namespace) {
            return Some(holder);
        }

        // The owner of a wildcard host need not own all hosts below it.
        let host_owner = if name.starts_with('*') { None } else { hosts.owner(name) };
        if hosts.declared_owner(name).is_some_and(|owner| owner != namespace) && host_owner.is_some() {
            return host_owner;
        }

        let owners = [host_owner, self.owners.get(name)];
        if owners.iter().flatten().any(|owner| *owner == namespace) {
            return None;
        }
        owners.into_iter().flatten().next().or_else(|| self.shadowed_by(name, namespace))
    }

    /// Another namespace that has a name below this wildcard, and a wildcard of its own. Newer versions of Traefik may then
    /// prefer either certificate.
    fn shadowed_by(&self, wildcard: &str, namespace: &str) -> Option<&String> {
        let domain = wildcard.strip_prefix("*.")?;
        let has_wildcard =
            |rival: &String| self.owners.iter().any(|(name, owner)| owner == rival && name.starts_with('*'));
        let is_covered = |name: &str| name.split_once('.').is_some_and(|(_, parent)| parent == domain);
        let covered = self.owners.iter().filter(|(name, _)| is_covered(name));
        covered.map(|(_, owner)| owner).find(|owner| *owner != namespace && has_wildcard(owner))
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    /// The `data` of a Secret with a new certificate.
    fn issue(names: &[&str]) -> String {
        let issued =
            rcgen::generate_simple_self_signed(names.iter().map(ToString::to_string).collect::<Vec<_>>())
                .unwrap();
        let [certificate, key] =
            [issued.cert.pem(), issued.signing_key.serialize_pem()].map(|pem| BASE64.encode(pem));
        format!("{{tls.crt: {certificate}, tls.key: {key}}}")
    }

    /// The namespaces whose Secret is served. `a` owns the host `a.test`, `b` owns `b.test` and `*.test`, and `shared`
    /// may use every host. A release in `a` has the host `web.blueprint.example`. `secrets` has the oldest first.
    fn served(record: &mut Owners, secrets: &[(&str, &str)]) -> Vec<String> {
        let reserved = from_yaml("{www.shop.example: a, '*.bank.example': a}");
        let mut hosts = Hosts::assign(Owners::new(), &[], vec!["shared".to_owned()], reserved);
        hosts.owners = from_yaml("{a.test: a, b.test: b, '*.test': b}");
        let hosts = hosts.with_declared(&[("web.blueprint.example".to_owned(), "a".to_owned())].into());
        let certificates = secrets.iter().map(|(namespace, data)| {
            let secret =
                from_yaml(&format!("{{metadata: {{name: tls, namespace: {namespace}}}, data: {data}}}"));
            Arc::new(Certificate::from_secret(&secret).unwrap())
        });

        let selection = Selection::new(record.clone(), certificates.collect(), &hosts);
        *record = selection.owners;
        selection.served.iter().map(|certificate| certificate.namespace.clone()).collect()
    }

    #[test]
    fn certificate_cannot_name_the_host_of_another_namespace() {
        for name in ["a.test", "A.Test", "b.test,a.test"] {
            let secrets = ["b", "shared"].map(|_| issue(&[name]));
            assert_eq!(
                served(&mut Owners::new(), &[("b", &secrets[0]), ("shared", &secrets[1])]),
                ["shared"],
                "{name}"
            );
        }
    }

    #[test]
    fn certificate_cannot_cover_a_reserved_host_even_if_it_was_served_before() {
        for name in ["www.shop.example", "*.shop.example", "*.bank.example", "*.eu.bank.example"] {
            let record = &mut Owners::from([(name.to_owned(), "b".to_owned())]);
            assert!(served(record, &[("b", &issue(&[name]))]).is_empty(), "{name}");
            assert_eq!(served(record, &[("a", &issue(&[name]))]), ["a"], "{name}");
        }
    }

    #[test]
    fn certificate_for_a_host_of_the_blueprint_displaces_an_earlier_one() {
        for name in ["web.blueprint.example", "*.blueprint.example"] {
            let record = &mut Owners::from([(name.to_owned(), "b".to_owned())]);
            assert_eq!(served(record, &[("b", &issue(&[name])), ("a", &issue(&[name]))]), ["a"], "{name}");
        }

        let record = &mut from_yaml("{web.blueprint.example: b}");
        assert!(served(record, &[("b", &issue(&["web.blueprint.example"]))]).is_empty());
        assert_eq!(served(record, &[("b", &issue(&["*.blueprint.example"]))]), ["b"]);
    }

    #[test]
    fn wildcard_stays_with_its_first_user_through_a_renewal() {
        let record = &mut Owners::new();
        assert_eq!(served(record, &[("a", &issue(&["*.test"]))]), ["a"]);
        assert_eq!(served(record, &[("b", &issue(&["*.test."])), ("a", &issue(&["*.test"]))]), ["a"]);
        assert_eq!(served(record, &[("b", &issue(&["*.test"]))]), ["b"]);
    }

    #[test]
    fn new_wildcard_cannot_shadow_a_certificate_that_also_has_one() {
        let wide = issue(&["*.test"]);
        assert_eq!(
            served(&mut Owners::new(), &[("a", &issue(&["a.test", "*.a.test"])), ("b", &wide)]),
            ["a"]
        );
        assert_eq!(served(&mut Owners::new(), &[("a", &issue(&["a.test"])), ("b", &wide)]), ["a", "b"]);
    }

    #[test]
    fn copied_certificate_stays_served_while_its_copies_are_renewed() {
        let record = &mut Owners::new();
        let [old, new] = [(); 2].map(|()| issue(&["a.test", "b.test"]));
        assert_eq!(served(record, &[("a", &old), ("b", &old)]), ["a", "b"]);
        assert_eq!(served(record, &[("a", &old), ("b", &new)]), ["a"]);
        assert_eq!(served(record, &[("a", &new), ("b", &old)]), ["a"]);
    }

    #[test]
    fn taking_a_spare_name_of_a_certificate_does_not_withdraw_it() {
        let record = &mut from_yaml("{a.test: a, www.test: a}");
        let secrets = [issue(&["www.test", "localhost"]), issue(&["a.test", "www.test", "localhost"])];
        assert_eq!(served(record, &[("b", &secrets[0]), ("a", &secrets[1])]), ["b", "a"]);
    }

    #[test]
    fn public_certificate_without_its_key_is_no_copy() {
        let own = issue(&["a.test"]);
        let other = issue(&["a.test"]);
        let stolen = format!("{},{}", own.split_once(',').unwrap().0, other.split_once(',').unwrap().1);
        assert_eq!(served(&mut Owners::new(), &[("b", &stolen), ("a", &own)]), ["a"]);
    }

    #[test]
    fn certificate_cannot_fill_the_record_of_owners() {
        let names: Vec<_> = (0..500).map(|index| format!("{index:0200}.example")).collect();
        let huge = issue(&names.iter().map(String::as_str).collect::<Vec<_>>());

        let record = &mut Owners::new();
        assert_eq!(served(record, &[("b", &huge), ("a", &issue(&["a.test"]))]), ["a"]);
        assert_eq!(record.len(), 1);
    }
}
