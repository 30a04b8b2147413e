//! Tests the signatures of upstream releases, which `openssl` and `gpg` create with keys of their own.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;

use castrum_config::stack::{ReleaseSignature, SignatureFormat, UpstreamFile};
use castrum_model::os::Architecture;

use super::*;
use crate::{MirrorTrust, UpstreamClient, UpstreamSource};

const SIGN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/scripts/sign-release.sh");
const WORKFLOW: &str = "https://example.org/release.yml@refs/tags/v";
const ISSUER: &str = "https://issuer.example.org";

/// A mirror with the release 1.2.3 of the program `app`.
struct Release {
    fixture: TestCache,
    source: UpstreamSource,
}

impl Release {
    fn new(format: SignatureFormat, file: &str, signer: &str) -> Self {
        let fixture = TestCache::new();
        let signature = ReleaseSignature {
            format,
            file: file.to_owned(),
            signers: vec![signer.to_owned()],
            issuer: Some(ISSUER.to_owned()),
            since: Some("1.2.0".to_owned()),
        };
        let source = UpstreamSource {
            file: UpstreamFile { path: "v{version}/app".to_owned(), ..UpstreamFile::default() },
            architecture: Architecture::Amd64,
            version: None,
            url: format!("file://{}", fixture.dir.path().display()),
            is_mirror: true,
            checksums: "{path}.sha256".to_owned(),
            signature: Some(signature),
        };

        let release = Self { fixture, source };
        release.publish("1.2.3", "genuine");
        release
    }

