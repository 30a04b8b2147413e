"""Verifies a service account token as an OpenID Connect client does, with curl and openssl.

Arguments: the token, the API's address and its CA file. Prints the token's subject.
"""

import base64
import json
import subprocess
import sys
import tempfile
from pathlib import Path

token, address, ca = sys.argv[1:]


def decode(text):
    return base64.urlsafe_b64decode(text + "==")


def fetch(url):
    route = f"kubernetes.default.svc.cluster.local:443:{address}"
    curl = ["curl", "-sSf", "--noproxy", "*", "--cacert", ca, "--connect-to", route, url]
    return json.loads(subprocess.check_output(curl))


signed, signature = token.rsplit(".", 1)
header, claims = (json.loads(decode(part)) for part in signed.split("."))
assert header["alg"] == "RS256", header

discovery = fetch(claims["iss"] + "/.well-known/openid-configuration")
assert discovery["issuer"] == claims["iss"], discovery
assert "RS256" in discovery["id_token_signing_alg_values_supported"], discovery
key = next(key for key in fetch(discovery["jwks_uri"])["keys"] if key["kid"] == header["kid"])

with tempfile.TemporaryDirectory() as directory:
    numbers = "".join(f"{name}=INTEGER:0x{decode(key[name]).hex()}\n" for name in "ne")
    Path(directory, "key.conf").write_text(f"asn1=SEQUENCE:key\n[key]\n{numbers}")
    Path(directory, "signature").write_bytes(decode(signature))
    script = """openssl asn1parse -genconf key.conf -noout -out key.der
        openssl rsa -RSAPublicKey_in -inform DER -in key.der -pubout -out key.pem
        openssl dgst -sha256 -verify key.pem -signature signature >&2"""
    subprocess.run(["sh", "-ec", script], cwd=directory, input=signed.encode(), check=True)

print(claims["sub"])
