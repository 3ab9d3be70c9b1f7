# A dedicated CA: any process with one of its certificates can join the cluster.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: booking-authority}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: booking-authority}
spec:
  isCA: true
  commonName: booking-authority
  secretName: booking-authority
  duration: 87600h # ten years: during a CA rotation, members with old and new certificates reject each other
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: booking-authority, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: booking-members}
spec: {ca: {secretName: booking-authority}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: booking-members}
spec:
  secretName: booking-members
  dnsNames: [booking] # TlsConfig.server_name: members connect by IP address, and all present this name
  usages: [server auth, client auth]
  duration: 2160h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: booking-members, kind: Issuer}
