# The booking service: kubectl apply -n NAMESPACE -k deploy/kubernetes/base
# In a new installation, first give Redis a password:
#   kubectl create secret generic -n NAMESPACE booking-redis-password --from-literal REDIS_PASSWORD=$(openssl rand -hex 24)
# For TLS between members with cert-manager, use deploy/kubernetes/tls
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [members.yaml, booking.yaml, redis.yaml]
images:
- {name: booking, newName: registry.example.com/booking, newTag: "1.0"} # built from deploy/Dockerfile
