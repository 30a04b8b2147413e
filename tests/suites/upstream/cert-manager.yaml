apiVersion: cert-manager.io/v1
kind: Issuer
metadata: { name: self-signed }
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: hello }
spec:
  secretName: hello-tls
  dnsNames: [hello.test]
  issuerRef: { name: self-signed }
