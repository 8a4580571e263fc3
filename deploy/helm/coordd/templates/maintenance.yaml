{{- if .Values.maintenance.args }}
{{- if not .Values.maintenance.enabled }}{{ fail "maintenance.args needs maintenance.enabled: while the members run, use kubectl exec" }}{{ end }}
# This is a hook, so that Helm reports its failure and a rollback does not repeat it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-maintenance
  labels: { {{ include "coordd.labels" . }} }
  annotations: {helm.sh/hook: "post-install,post-upgrade", helm.sh/hook-delete-policy: before-hook-creation}
spec:
  backoffLimit: 0
  # Helm waits for 5 minutes by default. A pending pod must not run later, when the members are back.
  activeDeadlineSeconds: 280
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: { {{ include "coordd.labels" . }}, app.kubernetes.io/component: maintenance }
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ quote .Values.serviceAccount }}
      {{- include "coordd.pod" . | nindent 6 }}
      {{- include "coordd.placement" .Values | nindent 6 }}
      containers:
        - name: coordd
          image: {{ include "coordd.image" . | quote }}
          args: {{ toJson .Values.maintenance.args }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: COORDD_DATA_DIR, value: /var/lib/coordd/data}
            {{- include "coordd.arbiterEnv" . | trim | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          {{- include "coordd.containerSecurity" . | nindent 10 }}
          volumeMounts:
            {{- if .Values.maintenance.member }}
            - {name: data, mountPath: /var/lib/coordd, readOnly: true}
            {{- end }}
            {{- include "coordd.arbiterMounts" . | trim | nindent 12 }}
      volumes:
        {{- with .Values.maintenance.member }}
        - name: data
          persistentVolumeClaim: {claimName: {{ print "data-" . | quote }}}
        {{- end }}
        {{- include "coordd.arbiterVolumes" . | trim | nindent 8 }}
{{- end }}
