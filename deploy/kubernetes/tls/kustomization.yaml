# The booking service with TLS between members: kubectl apply -n NAMESPACE -k deploy/kubernetes/tls
# Requires cert-manager. It renews the certificates, and members reload them without a restart.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, certificates.yaml]
patches:
- target: {kind: Deployment, name: booking}
  patch: |
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: booking}
    spec:
      template:
        spec:
          containers:
          - name: booking
            env: [{name: BOOKING_CERTIFICATES, value: /certificates}]
            volumeMounts: [{name: certificates, mountPath: /certificates, readOnly: true}]
          volumes:
          - name: certificates
            secret: {secretName: booking-members, defaultMode: 0440}
