//! Renders the description of a component's secret files. The keyring creates the files when it signs a manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::names::Role;
use castrum_model::secrets::{CertificateRequest, ProvidedSecret, SecretFiles};

use super::classes::is_host_placeholder;
use super::{RenderError, TemplateExpander};
use crate::stack::{CertificateTemplate, Component, SharedSecret};

impl TemplateExpander<'_> {
    pub(super) fn secret_files(
        &self,
        component: &Component,
        declared: &BTreeMap<String, SharedSecret>,
        provided: &BTreeMap<String, ProvidedSecret>,
        role: Role,
    ) -> Result<Option<SecretFiles>, RenderError> {
        let Some(credentials) = &component.credentials else { return Ok(None) };
        let mut certificates = BTreeMap::new();
        for (name, template) in &credentials.certificates {
            if template.roles.is_empty() || template.roles.contains(&role) {
                certificates.insert(name.clone(), self.certificate(name, template)?);
            }
        }
        let secrets = credentials.secrets.iter().map(|name| (name.clone(), declared[name].kind)).collect();
        Ok(Some(SecretFiles {
            trust: credentials.trust.clone(),
            signers: credentials.signers.clone(),
            secrets,
            certificates,
            provided: provided.clone(),
            on_renewal: credentials.on_renewal,
        }))
    }

    fn certificate(
        &self,
        name: &str,
        template: &CertificateTemplate,
    ) -> Result<CertificateRequest, RenderError> {
        let location = format!("credentials.certificates.{name}");
        let mut names = BTreeSet::new();
        for entry in &template.names {
            names.extend(self.text(&location, entry)?.split_whitespace().map(str::to_owned));
        }

        let is_valid = |name: &str| is_host(name) || (self.has_placeholders && is_host_placeholder(name));
        if let Some(name) = names.iter().find(|name| !is_valid(name)) {
            let message = format!("`{name}` is neither an IP address nor a DNS name");
            let location = format!("`{location}`");
            return Err(RenderError::Render { component: self.component.clone(), location, message });
        }

        let organizations = template.organizations.iter().map(|text| self.text(&location, text));
        Ok(CertificateRequest {
            authority: template.authority.clone(),
            common_name: self.text(&location, &template.common_name)?,
            organizations: organizations.collect::<Result<_, _>>()?,
            usages: template.usages.clone(),
            names,
            long_lived: template.long_lived,
        })
    }
}

fn is_host(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    name.parse::<IpAddr>().is_ok() || name.trim_prefix("*.").split('.').all(is_label)
}
