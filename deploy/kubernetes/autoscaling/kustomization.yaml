# The booking service with autoscaling: kubectl apply -n NAMESPACE -k deploy/kubernetes/autoscaling
# For TLS between members, replace ../base with ../tls.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, autoscaler.yaml]
patches:
- target: {kind: Deployment, name: booking}
  patch: |
    - {op: remove, path: /spec/replicas} # the autoscaler sets it; each `apply` would reset it