    /// The agent that gpg starts exits when its directory is removed.
    fn shell(&self, script: &str) -> String {
        let dir = self.fixture.dir.path();
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(dir).env("SIGN", SIGN).env("GNUPGHOME", dir);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn publish(&self, version: &str, content: &str) {
        self.shell(&format!(
            "mkdir -p v{version}; cd v{version}; printf {content} >app; sha256sum app >app.sha256"
        ));
    }

    /// The error, or else `accepted`.
    async fn verdict(&self, version: &str, trust: MirrorTrust) -> String {
        let mut client = UpstreamClient::new(trust);
        client.extra_authority = Some(self.fixture.dir.path().join("trusted.pem"));
        let pin = client.pin(&self.fixture.cache, &self.source, version).await;
        pin.map_or_else(|error| error.to_string(), |_| "accepted".to_owned())
    }

    /// Runs `script`. After that, a person's command and `watch` must come to the same verdict.
    async fn expect(&self, script: &str, expected: &str) {
        self.shell(script);
        for trust in [MirrorTrust::Full, MirrorTrust::SignedOnly] {
            let verdict = self.verdict("1.2.3", trust).await;
            assert!(verdict.contains(expected), "{script}: {verdict}");
        }
    }
}

#[tokio::test]
async fn sigstore_signature_needs_the_right_authority_identity_issuer_and_content() {
    for (format, file, bundle, other_content) in [
        (SignatureFormat::Cosign, "{path}", "", "for other content"),
        (SignatureFormat::Attestation, "v{version}/all.jsonl", "v1.2.3/all.jsonl", "for other files"),
    ] {
        let release = Release::new(format, file, &format!("{WORKFLOW}{{version}}"));
        let sign = |authority: &str, tag: &str, issuer: &str| {
            format!("\"$SIGN\" {authority} {WORKFLOW}{tag} {issuer} v1.2.3/app {bundle}")
        };

        release.expect(&sign("trusted", "1.2.3", ISSUER), "accepted").await;
        release.publish("1.2.3", "forged");
        release.expect(":", other_content).await;
        release.expect(&sign("other", "1.2.3", ISSUER), "not from Sigstore").await;
        release.expect(&sign("trusted", "1.2.2", ISSUER), "not the project").await;
        release.expect(&sign("trusted", "1.2.3", "https://other.example.org"), "not the project").await;
        release.expect("echo '<html>' | tee v1.2.3/all.jsonl >v1.2.3/app.sig", "cannot be read").await;
    }
}

#[tokio::test]
async fn checksum_file_needs_the_signature_of_a_named_key() {
    let mut release = Release::new(SignatureFormat::Pgp, "app-{version}/keyring", "");
    let fingerprint = release.shell(
        "mkdir app-1.2.3
        for name in other maintainer; do
            gpg --batch --passphrase '' --quick-generate-key $name ed25519 sign never
            gpg --list-keys $name
            gpg --armor --export $name
        done >app-1.2.3/keyring
        tar -czf v1.2.3/app.tar.gz app-1.2.3
        gpg --list-keys --with-colons maintainer | grep ^fpr | cut -d: -f10",
    );
    release.source.signature.as_mut().unwrap().signers = vec![fingerprint];
    let sign = |key: &str| {
        format!("cd v1.2.3; sha256sum app app.tar.gz | gpg --local-user {key} --clearsign >app.sha256")
    };
    let forged = Digest::of(b"forged");

    let unsigned = "cd v1.2.3; sha256sum app app.tar.gz >app.sha256";
    release.expect(unsigned, "no signature by a key of the project").await;
    release.expect(&sign("other"), "no signature by a key of the project").await;
    for edit in [format!("s/^.*  app$/{forged}  app/"), format!("1i {forged}  app")] {
        release.expect(&sign("maintainer"), "accepted").await;
        release
            .expect(&format!("sed -i '{edit}' v1.2.3/app.sha256"), "no signature by a key of the project")
            .await;
    }

    release.expect(&sign("maintainer"), "accepted").await;
    for replay in ["cp -r v1.2.3 v1.2.4", "mv app-1.2.3 app-1.2.4; tar -czf v1.2.4/app.tar.gz app-1.2.4"] {
        release.shell(replay);
        let verdict = release.verdict("1.2.4", MirrorTrust::Full).await;
        assert!(verdict.contains("no signature by a key of the project"), "{replay}: {verdict}");
    }
}

#[tokio::test]
async fn mirror_may_refuse_the_request_for_a_signature_that_it_lacks() {
    let mut release = Release::new(SignatureFormat::Cosign, "{path}", "release@example.org");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    release.source.url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let digest = Digest::of(b"genuine");
        for mut stream in listener.incoming().map_while(io::Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(io::Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let status = if request.contains(".sha256 ") { "200 OK" } else { "403 Forbidden" };
            let response =
                format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 64\r\n\r\n{digest}");
            stream.write_all(response.as_bytes()).unwrap();
        }
    });

    assert_eq!(release.verdict("1.2.3", MirrorTrust::Full).await, "accepted");
    assert!(release.verdict("1.2.3", MirrorTrust::SignedOnly).await.contains("app.sig"));
    release.source.is_mirror = false;
    assert!(release.verdict("1.2.3", MirrorTrust::Full).await.contains("app.sig"));
}

#[tokio::test]
async fn only_a_persons_command_accepts_an_unsigned_file_and_only_from_a_mirror() {
    let mut release = Release::new(SignatureFormat::Cosign, "{path}", "release@example.org");
    release.publish("1.1.0", "old");

    // The project has signed its releases since 1.2.0.
    for (version, is_mirror, trust, expected) in [
        ("1.2.3", true, MirrorTrust::Full, "accepted"),
        ("1.2.3", true, MirrorTrust::SignedOnly, "has no signature"),
        ("1.2.3", false, MirrorTrust::Full, "`app.sig` was not found"),
        ("1.1.0", true, MirrorTrust::SignedOnly, "has no signature"),
        ("1.1.0", false, MirrorTrust::SignedOnly, "accepted"),
    ] {
        release.source.is_mirror = is_mirror;
        let verdict = release.verdict(version, trust).await;
        assert!(verdict.contains(expected), "{version}, {is_mirror}, {trust:?}: {verdict}");
    }
}
