# Permissions for KubernetesProvider, which discovers members through Lease objects in their namespace.
apiVersion: v1
kind: ServiceAccount
metadata: {name: dbgrains}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: dbgrains}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list, create, update, delete] # a client needs only list
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: dbgrains}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: dbgrains}
subjects: [{kind: ServiceAccount, name: dbgrains}]
