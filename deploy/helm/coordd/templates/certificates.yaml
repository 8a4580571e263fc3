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
    # For kubectl port-forward. Browsers resolve this name to loopback, and no member advertises it.
    - coordd.localhost
    {{- range until (int .Values.replicas) }}
    - {{ include "coordd.members" $ }}-{{ . }}.{{ include "coordd.domain" $ }}
    {{- end }}
{{- end }}
