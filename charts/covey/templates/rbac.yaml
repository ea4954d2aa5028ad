{{- /* What the operator may do: in each of watchNamespaces with a Role, or everywhere with a ClusterRole. The same rules
hold for both, so none of them may be about objects without a namespace. */ -}}
{{- define "covey.permissions" -}}
# Server-side apply needs `create` and `patch`. Rollouts evict pods. The operator deletes ConfigMaps that no pod mounts,
# Secrets of generated passwords that were replaced, NetworkPolicies, Services of single brokers and HAProxy that are no
# longer wanted, and, for larger volumes, a StatefulSet without its pods, which it makes again. It deletes a volume claim only for storage.replaceLostVolume: Auto.
# The garbage collector deletes the other children with their owner.
- apiGroups: [covey.io]
  resources: [mqttclusters, mqttusers, mqttacls]
  verbs: [get, list, watch]
- apiGroups: [covey.io]
  resources: [mqttclusters/status, mqttusers/status, mqttacls/status, mqttaccessreviews/status]
  verbs: [update]
# A review is deleted five minutes after it was made.
- apiGroups: [covey.io]
  resources: [mqttaccessreviews]
  verbs: [list, watch, delete]
# The owner references of children set blockOwnerDeletion. With OwnerReferencesPermissionEnforcement (OpenShift) the API
# server requires this permission to write such a reference. The operator sets no finalizers.
- apiGroups: [covey.io]
  resources: [mqttclusters/finalizers, mqttusers/finalizers]
  verbs: [update]
- apiGroups: [apps]
  resources: [daemonsets, deployments, statefulsets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [configmaps, secrets]
  verbs: [get, list, watch, create, patch, delete]
# To name the claims that keep pods from being scheduled, to enlarge them, and to replace those of lost volumes.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [list, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
# Before the first pod of a new template the operator asks with a dry run whether it would be admitted. It creates no
# pods; the permission adds nothing to that to create StatefulSets.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch, create]
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [events]
  verbs: [list]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end }}

{{- define "covey.subject" -}}
subjects:
- kind: ServiceAccount
  name: {{ include "covey.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}

{{- if .Values.rbac.create }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "covey.operator" $ }}
  namespace: {{ . }}
  labels: {{- include "covey.labels" $ | nindent 4 }}
rules:
{{ include "covey.permissions" $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "covey.operator" $ }}
  namespace: {{ . }}
  labels: {{- include "covey.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "covey.operator" $ }}
{{ include "covey.subject" $ }}
{{- else }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "covey.operator" . }}
  labels: {{- include "covey.labels" . | nindent 4 }}
rules:
{{ include "covey.permissions" . }}
# To find out whether a volume was lost with its machine. A Role cannot permit it: these objects have no namespace.
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
- apiGroups: [""]
  resources: [nodes]
  verbs: [list]
# The labels of a namespace decide whether a cluster admits its users, and whether it takes copies of Secrets.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "covey.operator" . }}
  labels: {{- include "covey.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "covey.operator" . }}
{{ include "covey.subject" . }}
{{- end }}
---
# The Lease, by which operators agree who works. RBAC cannot restrict `create` to a name.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "covey.operator" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "covey.labels" . | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ include "covey.operator" . }}]
  verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "covey.operator" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "covey.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "covey.operator" . }}-lease
{{ include "covey.subject" . }}
{{- end }}
