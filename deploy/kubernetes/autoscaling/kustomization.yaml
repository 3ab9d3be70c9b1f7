# The booking service with autoscaling: kubectl apply -n NAMESPACE -k deploy/kubernetes/autoscaling
# For TLS between members, replace ../base with ../tls.
# Applying this over a running `base` briefly scales it down to one member. To avoid that, first remove `spec.replicas`
# with: kubectl apply edit-last-applied -n NAMESPACE deployment/booking
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, autoscaler.yaml]
patches:
- target: {kind: Deployment, name: booking}
  patch: |
    - {op: remove, path: /spec/replicas} # the autoscaler sets it; each `apply` would reset it
