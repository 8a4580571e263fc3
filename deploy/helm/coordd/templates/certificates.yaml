{{- if and .Values.tls.issuerRef.name (not .Values.trial.enabled) }}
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
  uris: ["coordd://member"]
  dnsNames:
    - {{ include "coordd.service" . }}
    # For kubectl port-forward. Browsers resolve this name to loopback, and no member advertises it.
    - coordd.localhost
    # All possible members, so that a new one need not wait for a new certificate.
    {{- range until 5 }}
    - {{ include "coordd.members" $ }}-{{ . }}.{{ include "coordd.domain" $ }}
    {{- end }}
{{- end }}
