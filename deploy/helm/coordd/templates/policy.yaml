{{- /* Operators request tokens for these accounts. No pod uses them. */}}
{{- range list "admin" "viewer" }}
{{- $name := printf "%s-%s" $.Release.Name . }}
{{- if has $name (list $.Values.serviceAccount $.Values.job.serviceAccount) }}{{ fail (printf "the service account %s is for operators: choose another serviceAccount or job.serviceAccount" $name) }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: { {{ include "coordd.labels" $ }} }
automountServiceAccountToken: false
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-policy
  labels: { {{ include "coordd.labels" . }} }
data: {{- include "coordd.policyFiles" . | nindent 2 }}
