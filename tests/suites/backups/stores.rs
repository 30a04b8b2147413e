//! Every kind of bucket keeps the contract of `Storage`. These tests need no cluster.

#[path = "../../../installer/cli/tests/state/azurite.rs"]
mod azurite;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_backup::Error;
use castrum_backup::storage::{self, Storage};
use castrum_model::backup::BackupSettings;
use castrum_tests::backups::{Bucket, KEY_ID, SECRET};
use futures_util::{StreamExt as _, stream};
use hyper::body::Bytes;
use ring::hmac;
use serde_json::json;

use crate::e2e::team::s3::S3Emulator;
use crate::world::block_on;
use azurite::{ACCOUNT, Azurite, KEY};

const REJECTED: &str = "the credential was rejected";
const NO_BUCKET: &str = "the bucket does not exist";

#[test]
fn s3_keeps_the_contract() {
    let bucket = Bucket::start(Ipv4Addr::LOCALHOST.into());
    let with_secret =
        |secret: &str| open("s3://backups/shop", &bucket.endpoint, &format!("{KEY_ID}:{secret}"));

    block_on(assert_contract(&*with_secret(SECRET)));
    assert_eq!(bucket.keys("shop/ab/"), ["kept"]);
    assert_probe_fails(&*with_secret("wrong"), REJECTED);
}

#[test]
fn store_that_checks_the_region_keeps_the_contract() {
    let (_moto, bucket) = store_with("do=region&method=*");
    // The response to this first request has no body that could name the region.
    assert_eq!(block_on(bucket.size("a/absent")).expect("an answer"), None);
    block_on(assert_contract(&*bucket));
}

#[test]
fn bucket_with_object_lock_keeps_the_contract() {
    let (_moto, bucket) = store_with("do=object_lock");
    block_on(assert_contract(&*bucket));
}

#[test]
fn probe_names_the_operation_and_the_stores_error() {
    let (moto, bucket) = store_with("do=no_multipart&method=POST");
    let cause = "cannot make a multipart upload: the store does not support this request \
                 (HTTP 501, NotImplemented: Multipart uploads are disabled)";
    assert_probe_fails(&*bucket, cause);
    assert_eq!(moto.dump(), BTreeMap::new());

    moto.control("clear");
    moto.control("rule?do=deny&part=probes/&skip=1");
    assert_probe_fails(&*bucket, "cannot replace an object: permission denied (HTTP 403, AccessDenied: ");
}

/// An emulator with one rule for all requests, and its bucket without a `region`.
fn store_with(rule: &str) -> (S3Emulator, Arc<dyn Storage>) {
    let moto = S3Emulator::start();
    moto.control(&format!("rule?part=/&times=0&{rule}"));
    let endpoint = format!("http://127.0.0.1:{}", moto.port);
    (moto, open("s3://clusters/shop", &endpoint, &format!("{KEY_ID}:{SECRET}")))
}

#[test]
fn azure_keeps_the_contract_with_a_key_and_a_sas_token() {
    let azurite = Azurite::start();
    let endpoint = format!("{}/{ACCOUNT}", azurite.endpoint);
    let container = |url: &str, secret: &str| open(url, &endpoint, &format!("{ACCOUNT}:{secret}"));

    block_on(assert_contract(&*container("az://clusters", KEY)));
    block_on(assert_contract(&*container("az://clusters/with/token", &sas_token("rwdl"))));

    assert_probe_fails(
        &*container("az://clusters", &sas_token("rwl")),
        "cannot delete an object: permission denied",
    );
    assert_probe_fails(&*container("az://clusters", &STANDARD.encode("wrong")), REJECTED);
    assert_probe_fails(&*container("az://nowhere", KEY), NO_BUCKET);
}

