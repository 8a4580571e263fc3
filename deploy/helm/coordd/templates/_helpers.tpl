{{/* The StatefulSet's name. It includes the site, so pod names are unique across clouds. */}}
{{- define "coordd.members" -}}
{{- $name := printf "%s-%s" .Release.Name (required "site is required: use values-eks.yaml or values-aks.yaml" .Values.site) -}}
{{- if gt (len $name) 52 }}{{ fail "the release name and site exceed 51 characters: shorten one" }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "coordd.domain" -}}
{{ required "domain is required: set a DNS domain that both clouds can resolve" .Values.domain }}
{{- end }}

{{- define "coordd.image" -}}
{{ required "image is required: set the coordd image and its tag" .Values.image }}
{{- end }}

{{- define "coordd.service" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Labels for flow mappings. */}}
{{- define "coordd.labels" -}}
app.kubernetes.io/name: coordd, app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "coordd.memberLabels" -}}
{{ include "coordd.labels" . }}, app.kubernetes.io/component: member
{{- end }}

{{- define "coordd.pod" -}}
automountServiceAccountToken: false
# Service links would set COORDD_* variables, which coordd reads as flags.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "coordd.containerSecurity" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}
