# Issues this pod's certificate. Every pod derives the same CA key from PEER_SECRET, so the pods trust each other
# and the chart renders no random value.
. /config/common.sh
umask 077
cd /tmp

# The PKCS #8 encoding of an Ed25519 key is this prefix and 32 secret bytes (RFC 8410, section 10.3).
{
  echo 302e020100300506032b657004220420
  printf %s "$PEER_SECRET" | sha256sum | cut -d' ' -f1
} | xxd -r -p >ca.key

issue() { openssl req -x509 -quiet -config /dev/null -not_before 20250101000000Z -not_after 99991231235959Z "$@"; }
issue -key ca.key -subj /CN=ca -addext basicConstraints=critical,CA:TRUE -out ca.crt
issue -CA ca.crt -CAkey ca.key -newkey ed25519 -noenc -subj /CN=peer -addext "subjectAltName=DNS:$self" \
  -keyout tls.key -out tls.crt
rm ca.key