/// Google's XML API follows that of S3, so moto stands in for it. Moto checks no token.
#[test]
fn google_client_keeps_the_contract() {
    let moto = S3Emulator::start();
    let endpoint = format!("http://localhost:{}", moto.port);
    let generated = Command::new("openssl").args(["genrsa", "2048"]).output().expect("`openssl` starts");
    let pem = String::from_utf8(generated.stdout).expect("PEM");
    let key = json!({ "private_key": pem, "private_key_id": "1", "client_email": "masters@example.org" })
        .to_string();

    block_on(assert_contract(&*open("gs://clusters/shop", &endpoint, &key)));
    assert_eq!(moto.dump(), BTreeMap::from([("shop/ab/kept".to_owned(), "0123".to_owned())]));
    assert_probe_fails(&*open("gs://nowhere", &endpoint, &key), NO_BUCKET);
}

fn open(url: &str, endpoint: &str, credential: &str) -> Arc<dyn Storage> {
    let section = json!({ "to": url, "endpoint": endpoint, "credentials": "", "schedule": "", "verify": "", "keep": {} });
    let settings: BackupSettings = serde_json::from_value(section).expect("a section");
    storage::bucket(&settings, credential).expect("a valid credential")
}

/// Expects an empty storage, and leaves only the object `ab/kept`.
async fn assert_contract(bucket: &dyn Storage) {
    assert!(bucket.directories().await.expect("a listing").is_empty());
    for key in ["a/b/small", "ab/kept"] {
        bucket.write(key, Bytes::from("0123")).await.expect("a write");
    }
    for (range, expected) in [(1..3, "12"), (2..9, "23"), (7..9, "")] {
        assert_eq!(
            bucket.read("a/b/small", Some(range)).await.expect("a range"),
            Some(Bytes::from(expected))
        );
    }

    // The first part of the upload ends inside the second chunk.
    let [first, second] = [1_u8, 2].map(|byte| Bytes::from(vec![byte; 5 << 20]));
    let mut chunks = vec![Ok::<_, Error>(first), Ok(second)];
    bucket.upload("a/large", stream::iter(chunks.clone()).boxed()).await.expect("an upload");
    chunks.push(Err(Error::Invalid(String::new())));
    bucket.upload("a/broken", stream::iter(chunks).boxed()).await.expect_err("the input has failed");
    let large = bucket.read("a/large", None).await.expect("a read").expect("the object");
    let runs: Vec<_> = large.chunk_by(|left, right| left == right).map(|run| (run[0], run.len())).collect();
    assert_eq!(runs, [(1, 5 << 20), (2, 5 << 20)]);

    let sizes = BTreeMap::from([("b/small".to_owned(), 4), ("large".to_owned(), 10 << 20)]);
    assert_eq!(bucket.list("a").await.expect("a listing"), sizes);
    assert_eq!(bucket.directories().await.expect("a listing"), ["a", "ab"]);

    for key in ["a/b/small", "a/large", "a/absent"] {
        bucket.remove(key).await.expect("a deletion");
        assert_eq!(bucket.size(key).await.expect("an answer"), None);
        assert_eq!(bucket.read(key, None).await.expect("an answer"), None);
    }
    storage::probe(bucket, None).await.expect("the probe passes");
}

#[track_caller]
fn assert_probe_fails(bucket: &dyn Storage, cause: &str) {
    let error = block_on(storage::probe(bucket, None)).expect_err(cause);
    assert!(error.to_string().contains(cause), "{error}");
}

/// A token for the container, as in <https://learn.microsoft.com/rest/api/storageservices/create-service-sas>.
fn sas_token(permissions: &str) -> String {
    let expiry = "2099-01-01T00:00:00Z";
    let version = "2023-11-03";
    let signed =
        format!("{permissions}\n\n{expiry}\n/blob/{ACCOUNT}/clusters\n\n\n\n{version}\nc\n\n\n\n\n\n\n");

    let key = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(KEY).expect("Base64"));
    let signature = STANDARD.encode(hmac::sign(&key, signed.as_bytes())).replace('=', "%3D");
    format!("sp={permissions}&se={expiry}&sv={version}&sr=c&sig={signature}")
}
