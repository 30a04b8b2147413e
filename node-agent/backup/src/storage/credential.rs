//! Parses the credential of a bucket. The builders get it explicitly, so they never use the machine's own identity.

use object_store::aws::AmazonS3Builder;
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;

pub(super) const S3_FORMAT: &str =
    "`KEY_ID:SECRET`, or lines that set `aws_access_key_id` and `aws_secret_access_key` for one profile";
pub(super) const GCS_FORMAT: &str = "the JSON key of a service account";
pub(super) const AZURE_FORMAT: &str = "`ACCOUNT:KEY`, `ACCOUNT:SAS_TOKEN` or a SAS URL";

pub(super) fn s3(text: &str) -> Option<AmazonS3Builder> {
    let ids = values(text, "aws_access_key_id");
    let secrets = values(text, "aws_secret_access_key");
    let (id, secret) = match (ids.as_slice(), secrets.as_slice()) {
        ([], []) => text.split_once(':')?,
        ([id], [secret]) => (*id, *secret),
        _ => return None,
    };
    if !is_word(id) || !is_word(secret) {
        return None;
    }

    let builder = AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret);
    match values(text, "aws_session_token").as_slice() {
        [] | [""] => Some(builder),
        [token] if is_word(token) => Some(builder.with_token(*token)),
        _ => None,
    }
}

/// The key is parsed when the client is built.
pub(super) fn gcs(text: &str) -> GoogleCloudStorageBuilder {
    GoogleCloudStorageBuilder::new().with_service_account_key(text)
}

pub(super) fn azure(text: &str) -> Option<MicrosoftAzureBuilder> {
    let mut builder = MicrosoftAzureBuilder::new();
    let (account, secret) = if let Some(url) = text.strip_prefix("https://") {
        // National clouds and DNS zones have their own domains. Data Lake's URLs name another API of the same account.
        let host = url.split_once(['/', '?'])?.0;
        builder = builder.with_endpoint(format!("https://{}", host.replace(".dfs.", ".blob.")));
        (host.split_once('.')?.0, url.split_once('?')?.1)
    } else {
        text.split_once(':')?
    };
    if !is_word(account) || !account.bytes().all(|byte| byte.is_ascii_alphanumeric()) || !is_word(secret) {
        return None;
    }

    let kind = if secret.contains('&') { AzureConfigKey::SasKey } else { AzureConfigKey::AccessKey };
    Some(builder.with_account(account).with_config(kind, secret))
}

/// The values of `name` in an AWS credentials file, or in a file of environment variables.
fn values<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    text.lines()
        .filter_map(|line| line.trim().trim_start_matches("export ").split_once('='))
        .filter(|(key, _)| key.trim().eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim().trim_matches(['"', '\'']))
        .collect()
}

/// The library panics on a value that cannot be part of an HTTP header.
fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey;

    use super::*;

    #[test]
    fn credential_must_name_exactly_one_identity() {
        let profile = "[default]\naws_access_key_id = id\naws_secret_access_key = a/b=\n";
        for text in ["id:a/b=", profile, "export AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY='a/b='"] {
            assert_eq!(
                s3(text).unwrap().get_config_value(&AmazonS3ConfigKey::SecretAccessKey).unwrap(),
                "a/b="
            );
        }
        for text in ["", "id:", "id:a\nb", "AWS_ACCESS_KEY_ID=id", &profile.repeat(2)] {
            assert!(s3(text).is_none() && azure(text).is_none(), "{text}");
        }
        for text in ["shop:sv=1&sig=2", "https://shop.blob.example.org/backups?sv=1&sig=2"] {
            assert_eq!(azure(text).unwrap().get_config_value(&AzureConfigKey::SasKey).unwrap(), "sv=1&sig=2");
        }
    }

    #[test]
    fn sas_token_goes_to_the_host_of_its_url() {
        let builder = azure("https://shop.blob.example.org/backups?sv=1&sig=2").unwrap();
        assert_eq!(
            builder.get_config_value(&AzureConfigKey::Endpoint).unwrap(),
            "https://shop.blob.example.org"
        );
    }
}
