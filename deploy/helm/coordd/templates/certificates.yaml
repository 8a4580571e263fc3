{{- if .Values.tls.issuerRef.name }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-member
  labels: { {{ include "coordd.labels" . }} }
spec:
  secretName: {{ .Release.Name }}-member-tls
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  commonName: {{ include "coordd.members" . }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - {{ include "coordd.service" . }}
    {{- range until (int .Values.replicas) }}
    - {{ include "coordd.members" $ }}-{{ . }}.{{ include "coordd.domain" $ }}
    {{- end }}
{{- if .Values.job.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-job
  labels: { {{ include "coordd.labels" . }} }
spec:
  secretName: {{ .Release.Name }}-job-tls
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  commonName: {{ include "coordd.members" . }}-job
  # Never add server auth, which makes this a member certificate.
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
