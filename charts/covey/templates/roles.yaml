{{- /* What people and their tools may do with the custom resources. Kubernetes adds the first two to its own roles
view, edit and admin. The third is for a team that manages the users of a cluster that another team runs: bind it in
the namespace. An implementation of servicebinding.io takes the fourth, to find the Secret of an MqttUser. Generated
passwords are in Secrets, which none of these roles may read. The release that installs the definitions has them. */ -}}
{{- if and .Values.rbac.create .Values.crds.install }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "covey.operator" . }}-view
  labels:
    {{- include "covey.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- apiGroups: [covey.io]
  resources: [mqttclusters, mqttclusters/status, mqttusers, mqttusers/status, mqttacls, mqttacls/status, mqttaccessreviews]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "covey.operator" . }}-edit
  labels:
    {{- include "covey.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
- apiGroups: [covey.io]
  resources: [mqttclusters, mqttclusters/scale, mqttusers, mqttacls, mqttaccessreviews]
  verbs: [get, list, watch, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "covey.operator" . }}-edit-users
  labels: {{- include "covey.labels" . | nindent 4 }}
rules:
- apiGroups: [covey.io]
  resources: [mqttclusters, mqttclusters/status, mqttusers/status, mqttacls/status]
  verbs: [get, list, watch]
- apiGroups: [covey.io]
  resources: [mqttusers, mqttacls, mqttaccessreviews]
  verbs: [get, list, watch, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "covey.operator" . }}-service-binding
  labels:
    {{- include "covey.labels" . | nindent 4 }}
    servicebinding.io/controller: "true"
rules:
- apiGroups: [covey.io]
  resources: [mqttusers]
  verbs: [get, list, watch]
{{- end }}
