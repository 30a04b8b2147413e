#!/bin/bash
# sign-release.sh AUTHORITY IDENTITY ISSUER FILE [BUNDLE]: signs FILE in Sigstore's formats, for a test mirror.
#
# Writes FILE.sig and FILE.cert as cosign does, or else an attestation to BUNDLE. The certificate comes from the authority
# AUTHORITY.pem, which is created if it is missing.
set -euo pipefail
authority=$1 identity=$2 issuer=$3 file=$4 bundle=${5:-}
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

certify() { openssl req -config /dev/null -x509 -newkey ec -noenc "$@" 2>"$work/log" || { cat "$work/log" >&2; exit 1; }; }
sign() { openssl dgst -sha256 -sign "$work/key" | base64 --wrap=0; }

[[ -e $authority.pem ]] || certify -pkeyopt ec_paramgen_curve:P-384 -subj /CN=authority -keyout "$authority.key" \
    -out "$authority.pem" -addext basicConstraints=critical,CA:TRUE

[[ $identity == https://* ]] && kind=URI || kind=email
certify -pkeyopt ec_paramgen_curve:P-256 -subj /CN=signer -keyout "$work/key" -out "$work/certificate" \
    -CA "$authority.pem" -CAkey "$authority.key" -sha384 -set_serial 1 -addext extendedKeyUsage=codeSigning \
    -addext "subjectAltName=critical,$kind:$identity" -addext "1.3.6.1.4.1.57264.1.8=ASN1:UTF8String:$issuer"

if [[ -z $bundle ]]; then
    sign <"$file" >"$file.sig"
    base64 --wrap=0 "$work/certificate" >"$file.cert"
    exit
fi

type=application/vnd.in-toto+json
printf -v statement '{"_type":"https://in-toto.io/Statement/v1","subject":[{"digest":{"sha256":"%s"}}],"predicateType":"%s"}' \
    "$(sha256sum "$file" | head -c 64)" https://slsa.dev/provenance/v1
printf -v envelope '{"payloadType":"%s","payload":"%s","signatures":[{"sig":"%s"}]}' "$type" \
    "$(printf %s "$statement" | base64 --wrap=0)" "$(printf %s "DSSEv1 ${#type} $type ${#statement} $statement" | sign)"
printf '{"mediaType":"%s","verificationMaterial":{"certificate":{"rawBytes":"%s"}},"dsseEnvelope":%s}\n' \
    application/vnd.dev.sigstore.bundle.v0.3+json \
    "$(openssl x509 -in "$work/certificate" -outform DER | base64 --wrap=0)" "$envelope" >"$bundle"
