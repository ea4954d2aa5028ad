{{/* Name of the operator's objects, and of its Lease. */}}
{{- define "covey.operator" -}}
{{ .Values.nameOverride | default (printf "%s-operator" .Release.Name) }}
{{- end }}

{{- define "covey.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "covey.operator" .) }}
{{- end }}

{{- define "covey.selector" -}}
app.kubernetes.io/name: covey-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "covey.labels" -}}
{{ include "covey.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* An image (.image) with global.imageRegistry, if that is set, in place of the registry that it may name. */}}
{{- define "covey.inRegistry" -}}
{{- with (.root.Values.global | default dict).imageRegistry -}}
{{ trimSuffix "/" . }}/{{ regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" $.image "" }}
{{- else -}}
{{ .image }}
{{- end -}}
{{- end }}

{{- define "covey.image" -}}
{{- with .Values.image -}}
{{ include "covey.inRegistry" (dict "root" $ "image" .repository) }}
{{- if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end -}}
{{- end }}

{{/* Labels of the pod of `helm test`. They must not select the pods of the operator, nor those of the operator this one. */}}
{{- define "covey.testSelector" -}}
app.kubernetes.io/name: covey-test
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Account, image credentials, security and machines of a pod with the operator's image. */}}
{{- define "covey.pod" -}}
serviceAccountName: {{ include "covey.serviceAccount" . }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 0 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 0 }}
{{- end }}
# The image has the user; OpenShift chooses another one.
{{- $security := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- range $key, $value := .Values.podSecurityContext }}{{ $_ := set $security $key $value }}{{ end }}
securityContext: {{- toYaml $security | nindent 2 }}
{{- end }}

{{/* "yes" if monitoring is enabled, or by default if the cluster serves the kind (.kind); empty otherwise. */}}
{{- define "covey.monitored" -}}
{{- $enabled := .root.Values.monitoring.enabled -}}
{{- if eq $enabled nil -}}
{{- if .root.Capabilities.APIVersions.Has (printf "monitoring.coreos.com/v1/%s" .kind) }}yes{{ end -}}
{{- else if $enabled -}}
yes
{{- end -}}
{{- end }}

{{/* The alert rules with the changes of .Values.alerts, and links to monitoring.grafanaUrl. */}}
{{- define "covey.rules" -}}
{{- $settings := .Values.alerts -}}
{{- $groups := list -}}
{{- $names := list -}}
{{- $thresholds := dict -}}
{{- range (.Files.Get "files/rules.yml" | fromYaml).groups -}}
  {{- $rules := list -}}
  {{- range .rules -}}
    {{- $names = append $names .alert -}}
    {{- $rule := omit . "threshold" -}}
    {{- if hasKey . "threshold" -}}
      {{- $_ := set $thresholds .alert .threshold -}}
      {{- $threshold := hasKey $settings.thresholds .alert | ternary (get $settings.thresholds .alert) .threshold -}}
      {{- $rule = $rule | toYaml | replace "{raise}" (toString $threshold) | fromYaml -}}
    {{- end -}}
    {{- $_ := set $rule "labels" (merge (dict) $rule.labels $settings.labels) -}}
    {{- /* These two have no namespace of their own. An AlertmanagerConfig routes only the alerts of its namespace. */ -}}
    {{- if has .alert (list "MqttOperatorDown" "MqttWatchFailing") -}}
      {{- $_ := set $rule.labels "namespace" $.Release.Namespace -}}
    {{- end -}}
    {{- $_ := set $rule.annotations "dashboard_url" (print $.Values.monitoring.grafanaUrl $rule.annotations.dashboard_url) -}}
    {{- if not (has .alert $settings.disabled) -}}
      {{- $rules = append $rules $rule -}}
    {{- end -}}
  {{- end -}}
  {{- $groups = append $groups (dict "name" .name "rules" $rules) -}}
{{- end -}}
{{- range $settings.disabled -}}
  {{- if not (has . $names) }}{{ fail (printf "alerts.disabled: no alert is called %s" .) }}{{ end -}}
{{- end -}}
{{- range $name, $_ := $settings.thresholds -}}
  {{- if not (hasKey $thresholds $name) }}{{ fail (printf "alerts.thresholds: no alert with a threshold is called %s" $name) }}{{ end -}}
{{- end -}}
{{- toYaml (dict "groups" $groups) -}}
{{- end }}
